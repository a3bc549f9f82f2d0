"""Creates log segments in the background and zero-fills them ahead of the writer.

A segment is preallocated, so writing to it cannot hit a full disk. Syncing space that was never written also updates
file system metadata; syncing zero-filled space does not (ADR 2). A background filler therefore keeps some space ahead
of the writer filled, and pauses while the log is busy, since they share the disk. It must never overwrite log data:
each chunk starts after everything given to the writer, and a write that would overlap the chunk in progress waits for
it (``admit`` and ``wait``).

The writer's descriptors are opened and closed in the same thread, so that entering a segment cannot block the event
loop or fail for lack of descriptors.
"""

import asyncio
import contextlib
import errno
import logging
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from corgi.base.limits import KIB, MIB
from corgi.core.log.record import DATA_FROM, LogIdentity
from corgi.server.runtime import platform
from corgi.server.runtime.client_limit import NO_FILES
from corgi.server.runtime.segments import (
    NO_SPACE,
    delete_segments,
    first_hole,
    make_segment,
    retire_segments,
    segment_path,
    write_zeros,
)

_PAGE = 4 * KIB

logger = logging.getLogger("corgi.disk")


@dataclass(frozen=True, slots=True)
class FillOptions:
    """Settings of the zero filler. Sizes are in bytes and times in seconds."""

    ahead_bytes: int = 4 * MIB  # how far to fill ahead of the writer; 0 disables filling
    chunk_bytes: int = 256 * KIB  # per write and sync; bounds the delay that it adds to a log sync
    margin_bytes: int = 1 * MIB  # gap left in front of the writer
    pause_s: float = 0.05  # between chunks while the log is being written
    idle_pause_s: float = 0.01
    busy_bytes: int = 512 * KIB  # skip a chunk if the log wrote more than this since the last one


