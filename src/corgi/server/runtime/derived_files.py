"""The ``DerivedFiles`` port on real files, in the subfolder ``derived`` of a node's data folder."""

import asyncio
import contextlib
import errno
import os
import shutil
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from corgi.base.errors import CorgiError
from corgi.base.ports import Stored
from corgi.base.support import lazy_numpy
from corgi.server.runtime import nowait, platform
from corgi.server.runtime.bounded_wait import BoundedWait
from corgi.server.runtime.client_limit import NO_FILES
from corgi.server.runtime.file_shortage import despite_shortage
from corgi.server.runtime.folder import DERIVED
from corgi.server.runtime.segments import NO_SPACE, write_fully
from corgi.server.runtime.store import DeliverLocal

OPEN_FILES_MAX = 64


class DerivedFolder:
    """Writes in one thread, which starts on first use. ``headroom`` bytes of the disk are left free for the log.

    While ``starting`` is set, ``read`` waits for the disk without a limit, so that a slow start discards no file.
    """

    def __init__(self, folder: Path, loop: asyncio.AbstractEventLoop, own: DeliverLocal, headroom: int) -> None:
        self._folder = folder / DERIVED
        self._loop = loop
        self._own = own
        self._headroom = headroom
        self._thread = ThreadPoolExecutor(1, "corgi-derived")
        self._reader = BoundedWait("corgi-index")
        self._open: OrderedDict[str, int] = OrderedDict()  # descriptors for ``read``, least recently used first
        self._closed = False
        self.starting = True

    def sizes(self) -> dict[str, int]:
        try:
            return {path.name: path.stat().st_size for path in self._folder.iterdir()}
        except OSError:
            return {}

    def read(self, name: str, offset: int, length: int) -> bytes:
        if self.starting:
            return self._fetch(name, offset, length)
        descriptor = self._open.get(name)
        if descriptor is not None:
            self._open.move_to_end(name)
            if (cached := _read_cached(descriptor, offset, length)) is not None:
                return cached
            return self._reader.call(partial(_read, descriptor, offset, length))
        if len(self._open) >= OPEN_FILES_MAX:
            os.close(self._open.popitem(last=False)[1])
        if data := self._reader.call(partial(_open_and_read, self._folder / name, offset, length)):
            with contextlib.suppress(OSError):  # the file has just been read, so this does not block
                self._open[name] = os.open(self._folder / name, os.O_RDONLY)
        return data

    def fetch(self, name: str, offset: int, length: int, done: Callable[[bytes], None]) -> None:
        self._run(lambda: self._fetch(name, offset, length), done)

    def append(self, name: str, data: bytes, done: Stored) -> None:
        self._run(lambda: self._append(name, data), done)

    def delete(self, name: str) -> None:
        if (descriptor := self._open.pop(name, None)) is not None:
            os.close(descriptor)
        self._run(lambda: self._delete(name), lambda _: None)

    def warm_up(self) -> None:
        self._run(self._load_numpy, lambda _: None)

    def close(self) -> None:
        """Wait for the call in progress and cancel the others. No ``done`` is called afterwards."""
        self._closed = True
        self._thread.shutdown(cancel_futures=True)
        self._reader.close()
        while self._open:
            os.close(self._open.popitem()[1])

    def _run[T](self, work: Callable[[], T], done: Callable[[T], None]) -> None:
        def finished(future: asyncio.Future[T]) -> None:
            if not self._closed:
                self._own(lambda: done(future.result()))

        if not self._closed:
            self._loop.run_in_executor(self._thread, work).add_done_callback(finished)

    # -- in a thread --------------------------------------------------------------------------------------------------

    def _descriptor(self, path: Path, flags: int) -> int:
        return despite_shortage(lambda: os.open(path, flags, 0o600), lambda: self._closed)

    def _load_numpy(self) -> None:
        os.close(self._descriptor(Path(os.devnull), os.O_RDONLY))  # an import that fails halfway cannot be repeated
        lazy_numpy.load()

    def _fetch(self, name: str, offset: int, length: int) -> bytes:
        try:
            with open(self._descriptor(self._folder / name, os.O_RDONLY), "rb", buffering=0) as file:
                platform.advise(file.fileno(), offset + length, 4 * length, "WILLNEED")
                return os.pread(file.fileno(), length, offset)
        except OSError:
            return b""

    def _append(self, name: str, data: bytes) -> CorgiError | None:
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            if shutil.disk_usage(self._folder).free < self._headroom + len(data):
                raise OSError(errno.ENOSPC, "the remaining disk space is reserved for the log")
            descriptor = self._descriptor(self._folder / name, os.O_WRONLY | os.O_CREAT)
            try:
                write_fully(descriptor, [data], os.fstat(descriptor).st_size)
            finally:
                os.close(descriptor)
        except OSError as error:
            text = f"cannot write {self._folder / name}: {error.strerror}"
            return CorgiError("disk-full" if error.errno in NO_SPACE else "disk-failed", text)
        return None

    def _delete(self, name: str) -> None:
        with contextlib.suppress(OSError):
            (self._folder / name).unlink()


def _read_cached(descriptor: int, offset: int, length: int) -> bytes | None:
    """Return the bytes if they are all in the page cache."""
    if nowait.read is None:
        return None
    data = bytearray(length)
    try:
        found = nowait.read(descriptor, data, offset)
    except OSError:  # not cached, or the file system cannot tell
        return None
    return bytes(data) if found == length else None


def _read(descriptor: int, offset: int, length: int) -> bytes:
    """Read in the thread. The event loop closes the descriptor only after it has taken or given up the result."""
    try:
        return os.pread(descriptor, length, offset)
    except OSError:
        return b""


def _open_and_read(path: Path, offset: int, length: int) -> bytes:
    """Read in the thread. Without a free descriptor, raise TimeoutError at once, because the event loop is waiting."""
    try:
        with open(os.open(path, os.O_RDONLY), "rb", buffering=0) as file:
            return _read(file.fileno(), offset, length)
    except OSError as error:
        if error.errno in NO_FILES:
            raise TimeoutError from error
        return b""
