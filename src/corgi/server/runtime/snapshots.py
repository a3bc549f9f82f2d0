"""Snapshot files. A dedicated thread writes each under a temporary name, syncs it, renames it and syncs the folder.

A file with a snapshot name is therefore complete, and its checksums detect later corruption. Unfinished files from a
crash are removed at the next start. A group's older snapshots are deleted once the newest is durable.
"""

import asyncio
import mmap
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from corgi.base.cluster.command import Buffer
from corgi.base.errors import Code, CorgiError
from corgi.base.ids import GroupId
from corgi.base.ports import SnapshotName, Stored
from corgi.core.log.snapshot import name_of, stem
from corgi.server.runtime import platform
from corgi.server.runtime.ballast import refill, with_ballast
from corgi.server.runtime.durable import UNFINISHED, make_folder, sync_folder
from corgi.server.runtime.file_shortage import despite_shortage
from corgi.server.runtime.segments import NO_SPACE, write_fully

SUFFIX = ".snap"


class SnapshotFiles:
    """The ``Snapshots`` port on files in ``folder``/snapshots."""

    def __init__(self, folder: Path, loop: asyncio.AbstractEventLoop) -> None:
        self._folder = folder / "snapshots"
        self._loop = loop
        self._thread = ThreadPoolExecutor(1, "corgi-snapshot")
        self._open: dict[SnapshotName, tuple[int, int]] = {}  # descriptor, bytes written; used only by the thread
        self._largest_bytes = 0  # of the snapshots written so far
        self._closed = False
        self.written_bytes = 0

    def names(self) -> list[SnapshotName]:
        """Return the snapshots by group, newest first, after making their names durable and removing leftovers.

        Raises CorgiError "disk-full" or "disk-failed".
        """
        try:
            return self._names()
        except OSError as error:
            raise self._translate(error) from error

    def _names(self) -> list[SnapshotName]:
        make_folder(self._folder)
        self._thread.submit(int)  # start the thread now, in case a thread limit is reached later
        found = []
        for path in self._folder.iterdir():
            if path.name.endswith(UNFINISHED):
                path.unlink()
            elif path.suffix == SUFFIX and (name := name_of(path.stem)) is not None:
                found.append(name)
        sync_folder(self._folder)  # segments will be freed on the strength of names that a killed process never synced
        refill(self._folder)
        return sorted(found, key=lambda name: (name.group, -name.slot, -name.first_segment))

    def content(self, name: SnapshotName) -> memoryview:
        """Return the snapshot as a memory map, which lives as long as the view is referenced."""
        fd = os.open(self._path(name), os.O_RDONLY)
        try:
            return memoryview(mmap.mmap(fd, 0, prot=mmap.PROT_READ) if os.fstat(fd).st_size else b"")
        finally:
            os.close(fd)

    def write(self, name: SnapshotName, chunks: Sequence[Buffer], done: Stored) -> None:
        self._run(lambda: self._write(name, chunks), done)

    def commit(self, name: SnapshotName, done: Stored) -> None:
        self._run(lambda: self._commit(name), done)

    def discard(self, name: SnapshotName) -> None:
        self._run(lambda: self._discard(name), lambda _: None)

    def anchor(self, name: SnapshotName, first_segment: int, done: Stored) -> None:
        self._run(lambda: self._anchor(name, first_segment), done)

    def read(self, name: SnapshotName, offset: int, length: int, done: Callable[[bytes | CorgiError], None]) -> None:
        result: list[bytes] = []

        def on_done(error: CorgiError | None) -> None:
            done(result[0] if error is None else error)

        self._run(lambda: result.append(self._read(name, offset, length)), on_done)

    def close(self) -> None:
        """Stop, waiting for the work in progress. No more ``done`` callbacks are called."""
        self._closed = True
        self._thread.shutdown(cancel_futures=True)
        for fd, _ in self._open.values():
            os.close(fd)
        self._open.clear()

    def _run(self, work: Callable[[], object], done: Stored) -> None:
        if self._closed:
            return
        future = self._loop.run_in_executor(self._thread, work)
        future.add_done_callback(lambda future: self._finished(future, done))

    def _finished(self, future: asyncio.Future[object], done: Stored) -> None:
        if self._closed or future.cancelled():
            return
        error = future.exception()
        if error is None:
            done(None)
        elif isinstance(error, OSError):
            done(self._translate(error))
        else:
            raise error

    def _translate(self, error: OSError) -> CorgiError:
        code: Code = "disk-full" if error.errno in NO_SPACE else "disk-failed"
        return CorgiError(code, f"cannot store a snapshot in {self._folder}: {error}")

    # ---- on the thread

    def _path(self, name: SnapshotName) -> Path:
        return self._folder / f"{stem(name)}{SUFFIX}"

    def _unfinished(self, name: SnapshotName) -> Path:
        return self._folder / f"{stem(name)}{SUFFIX}{UNFINISHED}"

    def _write(self, name: SnapshotName, chunks: Sequence[Buffer]) -> None:
        if name not in self._open:
            if not self._folder.is_dir():  # deleted while the node was running
                make_folder(self._folder)
            fd = os.open(self._unfinished(name), os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
            self._open[name] = (fd, 0)
        fd, size = self._open[name]
        added = sum(map(len, chunks))
        with_ballast(self._folder, added, lambda: write_fully(fd, chunks, size))
        self._open[name] = (fd, size + added)
        self.written_bytes += added

    def _commit(self, name: SnapshotName) -> None:
        fd, size = self._open.pop(name)
        self._largest_bytes = max(self._largest_bytes, size)
        try:
            platform.sync_file(fd)
        finally:
            os.close(fd)
        self._unfinished(name).rename(self._path(name))
        self._sync_names()
        despite_shortage(lambda: self._delete_others(name), lambda: self._closed)
        refill(self._folder, self._largest_bytes)

    def _discard(self, name: SnapshotName) -> None:
        fd, _ = self._open.pop(name, (-1, 0))
        if fd >= 0:
            os.close(fd)
        self._unfinished(name).unlink(missing_ok=True)
        refill(self._folder, self._largest_bytes)

    def _anchor(self, name: SnapshotName, first_segment: int) -> None:
        self._path(name).rename(self._path(name._replace(first_segment=first_segment)))
        self._sync_names()

    def _sync_names(self) -> None:
        """Make a rename durable. If this failed, the node would continue to use the old name."""
        despite_shortage(lambda: sync_folder(self._folder), lambda: self._closed)

    def _read(self, name: SnapshotName, offset: int, length: int) -> bytes:
        fd = despite_shortage(lambda: os.open(self._path(name), os.O_RDONLY), lambda: self._closed)
        try:
            return os.pread(fd, length, offset)
        finally:
            os.close(fd)

    def _delete_others(self, name: SnapshotName) -> None:
        for other in self._of_group(name.group):
            if other != name:
                self._path(other).unlink(missing_ok=True)

    def _of_group(self, group: GroupId) -> list[SnapshotName]:
        names = (name_of(path.stem) for path in self._folder.iterdir() if path.suffix == SUFFIX)
        return [name for name in names if name is not None and name.group == group]