class Preparer:
    """Creates and fills one log's segments on a dedicated thread. Callbacks run on the loop."""

    def __init__(
        self,
        folder: Path,
        identity: LogIdentity,
        segment_bytes: int,
        loop: asyncio.AbstractEventLoop,
        options: FillOptions,
        *,
        retry_s: float,
        spare_bytes: int,
        on_made: Callable[[int, int], None],
        on_full: Callable[[], None],
        on_failed: Callable[[OSError], None],
    ) -> None:
        """Calls ``on_made(number, salt)`` for each segment, and ``on_full()`` each time there is no space.

        It then retries after ``retry_s``. It leaves ``spare_bytes`` free for snapshots, which are needed to free
        segments.
        """
        self._folder = folder
        self._identity = identity
        self._segment_bytes = segment_bytes
        self._loop = loop
        self._options = options
        self._retry_s = retry_s
        self._spare_bytes = spare_bytes
        self._on_made = on_made
        self._on_full = on_full
        self._on_failed = on_failed
        self._thread = ThreadPoolExecutor(1, "corgi-prepare")
        self._descriptors: dict[int, int] = {}  # for the writer, by segment
        self._making = 0
        self._reusable: list[Path] = []  # the files of deleted segments; only the thread uses this list
        self._retry: asyncio.TimerHandle | None = None
        self._fill: asyncio.TimerHandle | None = None
        self._filled: dict[int, int] = {}  # segment -> offset up to which it has been written
        self._segment, self._offset = 1, DATA_FROM  # the end of the data given to the writer
        self._recent_bytes = 0
        self._chunk: tuple[int, int, int] | None = None  # in progress: segment, from, to
        self._waiting: Callable[[], None] | None = None
        self._closed = False
        self.made = 0
        self.is_making_last = False  # no further segment fits after the one in progress

    def begin(self, segment: int, offset: int, ahead: list[int]) -> None:
        """Start with the writer at ``offset`` of ``segment``. ``ahead`` lists segments prepared by an earlier run."""
        self._thread.submit(int)  # start the thread now, in case a thread limit is reached later
        self._segment, self._offset = segment, offset
        for number in {segment, *ahead}:
            path = segment_path(self._folder, number)
            if path.exists():
                self._open(number)
                self._filled[number] = first_hole(path, offset if number == segment else DATA_FROM)
        self._schedule(self._options.idle_pause_s)

    def make(self, number: int) -> None:
        """Create a segment, unless one is in progress. Retries for as long as the disk is full."""
        if not self._making and not self._closed:
            self._making = number
            self._start_making()

    def make_now(self, number: int, reused: Path | None = None) -> int:
        """Create a segment synchronously and return its salt. Raises OSError."""
        salt = int.from_bytes(os.urandom(8), "big")
        make_segment(self._folder, self._identity, number, self._segment_bytes, salt, reused)
        self._open(number)
        self.made += 1
        return salt

    def descriptor(self, number: int) -> int:
        """Return the writer's descriptor of a segment that was created here or given to ``begin``."""
        return self._descriptors[number]

    def release(self, number: int) -> None:
        """Close the descriptor of a segment that the writer has left, in the background."""
        if not self._closed:
            self._thread.submit(self._close, number)

    def delete(self, numbers: Sequence[int], *, reuse: int = 0) -> None:
        """Delete segments in the background. A failure only wastes their space until the next start.

        Up to ``reuse`` of their files are kept for the next segments, so that no other writer can take that space.
        """
        if self._closed:
            return
        self._thread.submit(self._delete, list(numbers), reuse)
        if self._retry is not None:
            self._retry.cancel()
            self._start_making()

    def admit(self, segment: int, start: int, end: int) -> bool:
        """Record that [start, end) of ``segment`` is given to the writer.

        Return False if the chunk in progress overlaps it, so that the write must ``wait``.
        """
        self._recent_bytes += end - self._offset if segment == self._segment else end
        if segment != self._segment:
            self._filled = {number: to for number, to in self._filled.items() if number >= segment}
        is_further = segment != self._segment or end // _PAGE != self._offset // _PAGE
        self._segment, self._offset = segment, end
        chunk = self._chunk
        if chunk is not None:
            return not (chunk[0] == segment and chunk[1] < end and start < chunk[2])
        if is_further:
            self._schedule(self._options.pause_s)
        return True

    def wait(self, then: Callable[[], None]) -> None:
        """Call ``then`` when the chunk in progress is complete. Only one waiter is supported."""
        self._waiting = then

    def close(self) -> None:
        """Stop, waiting for the work in progress."""
        self._closed = True
        for timer in (self._retry, self._fill):
            if timer is not None:
                timer.cancel()
        self._thread.shutdown(cancel_futures=True)
        for number in list(self._descriptors):
            self._close(number)

    def _open(self, number: int) -> None:
        self._close(number)  # a segment that is created again is another file
        self._descriptors[number] = os.open(segment_path(self._folder, number), os.O_RDWR)

    def _close(self, number: int) -> None:
        descriptor = self._descriptors.pop(number, None)
        if descriptor is not None:
            with contextlib.suppress(OSError):  # only a sync says whether data is durable
                os.close(descriptor)

    def _delete(self, numbers: list[int], reuse: int) -> None:
        kept = numbers[: max(0, reuse - len(self._reusable))]
        self._reusable += retire_segments(self._folder, kept)
        delete_segments(self._folder, numbers)

    def _start_making(self) -> None:
        self._retry = None
        future = self._loop.run_in_executor(self._thread, self._make, self._making)
        future.add_done_callback(self._made)

    def _make(self, number: int) -> tuple[int, int]:
        """Create a segment if enough space stays free. Return its salt and filled offset. Raises OSError."""
        reused = self._reusable.pop() if self._reusable else None
        free = os.statvfs(self._folder)
        fitting = (free.f_bavail * free.f_frsize - self._spare_bytes) // self._segment_bytes
        if reused is None and fitting < 1:
            raise OSError(errno.ENOSPC, "the remaining space is reserved for snapshots")
        self.is_making_last = reused is None and fitting == 1
        return self.make_now(number, reused), first_hole(segment_path(self._folder, number), DATA_FROM)

    def _made(self, future: asyncio.Future[tuple[int, int]]) -> None:
        if self._closed or future.cancelled():
            return
        self.is_making_last = False
        error = future.exception()
        if error is None:
            number, self._making = self._making, 0
            salt, self._filled[number] = future.result()
            self._on_made(number, salt)
            self._schedule(self._options.pause_s)
        elif isinstance(error, OSError) and error.errno in NO_SPACE | NO_FILES:
            if error.errno in NO_FILES:
                logger.warning("cannot create the next log segment yet: %s", error)
            self._retry = self._loop.call_later(self._retry_s, self._start_making)
            self._on_full()
        else:
            self._on_failed(error if isinstance(error, OSError) else OSError(str(error)))

    def _schedule(self, pause_s: float) -> None:
        if self._fill is None and self._chunk is None and not self._closed and self._next_chunk() is not None:
            self._fill = self._loop.call_later(pause_s, self._fill_next)

    def _next_chunk(self) -> tuple[int, int, int] | None:
        """Return the next range to fill, if it is close enough to the writer."""
        options = self._options
        for number in sorted(self._filled):
            start = self._filled[number]
            if number < self._segment or start >= self._segment_bytes:
                continue
            distance = (number - self._segment) * self._segment_bytes + start - self._offset
            if number == self._segment and distance < options.margin_bytes:
                start = self._offset + options.margin_bytes
                start += -start % _PAGE
            if distance >= options.ahead_bytes or start >= self._segment_bytes:
                continue
            return number, start, min(start + options.chunk_bytes, self._segment_bytes)
        return None

    def _fill_next(self) -> None:
        self._fill = None
        recent, self._recent_bytes = self._recent_bytes, 0
        if recent > self._options.busy_bytes:
            self._schedule(self._options.pause_s)
            return
        self._chunk = chunk = self._next_chunk()
        if chunk is not None:
            future = self._loop.run_in_executor(self._thread, self._fill_chunk, *chunk)
            future.add_done_callback(self._chunk_filled)

    def _fill_chunk(self, number: int, start: int, end: int) -> None:
        fd = os.open(segment_path(self._folder, number), os.O_RDWR)
        try:
            write_zeros(fd, start, end)
            platform.sync_data(fd)
        finally:
            os.close(fd)

    def _chunk_filled(self, future: asyncio.Future[None]) -> None:
        chunk, self._chunk = self._chunk, None
        waiting, self._waiting = self._waiting, None
        if self._closed or future.cancelled() or chunk is None:
            return
        error = future.exception()
        if error is None:
            number, _, end = chunk
            self._filled[number] = end
        elif not (isinstance(error, OSError) and error.errno in NO_FILES):
            self._on_failed(error if isinstance(error, OSError) else OSError(str(error)))
            return
        if waiting is not None:
            waiting()
        self._schedule(self._options.idle_pause_s if not self._recent_bytes else self._options.pause_s)
