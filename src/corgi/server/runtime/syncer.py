"""Writes one batch and makes it durable without blocking the event loop on the disk (ADR 2).

``UringSyncer`` leaves the write and the fdatasync to the kernel's workers. ``ThreadSyncer``, the fallback without
io_uring, does both in a thread, which has to compete with a busy loop for the GIL. The caller guarantees that only one
write is in flight, and that nothing is synced after a failure.
"""

import asyncio
import errno
import logging
import os
import queue
import threading
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from corgi.base.cluster.command import Buffer
from corgi.base.support.tuples import new
from corgi.server.runtime import platform
from corgi.server.runtime.io_vector import IoVector
from corgi.server.runtime.segments import write_fully
lazy from corgi.server.runtime.uring import SMALL_WRITE_BYTES, SyncRing

logger = logging.getLogger("corgi.sync")

Done = Callable[[OSError | None, float | None], None]  # error, and the monotonic time when the sync returned, if known
Written = Callable[[], None] | None


class Syncer(Protocol):
    """Makes one write durable at a time."""

    name: str

    def write(
        self, fd: int, buffers: Sequence[Buffer], offset: int, done: Done, *, sync: bool = True, written: Written = None
    ) -> None:
        """Write, fdatasync if ``sync``, and then call ``done`` on the loop, never before this returns.

        ``buffers`` must not be modified. ``written`` is called on the loop after a successful write, before the sync
        ends.
        """
        ...

    def close(self) -> None:
        """Stop, waiting for the write in progress. Its ``done`` is not called."""
        ...


_Job = tuple[int, Sequence[Buffer], int, Done, bool, Written]


class _Request(NamedTuple):
    """The arguments of ``Syncer.write``. ``data`` is what remains to be written, if anything."""

    fd: int
    data: IoVector | bytes | None
    offset: int
    done: Done
    sync: bool
    written: Written


class UringSyncer:
    """Writes and syncs through io_uring, usually in one submission."""

    name = "io_uring"

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        """Raises OSError if io_uring is unavailable."""
        if not platform.has_io_uring():
            raise OSError(errno.ENOSYS, "this platform does not have it")
        self._loop = loop
        self._ring = SyncRing()
        self._small_bytes = SMALL_WRITE_BYTES
        self._request: _Request | None = None  # in flight
        loop.add_reader(self._ring.fd, self._completed)

    def write(
        self, fd: int, buffers: Sequence[Buffer], offset: int, done: Done, *, sync: bool = True, written: Written = None
    ) -> None:
        is_small = len(buffers) == 1 and len(buffers[0]) <= self._small_bytes
        data = bytes(buffers[0]) if is_small else IoVector(buffers)
        self._submit(new(_Request, (fd, data, offset, done, sync, written)))

    def close(self) -> None:
        self._loop.remove_reader(self._ring.fd)
        if self._request is not None:
            self._ring.wait()
        self._ring.close()

    def _submit(self, request: _Request) -> None:
        """Submit the rest of the write, or else the sync."""
        try:
            if request.data is None:
                self._ring.fdatasync(request.fd)
            else:
                then_sync = request.sync and request.written is None and self._ring.can_link
                self._ring.write(request.fd, request.data, request.offset, then_sync=then_sync)
        except OSError as error:
            self._loop.call_soon(request.done, error, None)
        else:
            self._request = request

    def _completed(self) -> None:
        completion = self._ring.result()
        request = self._request
        if completion is None or request is None:
            return
        self._request = None
        if completion.result < 0:
            request.done(OSError(-completion.result, os.strerror(-completion.result)), None)
        elif completion.is_sync:
            request.done(None, None)
        else:
            self._wrote(request, completion.result)

    def _wrote(self, request: _Request, length: int) -> None:
        """Take the step that follows a write, which may have been short."""
        assert request.data is not None
        data = IoVector([request.data]) if isinstance(request.data, bytes) else request.data
        if length == data.length:
            if request.sync:
                self._submit(request._replace(data=None))
            if request.written is not None:
                request.written()
            if not request.sync:
                request.done(None, None)
        elif length:
            self._submit(request._replace(data=data.after(length), offset=request.offset + length))
        else:
            request.done(OSError(errno.EIO, "the write made no progress"), None)


class ThreadSyncer:
    """Writes and syncs in a thread."""

    name = "thread"

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._closed = False
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="corgi-log", daemon=True)
        self._thread.start()

    def write(
        self, fd: int, buffers: Sequence[Buffer], offset: int, done: Done, *, sync: bool = True, written: Written = None
    ) -> None:
        self._jobs.put((fd, buffers, offset, done, sync, written))

    def close(self) -> None:
        self._closed = True
        self._jobs.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            fd, buffers, offset, done, sync, written = job
            failure: OSError | None = None
            try:
                write_fully(fd, buffers, offset)
                if written is not None and not self._closed:
                    self._loop.call_soon_threadsafe(self._on_written, written)
                if sync:
                    platform.sync_data(fd)
            except OSError as error:
                failure = error
            if not self._closed:
                self._loop.call_soon_threadsafe(self._finish, done, failure, time.monotonic())

    def _on_written(self, written: Callable[[], None]) -> None:
        if not self._closed:
            written()

    def _finish(self, done: Done, failure: OSError | None, at: float) -> None:
        if not self._closed:
            done(failure, at)


def best_syncer(loop: asyncio.AbstractEventLoop) -> Syncer:
    """Return the io_uring syncer if it is available, else the threaded one, and log the choice."""
    try:
        syncer = UringSyncer(loop)
    except OSError as error:
        why = error.strerror or error
        logger.info("the log is synced with %s in a thread; io_uring is unavailable: %s", platform.sync_call(), why)
        return ThreadSyncer(loop)
    logger.info("the log is synced with fdatasync through io_uring")
    return syncer
