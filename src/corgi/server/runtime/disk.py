"""The write-ahead log on real files: drives ``log.writer.Journal`` from an event loop.

One batch is in flight at a time, and records appended during that write form the next (group commit). A record is
released only after a successful sync that covers it, or once written if it is lazy (log.writer).

A failed write or sync is permanent: the log never syncs or releases anything again. A full disk is not a failure.
Segments are preallocated, so only creating the next one can run out of space. Until that succeeds, ``full`` is reported
and records that need the segment wait.
"""

import asyncio
import contextlib
import os
import shutil
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from corgi.base.errors import Code, CorgiError, InvariantError
from corgi.base.ids import NodeId, Position
from corgi.base.limits import MIB, SEGMENT_BYTES
from corgi.base.ports import Hole, LogRecord
from corgi.core.log.record import DATA_FROM, LogIdentity
from corgi.core.log.recovery import Scan
from corgi.core.log.writer import BATCH_BYTES_MAX, CLOSE_AFTER_S, Journal, LogEnd, WriteBatch
from corgi.server.runtime import platform
from corgi.server.runtime.durable import UNFINISHED, make_folder, sync_folder
from corgi.server.runtime.eviction import RUN_BYTES_MIN, Evictor
from corgi.server.runtime.preparer import FillOptions, Preparer
from corgi.server.runtime.reads import Done, Reads
from corgi.server.runtime.segments import (
    NO_SPACE,
    open_segments,
    repair_record,
    rewrite,
    segment_numbers,
    segment_path,
    write_zeros,
)  # fmt: skip
from corgi.server.runtime.syncer import Syncer, best_syncer

SAMPLES = 1024  # latency samples kept for percentiles
IDLE_CHECK_S = 2.0  # a disk that has had no write for this long is tested
CHECK_ZEROS = bytes(8)


@dataclass(frozen=True, slots=True)
class DiskOptions:
    """Settings of the log. Sizes are in bytes and times in seconds."""

    segment_bytes: int = SEGMENT_BYTES
    batch_bytes_max: int = BATCH_BYTES_MAX
    close_after_s: float = CLOSE_AFTER_S
    spare_bytes: int = 16 * MIB  # disk space that a new segment must leave free, for snapshots
    retry_s: float = 1.0  # retry interval on a full disk
    fill: FillOptions = field(default_factory=FillOptions)
    make_syncer: Callable[[asyncio.AbstractEventLoop], Syncer] = best_syncer


@dataclass(frozen=True, slots=True)
class DiskStatistics:
    """Log statistics since the start. Latencies are in seconds and cover the last 1,024 writes."""

    writer: str
    writes: int
    records: int
    bytes: int
    syncs: int
    sync_p50_s: float  # from submitting the write until it is known to be durable
    sync_p99_s: float
    sync_max_s: float
    release_p50_s: float  # from the sync returning until its records are released; 0 if not measured
    release_p99_s: float
    segment: int
    segments_made: int
    pending_bytes: int
    reads: int
    read_bytes: int
    full: bool
    failed: bool


