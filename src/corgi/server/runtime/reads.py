"""Reads from the log files that never block the event loop.

Data in the page cache is read on the loop, a bounded amount per iteration. Two threads read the rest, each with a
bounded number of open files. Results are delivered on the loop. Values are copied out of the page cache instead of
being mapped or sent with sendfile, so the bytes that pass the checksum are the bytes that are sent (ADR 30).

A cache miss starts read-ahead, because backlogs are read in write order. Hits alone do not: the gaps between cached
values are what this node wrote as a follower, and was evicted on purpose (``runtime.eviction``).
"""

import asyncio
import os
import queue
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from corgi.base.errors import CorgiError
from corgi.base.ids import Position
from corgi.base.limits import KIB, MIB
from corgi.server.runtime import platform
from corgi.server.runtime.file_shortage import despite_shortage
from corgi.server.runtime.page_cache import CachedSegments
from corgi.server.runtime.segments import segment_path

THREADS = 2
OPEN_MAX = 32  # open files per thread
IDLE_S = 1.0  # an idle thread closes its files, because an open file keeps its space after deletion
AHEAD_BYTES = 2 * MIB  # size of a read-ahead window
AHEAD_WINDOWS = 1024  # windows remembered as already checked
TURN_BYTES = 1 * MIB  # read on the loop per iteration: about 0.3 ms
TURN_READS = 64  # the same by count, since small reads have a fixed cost

GAP_BYTES = 8 * KIB  # reading through a gap this small is cheaper than a separate read
SPAN_BYTES = 256 * KIB  # maximum size of a merged read

Extent = tuple[Position, int]  # position and length in bytes
Done = Callable[[bytes | CorgiError], None]
_Job = tuple[Callable[["_Files"], bytes | CorgiError], Done]


