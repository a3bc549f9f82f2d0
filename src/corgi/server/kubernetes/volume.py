"""Emptying a pod's volume, so that the pod can join as a new node.

The data folder is renamed in one step, so a crash never leaves a part of a node. Its spool is kept, because it may hold
the only copy of messages, and passes to the pod's next node.
"""

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from corgi.base.errors import CorgiError
from corgi.server.runtime.durable import make_folder, sync_folder
from corgi.server.runtime.folder import ASKING, SPOOL, lock_folder


def discard_node(data: Path) -> None:
    """Delete the stopped node in ``data``. Raises CorgiError "data-folder-in-use" or "invalid-configuration"."""
    lock = lock_folder(data)
    with _reported(data), contextlib.ExitStack() as stack:
        stack.callback(os.close, lock)
        if _holds_files(data / SPOOL):
            (data / SPOOL).rename(_kept_spool(data))
        discarded = data.with_name(f"{data.name}.discarded")
        shutil.rmtree(discarded, ignore_errors=True)
        data.rename(discarded)
        make_folder(data)
        if (discarded / ASKING).exists():  # an interrupted join is repeated under the same node id
            (discarded / ASKING).rename(data / ASKING)
        sync_folder(data.parent)
        shutil.rmtree(discarded)


def adopt_spool(data: Path) -> None:
    """Move a discarded node's spool, if there is one, to the stopped node in ``data``."""
    with _reported(data):
        if _kept_spool(data).is_dir() and not _holds_files(data / SPOOL):
            _kept_spool(data).rename(data / SPOOL)
            sync_folder(data)


def _kept_spool(data: Path) -> Path:
    return data.with_name(f"{data.name}.spool")


def _holds_files(folder: Path) -> bool:
    return folder.is_dir() and any(folder.iterdir())


@contextlib.contextmanager
def _reported(data: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        what = f"the data folder {data} cannot be prepared for a new node: {error}"
        raise CorgiError("invalid-configuration", what, hint="it must be a subfolder of a writable volume") from None
