"""Write planning for the write-ahead log: the position and order of records, and when they become durable.

A ``Journal`` has no files and no clock. Its driver (``runtime.disk`` or the simulator) creates segments, writes one
batch at a time, syncs it and reports back. Only then is the next batch issued. A batch of only lazy records need not be
synced, so the next batch is issued once it is written. If no segment is available for the queued records, an empty
batch is issued to sync earlier lazy batches anyway.

Invariants:

- A batch never spans segments.
- A segment is used only after it is durable, and its last batch is always synced.
- Each batch declares how far the log was synced when it was issued. All batches between that position and itself
  contain only lazy records.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from corgi.base.cluster.command import Buffer
from corgi.base.errors import InvariantError, check
from corgi.base.ids import Ballot, GroupId, Position, Slot
from corgi.base.limits import COMMAND_BYTES_MAX, KIB, MIB, SEGMENT_BYTES
from corgi.base.ports import LogRecord, RecordKind
from corgi.base.support.tuples import new
from corgi.core.log.record import (
    ALIGNMENT,
    BATCH_HEADER_BYTES,
    DATA_FROM,
    FLAG_SEALS,
    NO_GROUP,
    PADDING,
    RECORD_HEADER_BYTES,
    BatchHeader,
    encode_batch_header,
    encode_record_header,
    padded,
    padding,
    segment_seed,
)

BATCH_BYTES_MAX = 4 * MIB  # per write and sync; a larger record gets a batch of its own
BATCH_RECORDS_MAX = 1024  # bounds how long planning one batch blocks the event loop
COPY_BELOW = 8192  # smaller payloads are joined, which is cheaper than an extra iovec entry
BUFFERS_MAX = 512  # iovec entries per batch; the kernel accepts 1024
CLOSE_AFTER_S = 0.1  # idle time before a CLOSE batch declares everything synced
UNHURRIED_BYTES_MAX = 256 * KIB  # more would hold up the leader, which waits for their votes before it sends on
LAZY_SYNC_S = 1.0  # maximum age of an unsynced lazy record before a sync is started
LAZY_BYTES_MAX = MIB  # unsynced lazy batches; bounded because they slow down the next sync
STATES_SHARE = 4  # state records may use at most 1/STATES_SHARE of a segment


@dataclass(frozen=True, slots=True)
class LogEnd:
    """The end of a log, as found by a scan, where the journal resumes.

    Before its first write, the driver must rewrite and sync the bytes of ``segment`` from ``unsynced`` to ``offset``,
    and must zero and sync the ``torn`` range.

    Attributes:
        segment: The segment of the last batch, or 0 if the log is empty.
        offset: The offset after that batch.
        batch: That batch's number.
        sealed: The next batch goes into the next segment.
        salts: (number, salt) of ``segment`` and of the prepared segments after it.
        unsynced: The start of the bytes that the last batch does not declare synced.
        torn: (segment, from, to) of a torn tail.
        stated_max: Set if the last batch lost lazy records, as shown by the header of a later, torn batch. Until the
            replacement of the torn batch is synced, no batch may declare more than this synced. Otherwise the lost
            records would look like corruption.
    """

    segment: int = 0
    offset: int = 0
    batch: int = 0
    sealed: bool = False
    salts: tuple[tuple[int, int], ...] = ()
    unsynced: int = 0
    torn: tuple[int, int, int] | None = None
    stated_max: Position | None = None


class WriteBatch(NamedTuple):
    """One write. The driver writes ``buffers`` at ``offset`` of ``segment``, syncs if ``sync``, and reports back.

    ``records`` are the appended records in order, with their positions set, excluding the journal's own. ``early`` are
    those that count once the batch is written. ``late`` are those that wait for the sync: all non-lazy records, and any
    later record of the same group, so that each group sees its records in order.
    """

    segment: int
    offset: int
    length: int
    number: int
    buffers: Sequence[Buffer]
    records: Sequence[LogRecord]
    sync: bool = True
    early: Sequence[LogRecord] = ()
    late: Sequence[LogRecord] = ()


class Journal:
    """Queues records and lays them out in batches and segments.

    Attributes:
        record_bytes_max: The maximum payload size of a record.
        outstanding: The batch that was issued and is not yet complete.
        urgent: Whether a queued record must be written as soon as possible. Others may wait for the next heartbeat.
    """

    def __init__(
        self,
        group_states: Callable[[], list[LogRecord]],
        end: LogEnd | None = None,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        batch_bytes_max: int = BATCH_BYTES_MAX,
        close_after_s: float = CLOSE_AFTER_S,
    ) -> None:
        """``group_states`` returns one STATE record per group, and is called at the start of each segment.

        The states may be newer than queued records, but never older.
        """
        at = end or LogEnd()
        space = segment_bytes - segment_bytes // STATES_SHARE - DATA_FROM
        headers = 3 * BATCH_HEADER_BYTES + RECORD_HEADER_BYTES  # of the states, the record and the seal
        self.record_bytes_max = space - headers - ALIGNMENT
        self._group_states = group_states
        self._segment_bytes = segment_bytes
        self._batch_bytes_max = batch_bytes_max
        self._close_after_s = close_after_s
        self._salts: dict[int, int] = dict(at.salts)
        self._segment = at.segment
        self._offset = at.offset
        self._number = at.batch
        self._synced = Position(at.segment * segment_bytes + at.offset)
        self._stated_max = at.stated_max
        self._synced_segment = at.segment
        self._begun = at.segment > 0 and not at.sealed  # the current segment is open for batches
        self._seed = segment_seed(at.segment, self._salts[at.segment]) if self._begun else 0
        self._own: deque[LogRecord] = deque()  # STATE and CLOSE records, placed before appended ones
        self._pending: deque[LogRecord] = deque()
        self._pending_bytes = 0
        self._ended_early = 0  # the segment that takes no more records
        self._is_usual = True  # no queued record is lazy or large
        self.urgent = False
        self.outstanding: WriteBatch | None = None
        self._closed = at.segment == 0  # nothing was written since the last CLOSE
        self._quiet_since: float | None = None
        self._lazy_since: float | None = None  # when the oldest unsynced lazy batch was issued
        self._lazy_bytes = 0  # total size of the unsynced lazy batches
        self._now = 0.0

    @property
    def pending(self) -> int:
        """The number of queued records."""
        return len(self._pending)

    @property
    def pending_bytes(self) -> int:
        """The log space that the queued records need, excluding batch headers."""
        return self._pending_bytes

    @property
    def at_rest(self) -> bool:
        """Whether all appended records are durable."""
        waits = self._pending or self._own or self.outstanding is not None
        return not waits and not self.lazy_waits

    @property
    def lazy_waits(self) -> bool:
        """Whether written batches await a sync. If so, the next sync makes progress even if its own batch is empty."""
        return self._lazy_since is not None

    @property
    def segment(self) -> int:
        """The number of the last segment written, or 0 before the first."""
        return self._segment

    @property
    def offset(self) -> int:
        """The offset of the next batch in that segment."""
        return self._offset

    @property
    def synced_position(self) -> Position:
        """The position below which everything is durable."""
        return self._synced

    @property
    def synced_segment(self) -> int:
        """The last segment with durable data (at least the groups' states), or 0."""
        return self._synced_segment

    @property
    def next_segment(self) -> int:
        """The number of the next segment to create: one after the last prepared one."""
        return max(self._salts, default=self._segment) + 1

    @property
    def segments_ahead(self) -> int:
        """The number of segments that are prepared and not yet used."""
        return self.next_segment - 1 - self._segment

    def segments_lacking(self, existing: int) -> int:
        """Return how many segments should be created, if ``existing`` ones exist in all.

        One is always prepared ahead. A log with earlier segments needs a spare one too, to rewrite them on a full disk.
        """
        has_earlier = existing > 1 + self.segments_ahead
        wanted = 2 if has_earlier else 1
        return max(0, wanted - self.segments_ahead)

    @property
    def unused_bytes(self) -> int:
        """Free bytes in the existing segments after the queued records, assuming large batches."""
        here = max(0, self._free_in_segment()) if self._begun else 0
        return here + self.segments_ahead * self._segment_bytes - self._pending_bytes

    @property
    def blocked(self) -> bool:
        """Whether queued records need a segment that is not prepared."""
        return bool(self._pending) and self.outstanding is None and not self._fits()

    def prepared(self, number: int, salt: int) -> None:
        """Record that segment ``number`` is durable under its name, holding its header and zeros."""
        check(number == self.next_segment, f"segment {number} was prepared, but {self.next_segment} was expected")
        self._salts[number] = salt

    def append(self, record: LogRecord) -> None:
        """Queue a record. Its position is set when it is placed in a batch."""
        length = len(record.payload)
        if length > self.record_bytes_max:
            raise InvariantError(f"a record of {length} bytes does not fit a log segment")
        self._pending.append(record)
        self._pending_bytes += RECORD_HEADER_BYTES + length + -length % ALIGNMENT
        if record.lazy or length >= COPY_BELOW:
            self._is_usual = False
        if not record.unhurried or self._pending_bytes >= UNHURRIED_BYTES_MAX:
            self.urgent = True

    def end_segment(self) -> None:
        """Seal the current segment and begin the next one, if that is prepared."""
        if self._begun and self.segments_ahead and self._ended_early != self._segment:
            self._ended_early = self._segment
            self._own.append(_close_record())  # it does not fit, which seals the segment

    def take(self, now: float, *, close: bool = False) -> WriteBatch | None:
        """Return the next batch to write, or None if idle, a batch is outstanding, or no segment is prepared.

        ``now`` is in monotonic seconds. ``close`` requests the CLOSE batch without waiting for the idle time.
        """
        if self.outstanding is not None:
            return None
        self._now = now
        if self._pending or self._own:
            self._quiet_since = None
            if self._is_usual and self._begun and not self._own and (batch := self._place_usual()) is not None:
                return batch
            return self._place() if self._begun or self._begin() else None
        if self._closed or not self._begun:
            return None
        if self._quiet_since is None:
            self._quiet_since = now
        if not close and now < self._quiet_since + self._close_after_s:
            return None
        self._own.append(_close_record())
        return self._place()

    def close_at(self) -> float | None:
        """Return when ``take`` should be called to write the CLOSE batch, if nothing is appended before."""
        if self._closed or self._pending or self.outstanding is not None or self._quiet_since is None:
            return None
        return self._quiet_since + self._close_after_s

    def synced(self, batch: WriteBatch) -> None:
        """Record that ``batch`` was written and successfully synced."""
        if batch is not self.outstanding:
            raise InvariantError(f"batch {batch.number} was reported as synced, but is not outstanding")
        self.outstanding = None
        self._synced = Position(batch.segment * self._segment_bytes + batch.offset + batch.length)
        self._stated_max = None
        self._synced_segment = batch.segment
        self._lazy_since = None
        self._lazy_bytes = 0

    def written(self, batch: WriteBatch) -> None:
        """Record that ``batch``, which needs no sync, was written and is visible to readers of the file."""
        check(batch is self.outstanding, f"batch {batch.number} was reported as written, but is not outstanding")
        check(not batch.sync, f"batch {batch.number} required a sync")
        self.outstanding = None

    def _fits(self) -> bool:
        """Return whether the next record fits in this segment or the next one is prepared."""
        return self._segment + 1 in self._salts or (self._begun and _size(self._pending[0]) <= self._free_in_segment())

    def _free_in_segment(self) -> int:
        """Return the bytes available for one batch's records in this segment, reserving a sealing header."""
        if self._segment == self._ended_early:
            return 0
        return self._segment_bytes - self._offset - 2 * BATCH_HEADER_BYTES

    def _begin(self) -> bool:
        """Open the next segment if it is prepared, and queue the groups' states as its first records."""
        number = self._segment + 1
        salt = self._salts.get(number)
        if salt is None:
            return False
        self._salts.pop(self._segment, None)
        self._segment = number
        self._offset = DATA_FROM
        self._seed = segment_seed(number, salt)
        self._begun = True
        self._own.extend(self._group_states())
        size = sum(map(_size, self._own))
        check(size <= self._segment_bytes // STATES_SHARE, f"state records take {size} bytes of a segment")
        return True

    def _place_usual(self) -> WriteBatch | None:
        """Do what ``_place`` would, for small records that need a sync. Return None unless all fit in one batch."""
        size, count = self._pending_bytes, len(self._pending)
        if size > min(self._batch_bytes_max, self._free_in_segment()) or count > BATCH_RECORDS_MAX:
            return None
        records = list(self._pending)
        self._pending.clear()
        self._pending_bytes = 0
        self._number += 1
        synced = self._synced if self._stated_max is None else self._stated_max
        header = new(BatchHeader, (0, self._segment, self._number, synced, size, count))
        parts: list[Buffer] = [encode_batch_header(header, self._seed)]
        offset = self._offset
        position = self._segment * self._segment_bytes + offset + BATCH_HEADER_BYTES
        for record in records:
            length = len(record.payload)
            parts += (encode_record_header(record, self._seed), record.payload, PADDING[length % ALIGNMENT])
            record.position = Position(position + RECORD_HEADER_BYTES)
            position = record.position + length + -length % ALIGNMENT
        length = BATCH_HEADER_BYTES + size
        place = (self._segment, offset, length, self._number)
        self.outstanding = new(WriteBatch, (*place, [b"".join(parts)], records, True, (), records))
        self._offset += length
        self._closed = self.urgent = False
        return self.outstanding

    def _place(self) -> WriteBatch | None:
        """Fill one batch from the queue. Seal the segment if the next record does not fit in it."""
        layout = _Layout(self._segment * self._segment_bytes + self._offset, self._seed)
        crowded = self._fill(layout, self._own) or self._fill(layout, self._pending)
        seals = crowded and self._segment + 1 in self._salts
        if not layout.count and not seals and not (self.lazy_waits and self._free_in_segment() >= 0):
            return None  # with unsynced lazy batches, issue an empty batch instead: the sync may free a segment
        return self._issue(layout, seals)

    def _fill(self, layout: _Layout, queue: deque[LogRecord]) -> bool:
        """Move records from ``queue`` into the batch. Return True if it stopped because the segment is full.

        All of the journal's own records go into one batch, so that the largest record always fits after it.
        """
        room = self._free_in_segment()
        own = queue is self._own
        while queue:
            size = _size(queue[0])
            if layout.size + size > room:
                return True
            if not own and layout.full(size, self._batch_bytes_max):
                break
            layout.add(queue.popleft(), size, own)
            if not own:
                self._pending_bytes -= size
        return False

    def _issue(self, layout: _Layout, seals: bool) -> WriteBatch:
        self._number += 1
        synced = self._synced if self._stated_max is None else self._stated_max
        header = BatchHeader(FLAG_SEALS if seals else 0, self._segment, self._number, synced, layout.size, layout.count)
        buffers = layout.finish(encode_batch_header(header, self._seed))
        length = BATCH_HEADER_BYTES + layout.size
        late = self._lazy_since is not None and self._now >= self._lazy_since + LAZY_SYNC_S
        many = self._lazy_bytes + length > LAZY_BYTES_MAX
        last = layout.size + BATCH_HEADER_BYTES > self._free_in_segment()  # only the sealing header fits after it
        sync = seals or late or many or last or not layout.lazy or not layout.count
        contents = (layout.appended, sync, *layout.early_and_late())
        batch = WriteBatch(self._segment, self._offset, length, self._number, buffers, *contents)
        self._offset += length
        self._begun = not seals
        self.outstanding = batch
        if not self._pending:
            self.urgent = False
            self._is_usual = True
        self._closed = layout.closes and self._lazy_since is None  # else another batch must declare this one's sync
        if not sync:
            self._lazy_since = self._now if self._lazy_since is None else self._lazy_since
            self._lazy_bytes += length
        return batch


class _Layout:
    """The buffers of one batch. Small payloads are joined with the headers; large ones are not copied."""

    def __init__(self, position: int, seed: int) -> None:
        """``position`` is that of the batch header."""
        self.size = 0
        self.count = 0
        self.closes = False
        self.lazy = True  # whether all records are lazy
        self._any_lazy = False
        self.appended: list[LogRecord] = []
        self._records_at = position + BATCH_HEADER_BYTES
        self._seed = seed
        self._buffers: list[Buffer] = []
        self._run: list[Buffer] = []

    def full(self, size: int, bytes_max: int) -> bool:
        """Return whether a record of ``size`` bytes, including header and padding, must wait for the next batch."""
        if not self.count:
            return False
        many = self.count >= BATCH_RECORDS_MAX or len(self._buffers) >= BUFFERS_MAX
        return many or self.size + size > bytes_max

    def add(self, record: LogRecord, size: int, own: bool) -> None:
        """Place a record of ``size`` bytes. The journal's ``own`` records are not listed in ``appended``."""
        payload = record.payload
        length = len(payload)
        self._run.append(encode_record_header(record, self._seed))
        if length >= COPY_BELOW:
            self._buffers.append(b"".join(self._run))
            self._buffers.append(payload)
            self._run = [padding(length)]
        elif length:
            self._run.append(payload)
            self._run.append(padding(length))
        record.position = Position(self._records_at + self.size + RECORD_HEADER_BYTES)
        self.size += size
        self.count += 1
        self.closes = record.kind is RecordKind.CLOSE
        if record.lazy:
            self._any_lazy = True
        else:
            self.lazy = False
        if not own:
            self.appended.append(record)

    def early_and_late(self) -> tuple[list[LogRecord], list[LogRecord]]:
        """Split the appended records into early and late ones (see ``WriteBatch``)."""
        if self.lazy or not self._any_lazy:
            return (self.appended, []) if self.lazy else ([], self.appended)
        early: list[LogRecord] = []
        late: list[LogRecord] = []
        waiting: set[GroupId] = set()
        for record in self.appended:
            if record.lazy and record.group not in waiting:
                early.append(record)
            else:
                waiting.add(record.group)
                late.append(record)
        return early, late

    def finish(self, header: bytes) -> list[Buffer]:
        """Return all buffers, starting with the batch header."""
        if self._run:
            self._buffers.append(b"".join(self._run))
        if self._buffers:
            self._buffers[0] = header + self._buffers[0]
        else:
            self._buffers.append(header)
        return self._buffers


def _close_record() -> LogRecord:
    return LogRecord(RecordKind.CLOSE, NO_GROUP, Ballot(0), Slot(0), Slot(0))


def _size(record: LogRecord) -> int:
    """Return the size of a record in a batch."""
    return RECORD_HEADER_BYTES + padded(len(record.payload))


_LARGEST = COMMAND_BYTES_MAX + MIB  # a value with one command of maximum size, plus headers
assert _LARGEST < SEGMENT_BYTES - SEGMENT_BYTES // STATES_SHARE - DATA_FROM
assert BATCH_BYTES_MAX < SEGMENT_BYTES // 4
assert BUFFERS_MAX * 2 <= 1024
