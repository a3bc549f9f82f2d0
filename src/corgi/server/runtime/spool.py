"""Spool files, accessed by a dedicated thread. The folder and the thread are created on first use."""

import asyncio
import contextlib
import errno
import logging
import os
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from corgi.base.errors import CorgiError
from corgi.base.ports import SpoolName, Stored
from corgi.core.log.spool import file_name, name_of
from corgi.server.runtime import platform
from corgi.server.runtime.durable import make_folder, sync_folder
from corgi.server.runtime.file_shortage import despite_shortage
from corgi.server.runtime.folder import SPOOL
from corgi.server.runtime.segments import NO_SPACE, write_fully
from corgi.server.runtime.store import DeliverLocal

KEPT = ".damaged"  # suffix of a file that was set aside

logger = logging.getLogger("corgi.node")


class _PartialWriteError(OSError):
    """A write that has failed after it began. Its data may still be read after a restart."""


class SpoolFolder:
    """The ``SpoolFiles`` port in ``folder``/spool. It leaves ``headroom`` bytes free for the log to drain into."""

    def __init__(self, folder: Path, loop: asyncio.AbstractEventLoop, own: DeliverLocal, headroom: int) -> None:
        self._folder = folder / SPOOL
        self._loop = loop
        self._own = own
        self._headroom = headroom
        self._thread = ThreadPoolExecutor(1, "corgi-spool")
        self._made = False
        self._closed = False

    def sizes(self) -> dict[SpoolName, int]:
        """Return the size of each spool file. Raises CorgiError "disk-failed"."""
        try:
            paths = list(self._folder.iterdir()) if self._folder.exists() else []
            return {name: path.stat().st_size for path in paths if (name := name_of(path.name)) is not None}
        except OSError as error:
            raise self._translate(error) from error

    def write(self, name: SpoolName, offset: int, data: bytes, done: Stored) -> None:
        self._run(lambda: self._write(name, offset, data), done)

    def read(self, name: SpoolName, done: Callable[[bytes | CorgiError], None]) -> None:
        path = self._folder / file_name(name)
        self._run(lambda: despite_shortage(path.read_bytes, lambda: self._closed), done)

    def delete(self, name: SpoolName, done: Stored, *, keep: bool) -> None:
        self._run(lambda: self._delete(name, keep=keep), done)

    def close(self) -> None:
        """Stop, waiting for the work in progress. No more ``done`` callbacks are called."""
        self._closed = True
        self._thread.shutdown(cancel_futures=True)
        with contextlib.suppress(CorgiError):
            if left := sum(self.sizes().values()):
                logger.warning("%d bytes of spooled messages exist only in %s: do not delete it", left, self._folder)

    def _run[T](self, work: Callable[[], T], done: Callable[[T | CorgiError], None]) -> None:
        def attempt() -> T | CorgiError:
            try:
                return work()
            except OSError as error:
                return self._translate(error)

        def finished(future: asyncio.Future[T | CorgiError]) -> None:
            if not self._closed:
                self._own(lambda: done(future.result()))

        if not self._closed:
            self._loop.run_in_executor(self._thread, attempt).add_done_callback(finished)

    def _translate(self, error: OSError) -> CorgiError:
        return CorgiError(
            "disk-full" if error.errno in NO_SPACE else "disk-failed",
            f"{self._folder}: {error.strerror}",
            in_doubt=isinstance(error, _PartialWriteError),
        )

    # ---- on the thread

    def _write(self, name: SpoolName, offset: int, data: bytes) -> None:
        if not (self._made and self._folder.is_dir()):
            make_folder(self._folder)
            self._made = True
        if shutil.disk_usage(self._folder).free < self._headroom + len(data):
            raise OSError(errno.ENOSPC, "the disk is nearly full, and the remaining space is reserved for the log")
        fd = os.open(self._folder / file_name(name), os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            write_fully(fd, [data], offset)
            platform.sync_file(fd)
            if not offset:
                sync_folder(self._folder)
        except OSError as error:
            with contextlib.suppress(OSError):
                os.ftruncate(fd, offset)
            raise _PartialWriteError(error.errno, error.strerror) from error
        finally:
            os.close(fd)

    def _delete(self, name: SpoolName, *, keep: bool) -> None:
        path = self._folder / file_name(name)
        with contextlib.suppress(FileNotFoundError):
            if keep:
                path.rename(path.with_name(path.name + KEPT))
            else:
                path.unlink()
            sync_folder(self._folder)