class Reads:
    """A bounded pool of reader threads for one log."""

    def __init__(self, folder: Path, segment_bytes: int, loop: asyncio.AbstractEventLoop) -> None:
        self._folder = folder
        self._segment_bytes = segment_bytes
        self._loop = loop
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._closed = False
        self._freed: set[int] = set()
        self._cached = CachedSegments(folder, self._freed)
        self._wanted: deque[tuple[Position, int, Done]] = deque()  # reads to try from the page cache
        self._reading_cached = False  # a pass over ``_wanted`` is running or scheduled
        self._windows: dict[int, bool] = {}  # the windows that were checked, and whether each had to come from disk
        self.reads = 0
        self.bytes = 0

    def start(self) -> None:
        """Start the threads now, in case a thread limit is reached later."""
        while len(self._threads) < THREADS:
            thread = threading.Thread(target=self._run, name=f"corgi-read-{len(self._threads)}", daemon=True)
            thread.start()
            self._threads.append(thread)

    def read(self, position: Position, length: int, done: Done) -> None:
        """Read ``length`` bytes at ``position``. ``done`` later receives them or an error, on the loop."""
        if not self._cached.usable:
            self._read_in_thread(position, length, done)
            return
        self._wanted.append((position, length, done))
        if not self._reading_cached:
            self._reading_cached = True
            self._loop.call_soon(self._read_cached)

    def read_cached(self, position: Position, length: int) -> bytearray | None:
        """Return the bytes now if they are all in the page cache, else None. The caller limits the work."""
        data = self._from_cache(position, length)
        if data is not None:
            self.reads += 1
            self.bytes += length
        return data

    def read_many(self, places: Sequence[Extent], done: Callable[[list[bytes | CorgiError]], None]) -> None:
        """Read several ranges, merging nearby ones. The results are in the order of ``places``."""
        found: list[bytes | CorgiError] = []

        def perform(files: _Files) -> bytes:
            for span in _spans(places, self._segment_bytes):
                found.extend(self._perform_span(files, span))
            return b""

        def on_done(result: bytes | CorgiError) -> None:
            self.reads += 1
            self.bytes += sum(len(value) for value in found if isinstance(value, bytes))
            done(found if isinstance(result, bytes) else [result] * len(places))

        self._submit(perform, on_done)

    def read_disk(self, position: Position, length: int, done: Done) -> None:
        """Like ``read``, bypassing the page cache."""
        number, offset = divmod(position, self._segment_bytes)

        def drop_and_read(files: _Files) -> bytes | CorgiError:
            try:
                files.drop(number, offset, length)
            except OSError as error:
                return CorgiError("record-damaged", f"segment {number:016x} cannot be read: {error}")
            return self._perform(files, position, length)

        self._submit(drop_and_read, partial(self._answer, done))

    def call(self, work: Callable[[], CorgiError | None], done: Callable[[CorgiError | None], None]) -> None:
        """Run other segment I/O on a reader thread. ``done`` is called later, on the loop."""
        self._submit(lambda _: work() or b"", lambda result: done(result if isinstance(result, CorgiError) else None))

    def _read_cached(self) -> None:
        """Serve reads from the page cache, up to the limits, and pass the misses to the threads."""
        reads, until = 0, self.bytes + TURN_BYTES
        try:
            while self._wanted and reads < TURN_READS and self.bytes < until:
                position, length, done = self._wanted.popleft()
                reads += 1
                data = self._from_cache(position, length)
                if data is None:
                    self._read_in_thread(position, length, done)
                else:
                    self._answer(done, bytes(data))
        finally:  # even if a ``done`` callback raises
            self._reading_cached = bool(self._wanted)
            if self._reading_cached:
                self._loop.call_soon(self._read_cached)

    def _from_cache(self, position: Position, length: int) -> bytearray | None:
        number, offset = divmod(position, self._segment_bytes)
        data, window = self._cached.read(number, offset, length), position // AHEAD_BYTES
        if data is None and self._cached.is_open(number):
            self._remember(window, cold=True)
            self._windows.pop(window + 1, None)  # the next window may have been evicted too
        elif data is not None and self._windows.get(window) and window + 1 not in self._windows:
            self._fetch(window + 1)
        return data

    def _remember(self, window: int, *, cold: bool) -> None:
        if len(self._windows) >= AHEAD_WINDOWS:
            self._windows.clear()
        self._windows[window] = cold

    def _read_in_thread(self, position: Position, length: int, done: Done) -> None:
        def read(result: bytes | CorgiError) -> None:
            self._cached.open(position // self._segment_bytes)
            self._answer(done, result)

        self._submit(lambda files: self._perform(files, position, length), read)

    def _fetch(self, window: int) -> None:
        """Request read-ahead of a window, unless its end is cached. The request may block, so a thread makes it."""
        number, offset = divmod(window * AHEAD_BYTES, self._segment_bytes)
        cold = self._cached.read(number, offset + AHEAD_BYTES - 1, 1) is None
        self._remember(window, cold=cold)
        if not cold:
            return

        def fetch(files: _Files) -> bytes:
            with suppress(OSError):  # the window may be past the end of the log
                files.fetch(number, offset)
            return b""

        self._submit(fetch, lambda _: self._cached.open(number))

    def _submit(self, work: Callable[[_Files], bytes | CorgiError], done: Done) -> None:
        if self._closed:
            self._loop.call_soon(done, CorgiError("closed", "the log is closed"))
            return
        if not self._threads:
            self.start()
        self._jobs.put((work, done))

    def freed(self, segments: Sequence[int]) -> None:
        """Note that these segments are being deleted. Their files are closed by the next read, or after IDLE_S."""
        self._freed.update(segments)
        self._cached.forget(segments)

    def close(self) -> None:
        """Stop the threads after their current reads. The remaining reads fail with "closed"."""
        self._closed = True
        self._cached.close()
        for _ in self._threads:
            self._jobs.put(None)
        for thread in self._threads:
            thread.join()

    def _run(self) -> None:
        files = _Files(self._folder, self._freed, lambda: self._closed)
        try:
            while (job := self._next_job(files)) is not None:
                work, done = job
                result: bytes | CorgiError
                if self._closed:
                    result = CorgiError("closed", "the log is closed")
                else:
                    result = _result(work, files)
                self._loop.call_soon_threadsafe(done, result)
        finally:
            files.close()

    def _next_job(self, files: _Files) -> _Job | None:
        try:
            return self._jobs.get(timeout=IDLE_S)
        except queue.Empty:
            files.close()
        return self._jobs.get()

    def _perform(self, files: _Files, position: Position, length: int) -> bytes | CorgiError:
        number, offset = divmod(position, self._segment_bytes)
        where = f"{length} bytes in segment {number:016x} at offset {offset}"
        try:
            data = files.read(number, offset, length)
        except OSError as error:
            return CorgiError("record-damaged", f"{where} cannot be read: {error}")
        if len(data) != length:
            return CorgiError("record-damaged", f"{where} were expected, but only {len(data)} exist")
        return data

    def _perform_span(self, files: _Files, span: Sequence[Extent]) -> Sequence[bytes | CorgiError]:
        start = span[0][0]
        if len(span) > 1:
            data = self._perform(files, start, span[-1][0] + span[-1][1] - start)
            if isinstance(data, bytes):
                return [data[position - start : position - start + length] for position, length in span]
        return [self._perform(files, position, length) for position, length in span]

    def _answer(self, done: Done, result: bytes | CorgiError) -> None:
        self.reads += 1
        if isinstance(result, bytes):
            self.bytes += len(result)
        done(result)


def _spans(places: Sequence[Extent], segment_bytes: int) -> Iterator[list[Extent]]:
    """Group ascending, nearby ranges of one segment into spans that are read together."""
    span: list[Extent] = []
    end = 0
    for position, length in places:
        if span and not (
            end <= position <= end + GAP_BYTES
            and position + length - span[0][0] <= SPAN_BYTES
            and position // segment_bytes == span[0][0] // segment_bytes
        ):
            yield span
            span = []
        span.append((position, length))
        end = position + length
    if span:
        yield span


def _result(work: Callable[[_Files], bytes | CorgiError], files: _Files) -> bytes | CorgiError:
    """Run a job and return any exception as its result. A dead thread would leave later reads unanswered."""
    try:
        return work(files)
    except Exception as error:  # noqa: BLE001 - see above
        return CorgiError("invariant-failed", f"a log reader thread failed: {error!r}")


class _Files:
    """One thread's open segment files, with LRU eviction."""

    def __init__(self, folder: Path, freed: set[int], given_up: Callable[[], bool]) -> None:
        self._folder = folder
        self._given_up = given_up
        self._freed = freed  # only grows; segment numbers are never reused
        self._open: OrderedDict[int, tuple[int, int]] = OrderedDict()  # segment -> descriptor, end of read-ahead

    def read(self, number: int, offset: int, length: int) -> bytes:
        fd, ahead = self._take(number)
        end = offset + length
        if end > ahead or offset + AHEAD_BYTES < ahead:
            platform.advise(fd, offset, length + AHEAD_BYTES, "WILLNEED")
            ahead = end + AHEAD_BYTES
        self._keep(number, fd, ahead)
        return os.pread(fd, length, offset)

    def fetch(self, number: int, offset: int) -> None:
        """Request read-ahead from ``offset``."""
        fd, _ = self._take(number)
        platform.advise(fd, offset, AHEAD_BYTES, "WILLNEED")
        self._keep(number, fd, offset + AHEAD_BYTES)

    def drop(self, number: int, offset: int, length: int) -> None:
        """Evict this range from the page cache, unless it is dirty."""
        fd = self._descriptor(number)
        try:
            platform.advise(fd, offset, length, "DONTNEED")
        finally:
            os.close(fd)

    def _take(self, number: int) -> tuple[int, int]:
        if self._open.keys() & self._freed:
            for gone in self._open.keys() & self._freed:
                os.close(self._open.pop(gone)[0])
        return self._open.pop(number, None) or (self._descriptor(number), 0)

    def _keep(self, number: int, fd: int, ahead: int) -> None:
        self._open[number] = (fd, ahead)
        if len(self._open) > OPEN_MAX:
            os.close(self._open.popitem(last=False)[1][0])

    def _descriptor(self, number: int) -> int:
        """Open a segment. If descriptors are exhausted, wait instead of reporting corruption. Raises OSError."""
        path = segment_path(self._folder, number)
        return despite_shortage(partial(os.open, path, os.O_RDONLY), self._given_up, self.close)

    def close(self) -> None:
        while self._open:
            os.close(self._open.popitem()[1][0])
