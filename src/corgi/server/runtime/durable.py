"""Durable file operations. A file or folder survives a power loss only after its parent folder has been synced.

A killed process can leave directory entries that are visible but only in the page cache. Code that relies on an entry
that it did not create must sync the parent folder first.
"""

import contextlib
import os
from pathlib import Path

from corgi.server.runtime import platform

UNFINISHED = ".new"  # suffix of a file that is being written


def sync_folder(folder: Path) -> None:
    """Make the entries of ``folder`` durable."""
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        platform.sync_file(fd)
    finally:
        os.close(fd)


def make_folder(folder: Path) -> None:
    """Create a folder if necessary, and sync its ancestors up to the mount point. Raises OSError."""
    platform.require_node_support()
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    at = folder.resolve()
    while not at.is_mount():
        at = at.parent
        with contextlib.suppress(PermissionError):  # if we cannot read a folder, we did not create its child
            sync_folder(at)


def replace_file(path: Path, content: bytes, beside: Path | None = None) -> None:
    """Atomically and durably replace the contents of a file, by writing ``beside`` first. Raises OSError."""
    beside = beside or path.with_name(path.name + UNFINISHED)
    fd = os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        with open(fd, "wb", closefd=False) as file:
            file.write(content)
        platform.sync_file(fd)
    finally:
        os.close(fd)
    beside.rename(path)
    sync_folder(path.parent)