class DiskLog:
    """The ``Wal`` port on files in ``folder``/wal. Exhaust ``recover``, then call ``start``, and finally ``close``."""

    def __init__(
        self,
        folder: Path,
        cluster: bytes,
        node: NodeId,
        loop: asyncio.AbstractEventLoop,
        on_synced: Callable[[Sequence[LogRecord]], None],
        on_failed: Callable[[CorgiError], None],
        group_states: Callable[[], list[LogRecord]],
        options: DiskOptions | None = None,
        *,
        on_full: Callable[[bool], None] | None = None,
        on_written: Callable[[Sequence[LogRecord]], None] | None = None,
        request_flush: Callable[[], None] | None = None,
    ) -> None:
        """``folder`` is the node's data folder, locked by this process. All callbacks run on ``loop``.

        Lazy records may be reported to ``on_written``. The next ``on_synced`` call, even without records, means that
        they are durable too. ``request_flush`` must cause a call of ``flush`` at the end of the loop iteration. A
        driver that passes it must also call ``flush`` with each heartbeat, for unhurried records and the CLOSE batch.
        By default, the log schedules both itself.
        """
        self._folder = folder / "wal"
        self._identity = LogIdentity(cluster, node)
        self._loop = loop
        self._on_synced = on_synced
        self._on_failed = on_failed
        self._on_full = on_full
        self._on_written = on_written or on_synced
        self._schedule = request_flush or self._schedule_flush
        self._has_driver = request_flush is not None
        self._group_states = group_states
        self._options = options or DiskOptions()
        self._end: LogEnd | None = None
        self._journal: Journal | None = None
        self._segments: set[int] | None = None  # once started
        self._syncer: Syncer | None = None
        self._reads = Reads(self._folder, self._options.segment_bytes, loop)
        self._evictor = Evictor(self._folder, self._options.segment_bytes, self._reads.call)
        self._preparer = Preparer(
            self._folder,
            self._identity,
            self._options.segment_bytes,
            loop,
            self._options.fill,
            retry_s=self._options.retry_s,
            spare_bytes=self._options.spare_bytes,
            on_made=self._prepared,
            on_full=lambda: self._report_full(has_failed=True),
            on_failed=lambda error: self._fail(_disk_failed(error)),
        )
        self._fd = -1
        self._fd_segment = 0
        self._prepared_in = 0
        self._scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._failure: CorgiError | None = None
        self._full = False
        self._closing: asyncio.Future[None] | None = None
        self._closed = False
        self._pending_since = 0.0
        self._written_since = 0.0
        self._written_at = 0.0
        self._checking = False  # the write in flight is that of ``check_if_idle``
        self._sync_times: deque[float] = deque(maxlen=SAMPLES)
        self._release_times: deque[float] = deque(maxlen=SAMPLES)
        self._sync_total_s = 0.0
        self._writes = self._syncs = self._records = self._bytes = 0

    @property
    def full(self) -> bool:
        """Whether there is no space for the segments ahead, so that client writes should fail with "disk-full"."""
        return self._full

    @property
    def failed(self) -> CorgiError | None:
        """The error that permanently stopped the log, if any."""
        return self._failure

    @property
    def at_rest(self) -> bool:
        """Whether all appended records are durable."""
        return self._failure is None and self._journal is not None and self._journal.at_rest

    @property
    def segment_bytes(self) -> int:
        return self._options.segment_bytes

    @property
    def unused_bytes(self) -> int:
        """Free bytes in the existing segments."""
        return self._journal.unused_bytes if self._journal else 0

    @property
    def segment(self) -> int:
        """The last segment with durable data."""
        return self._journal.synced_segment if self._journal else 0

    @property
    def synced_position(self) -> Position:
        """The position below which everything is durable."""
        return self._journal.synced_position if self._journal else Position(0)

    def segments(self) -> list[int]:
        """Return the existing segments in ascending order. Raises "log-damaged" for an invalid file name.

        A started log does not read its folder, which needs a descriptor and could block the event loop.
        """
        return segment_numbers(self._folder) if self._segments is None else sorted(self._segments)

    def free(self, segments: Sequence[int]) -> None:
        """Delete these segments. A late read of one fails with "record-damaged"."""
        reuse = self._lacking() if self._full else 0
        if self._segments is not None:
            self._segments.difference_update(segments)
        self._reads.freed(segments)
        self._preparer.delete(segments, reuse=reuse)
        self._report_full()

    def end_segment(self) -> None:
        """Continue in the next segment, if that exists."""
        if self._journal is not None:
            self._journal.end_segment()
            self._schedule()

    def recover(self, first_segment: int = 1) -> Iterator[LogRecord | Hole]:
        """Yield the log's records and holes in order, starting at ``first_segment``.

        Raises CorgiError "log-damaged", "wrong-cluster" or "unsupported-version".
        """
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for leftover in self._folder.glob(f"*{UNFINISHED}"):
            leftover.unlink()
        size = self._options.segment_bytes
        scan = Scan(self._identity, segment_bytes=size, first_segment=first_segment)
        yield from scan.records(open_segments(self._folder, first_segment))
        self._end = scan.end

    def start(self) -> None:
        """Repair the tail, ensure that a writable segment exists, and start accepting records.

        Raises CorgiError "disk-full" if a segment is needed and does not fit, or "disk-failed".
        """
        if self._end is None:
            raise RuntimeError("the log must be fully recovered before it is started")
        end, options = self._end, self._options
        try:
            self._repair(end)
            self._journal = journal = Journal(
                self._group_states, end, segment_bytes=options.segment_bytes,
                batch_bytes_max=options.batch_bytes_max, close_after_s=options.close_after_s,
            )  # fmt: skip
            if (end.segment == 0 or end.sealed) and not journal.segments_ahead:
                number = journal.next_segment
                journal.prepared(number, self._preparer.make_now(number))
            self._segments = set(segment_numbers(self._folder))
        except OSError as error:
            code: Code = "disk-full" if error.errno in NO_SPACE else "disk-failed"
            raise CorgiError(code, f"the log in {self._folder} cannot be started: {error}") from error
        self._syncer = options.make_syncer(self._loop)
        if end.segment and not end.sealed:
            self._preparer.begin(end.segment, end.offset, [number for number, _ in end.salts])
        else:
            self._preparer.begin(end.segment + 1, DATA_FROM, [number for number, _ in end.salts])
        self._reads.start()
        self._prepare()
        self._schedule()

    def append(self, record: LogRecord) -> None:
        """Queue a record. After a failure it is dropped, since it could never be released."""
        journal = self._journal
        if journal is None:
            raise RuntimeError("the log is not started")
        if self._failure is not None or self._closed:
            return
        was_urgent = journal.urgent
        journal.append(record)
        if journal.urgent and not was_urgent:
            self._pending_since = time.monotonic()
            self._schedule()
        elif not self._has_driver:
            self._schedule()

    def flush(self) -> None:
        """Start writing the queued records, unless a batch is in flight."""
        journal = self._journal
        if journal is None or journal.outstanding is not None or self._checking:
            return
        if self._failure is not None or self._closed:
            return
        try:
            batch = journal.take(self._loop.time(), close=self._closing is not None)
        except CorgiError as error:
            self._fail(error)
            return
        except Exception as error:  # noqa: BLE001 - an internal error must not leave records waiting forever
            self._fail(InvariantError(f"cannot build the next log batch: {error!r}"))
            return
        if batch is None:
            self._rest(journal)
            return
        now = time.monotonic()
        self._written_since = self._pending_since or now
        self._pending_since = now if journal.urgent else 0.0
        self._write(batch)

    def read(self, position: Position, length: int, done: Done) -> None:
        """Read a payload without blocking the loop. Fails with "closed" or "record-damaged"."""
        self._reads.read(position, length, done)

    def read_cached(self, position: Position, length: int) -> bytearray | None:
        """Return a payload now if it is in the page cache, else None."""
        return self._reads.read_cached(position, length)

    def read_many(
        self, places: Sequence[tuple[Position, int]], done: Callable[[list[bytes | CorgiError]], None]
    ) -> None:
        """Read several payloads in one job of a reader thread."""
        self._reads.read_many(places, done)

    def read_disk(self, position: Position, length: int, done: Done) -> None:
        """Like ``read``, bypassing the page cache."""
        self._reads.read_disk(position, length, done)

    def repair(self, position: Position, payload: bytes, done: Callable[[CorgiError | None], None]) -> None:
        """Rewrite a corrupt payload in place, off the loop.

        It must be below the synced position, clear of the writer.
        """
        journal = self._journal
        if journal is None or position + len(payload) > journal.synced_position:
            raise InvariantError(f"a repair at {position} would overlap unsynced data")
        folder, identity, size = self._folder, self._identity, self._options.segment_bytes

        def repaired(error: CorgiError | None) -> None:
            if error is not None and error.code == "disk-failed":
                self._fail(error)  # other writes covered by that sync may be lost
            elif error is None or error.code != "closed":
                done(error)

        self._reads.call(lambda: repair_record(folder, identity, size, position, payload), repaired)

    def unsynced_age(self) -> float:
        """Return how many seconds the oldest unsynced record has waited, or 0.0 if there is none."""
        journal = self._journal
        if journal is None:
            return 0.0
        if journal.outstanding is not None or self._checking:
            return time.monotonic() - self._written_since
        return time.monotonic() - self._pending_since if self._pending_since else 0.0

    def check_if_idle(self) -> None:
        """Test an idle disk, so that a hang shows in ``unsynced_age`` before a record needs it.

        It writes and syncs zeros after the end of the log, where the segment has only zeros already.
        """
        journal, now = self._journal, time.monotonic()
        if journal is None or self._syncer is None or self._checking or self._closing is not None or not self.at_rest:
            return
        has_space = journal.offset + len(CHECK_ZEROS) <= self._options.segment_bytes
        if (
            now >= self._written_at + IDLE_CHECK_S
            and self._fd >= 0
            and self._fd_segment == journal.segment
            and has_space
        ):
            self._checking = True
            self._written_at = self._written_since = now
            self._syncer.write(self._fd, [CHECK_ZEROS], journal.offset, self._checked)

    def _checked(self, error: OSError | None, _at: float | None) -> None:
        self._checking = False
        if error is None:
            self._schedule()
        elif self._failure is None:
            self._fail(_disk_failed(error))

    def measure_space(self, done: Callable[[int | None], None]) -> None:
        """Find out off the loop about how many bytes fit until the disk is full. ``done`` gets None on an error."""
        free: list[int] = []

        def measure() -> None:
            with contextlib.suppress(OSError):
                free.append(shutil.disk_usage(self._folder).free)

        def measured(_: CorgiError | None) -> None:
            # The last two segments are the reserve, and a remainder of up to one segment cannot be used.
            unusable = 3 * self._options.segment_bytes + self._options.spare_bytes
            done(max(0, free[0] + self.unused_bytes - unusable) if free else None)

        self._reads.call(measure, measured)

    def sync_totals(self) -> tuple[int, float]:
        """Return the number of syncs since the start, and their total duration in seconds."""
        return self._syncs, self._sync_total_s

    def statistics(self) -> DiskStatistics:
        journal = self._journal
        syncs, releases = sorted(self._sync_times), sorted(self._release_times)
        return DiskStatistics(
            writer=self._syncer.name if self._syncer else "",
            writes=self._writes,
            records=self._records,
            bytes=self._bytes,
            syncs=self._syncs,
            sync_p50_s=_percentile(syncs, 0.5),
            sync_p99_s=_percentile(syncs, 0.99),
            sync_max_s=_percentile(syncs, 1.0),
            release_p50_s=_percentile(releases, 0.5),
            release_p99_s=_percentile(releases, 0.99),
            segment=journal.segment if journal else 0,
            segments_made=self._preparer.made,
            pending_bytes=journal.pending_bytes if journal else 0,
            reads=self._reads.reads,
            read_bytes=self._reads.bytes,
            full=self._full,
            failed=self._failure is not None,
        )

    def abort(self) -> None:
        """Stop writing and releasing records, as if the process were killed. ``close`` then stops the threads."""
        self._failure = self._failure or CorgiError("closed", "the log was aborted")
        self._finish_closing()

    async def close(self) -> None:
        """Write the queued records and a CLOSE batch, unless the log has failed or is full. Then stop the threads."""
        if self._journal is not None and self._failure is None and self._closing is None:
            self._closing = self._loop.create_future()
            self._schedule = self._schedule_flush  # the driver has stopped
            self.flush()
            await self._closing
        if self._timer is not None:
            self._timer.cancel()
        if self._syncer is not None:
            self._syncer.close()
        self._preparer.close()
        self._reads.close()
        self._fd = -1
        self._closed = True

    def _schedule_flush(self) -> None:
        """Schedule a flush, so that the records of one loop iteration are written together.

        The callback is deferred twice, so that it also follows the callbacks that those records cause.
        """
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._loop.call_soon, self._flush_soon)

    def _flush_soon(self) -> None:
        self._scheduled = False
        self.flush()

    def _rest(self, journal: Journal) -> None:
        """With nothing to write, finish closing or set the timer for the CLOSE batch."""
        if self._closing is not None:
            self._finish_closing()
            return
        at = None if self._has_driver else journal.close_at()
        if at is not None and self._timer is None:
            self._timer = self._loop.call_at(at, self._idle)

    def _idle(self) -> None:
        self._timer = None
        self.flush()

    def _write(self, batch: WriteBatch) -> None:
        assert self._syncer is not None
        if self._failure is not None:
            return
        end = batch.offset + batch.length
        if not self._preparer.admit(batch.segment, batch.offset, end):
            self._preparer.wait(lambda: self._write(batch))
            return
        if batch.segment != self._fd_segment:
            self._enter(batch.segment)
        self._written_at = time.monotonic()
        self._writes += 1
        written = partial(self._written, batch) if batch.early else None
        self._syncer.write(
            self._fd, batch.buffers, batch.offset, partial(self._synced, batch), sync=batch.sync, written=written
        )

    def _written(self, batch: WriteBatch) -> None:
        """Release the records that need no sync. The batch stays in flight."""
        if self._failure is None and not self._closed:
            self._on_written(batch.early)

    def _synced(self, batch: WriteBatch, error: OSError | None, at: float | None) -> None:
        """Complete a batch: release its records, then schedule the next write, including any that they cause."""
        if self._failure is not None:
            return
        if error is not None:
            self._fail(_disk_failed(error))
            return
        assert self._journal is not None
        self._records += len(batch.records)
        self._bytes += batch.length
        if not batch.sync:
            self._journal.written(batch)
            self._schedule()
            return
        now = time.monotonic()  # the loop's clock may be too coarse
        self._sync_times.append(now - self._written_at)
        if at is not None:
            self._release_times.append(max(0.0, now - at))
        self._syncs += 1
        self._sync_total_s += (now if at is None else at) - self._written_at
        news = bool(batch.records) or self._journal.lazy_waits
        self._journal.synced(batch)
        if news:
            self._on_synced(batch.late)
        if batch.length >= RUN_BYTES_MIN:
            self._evictor.synced(batch.records)
        if batch.segment != self._prepared_in:  # the log has entered the segment that was ahead
            self._prepared_in = batch.segment
            self._prepare()
        if self._journal.urgent or self._closing is not None or not self._has_driver:
            self._schedule()

    def _fail(self, error: CorgiError) -> None:
        self._failure = error
        self._finish_closing()
        self._on_failed(error)

    def _finish_closing(self) -> None:
        if self._closing is not None and not self._closing.done():
            self._closing.set_result(None)

    def _enter(self, segment: int) -> None:
        """Switch to the descriptor of this segment. No write is in flight."""
        self._preparer.release(segment - 1)
        self._fd = self._preparer.descriptor(segment)
        self._fd_segment = segment

    def _repair(self, end: LogEnd) -> None:
        """Make the data that recovery relied on durable, and zero a torn tail.

        That data may exist only in the page cache: the process was killed before its sync, or the sync failed and the
        kernel marked the pages clean. It is therefore rewritten; see ``LogEnd``. The directory entries are synced for
        the same reason.
        """
        make_folder(self._folder)
        sync_folder(self._folder)
        ranges = [(end.segment, end.unsynced, end.offset, rewrite)] if end.unsynced < end.offset else []
        if end.torn is not None:
            ranges.append((*end.torn, write_zeros))
        for segment, start, stop, action in ranges:
            fd = os.open(segment_path(self._folder, segment), os.O_RDWR)
            try:
                action(fd, start, stop)
                platform.sync_file(fd)
            finally:
                os.close(fd)

    def _prepare(self) -> None:
        """Create the next segment in the background if it is missing."""
        journal = self._journal
        if journal is not None and self._lacking() and self._failure is None:
            if self._preparer.is_making_last and self._lacking() > 1:  # the log has overtaken the preparer
                self._report_full(has_failed=True)
            self._preparer.make(journal.next_segment)

    def _lacking(self) -> int:
        if self._journal is None or self._segments is None:
            return 0
        return self._journal.segments_lacking(len(self._segments))

    def _prepared(self, number: int, salt: int) -> None:
        assert self._journal is not None
        assert self._segments is not None
        self._segments.add(number)
        self._journal.prepared(number, salt)
        self._report_full()
        self._prepare()
        self.flush()

    def _report_full(self, *, has_failed: bool = False) -> None:
        """Report the disk as full from a failure to create a segment until none is lacking."""
        full = (has_failed or self._full) and self._lacking() > 0
        if full != self._full:
            self._full = full
            if self._on_full is not None:
                self._on_full(full)


def _disk_failed(error: BaseException) -> CorgiError:
    return CorgiError("disk-failed", f"the write-ahead log cannot be made durable: {error}")


def _percentile(ordered: Sequence[float], share: float) -> float:
    return ordered[min(len(ordered) - 1, int(len(ordered) * share))] if ordered else 0.0
