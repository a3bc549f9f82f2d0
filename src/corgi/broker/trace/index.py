"""An in-memory index from message offsets to the history records that may concern them.

A history record concerns ranges of offsets. Each range is rounded out to at most two aligned cells of 4^n offsets, and
each cell becomes one 64-bit posting: a 48-bit token for the partition and the cell, and the record's position in its
segment. A lookup therefore costs one binary search per segment and cell size, however scattered the settlements are.

A checkpoint is indexed by its difference from the previous checkpoint of the same cursor. If that one is not known, the
record is a candidate for every offset of the partition.

Invariant: a lookup returns every record of the segment that changes anything for the offset. It may return others too.
"""

from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from operator import attrgetter

from corgi.base.cluster.command import Buffer
from corgi.base.ids import GroupId, Offset, Slot
from corgi.base.support.offset_ranges import Range, Ranges, committed, difference
from corgi.broker.service.futures import Future
from corgi.broker.service.host import PaxosGroup
from corgi.broker.service.steps import Steps
from corgi.broker.trace.jobs import Job, check_open, run_job
from corgi.core.delivery.ports import ReadValue
from corgi.core.state.consumers.cursors import CheckpointKey
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settlement_records import Settlement, lease_runs
from corgi.core.state.queues.trace_notes import (
    DeletionNote,
    DetailedCheckpoint,
    HistoryRecord,
    TraceNote,
    read_history_batch,
)

SEGMENT_POSTINGS = 8_192  # sorting them takes about a millisecond
POSTINGS_MAX = 3_000_000  # of one node, 8 bytes each; older history is scanned instead
FOLLOW_POSTINGS_MAX = 2_000  # in one event loop iteration: about 5 ms
INLINE_POSTINGS_MAX = 200  # in the iteration that runs the timers, which has other work to do
CURSORS_MAX = 50_000  # whose previous checkpoint one builder remembers

_POSITION_BITS = 16
_POSITION_MASK = (1 << _POSITION_BITS) - 1
_TOKEN_MASK = (1 << 48) - 1
_LEVEL_SHIFT = 41
_WHOLE_PARTITION = 64  # the level whose only cell holds every offset

InMemory = Callable[[GroupId, Slot], Buffer | None]


def _salt(topic: int, partition: int) -> int:
    return (topic << 24 ^ partition) * 0x9E37_79B9_7F4A_7C15 >> 16


class Segment:
    """The postings of the history records from ``first`` to before ``end``.

    ``without_predecessor`` has the checkpoints whose cursor had no known checkpoint before. ``lost`` is the last record
    that could not be read, or -1.
    """

    __slots__ = ("end", "first", "levels", "lost", "postings", "sorted", "without_predecessor")

    def __init__(self, first: int) -> None:
        self.first = self.end = first
        self.postings = array("Q")
        self.levels: set[int] = set()  # cells have 2^level offsets
        self.without_predecessor: set[int] = set()
        self.lost = -1
        self.sorted = True

    @property
    def full(self) -> bool:
        return len(self.postings) >= SEGMENT_POSTINGS or self.end - self.first > _POSITION_MASK

    def sort(self) -> None:
        if not self.sorted:
            self.postings = array("Q", sorted(self.postings))
            self.sorted = True

    def lookup(self, topic: int, partition: int, offsets: Sequence[int]) -> list[int]:
        """Return the history offsets of the candidates for these messages, in order."""
        self.sort()
        postings, salt = self.postings, _salt(topic, partition)
        found: set[int] = set()
        for level in self.levels:
            for cell in {offset >> level for offset in offsets}:
                token = salt + (level << _LEVEL_SHIFT) + cell & _TOKEN_MASK
                i = bisect_left(postings, token << _POSITION_BITS)
                while i < len(postings) and postings[i] >> _POSITION_BITS == token:
                    found.add(self.first + (postings[i] & _POSITION_MASK))
                    i += 1
        return sorted(found)


class Builder:
    """Indexes consecutive history records into ``segment``, and continues ``earlier`` if that ends at ``first``."""

    __slots__ = ("_previous", "segment")

    def __init__(self, first: int, earlier: Builder | None = None) -> None:
        self.segment = Segment(first)
        self._previous: dict[CheckpointKey, Ranges] = {}
        if earlier is not None and earlier.segment.end == first:
            self._previous.update(earlier._previous)

    def add(self, record: HistoryRecord | None) -> None:
        """Index the next record. None stands for one that cannot be read."""
        segment = self.segment
        if record is None:
            segment.lost = segment.end
            self._previous.clear()
        else:
            self._post(record.key, self._ranges(record))
        segment.end += 1

    def seal(self) -> Segment:
        """Return the current segment, and continue in a new one."""
        segment, self.segment = self.segment, Segment(self.segment.end)
        segment.sort()
        return segment

    def _ranges(self, record: HistoryRecord) -> Iterable[Range] | None:
        """Return the offsets that the record concerns, or None for the whole partition."""
        body = record.body
        if isinstance(body, Settlement):
            return _settlement_ranges(body)
        if isinstance(body, DeletionNote) and body.deleted:
            return body.deleted
        if isinstance(body, TraceNote):
            failed = [(failure.offset, failure.offset + 1) for failure in body.failures]
            return failed if body.commit is None else (*failed, *body.commit.handled)
        if body is None:
            self._previous.pop(record.key, None)
            return None
        return self._checkpoint_ranges(record.key, body)

    def _checkpoint_ranges(self, key: CheckpointKey, checkpoint: DetailedCheckpoint) -> Iterable[Range] | None:
        before, after = self._previous.get(key), committed(checkpoint.offset, checkpoint.ranges)
        if before is None and len(self._previous) >= CURSORS_MAX:
            self._previous.clear()
        self._previous[key] = after
        if before is None:
            self.segment.without_predecessor.add(self.segment.end)
            return None
        handled = () if checkpoint.detail is None else checkpoint.detail.handled
        return {*difference(after, before), *difference(before, after), *handled}

    def _post(self, key: CheckpointKey, ranges: Iterable[Range] | None) -> None:
        segment, salt = self.segment, _salt(key.topic, key.partition)
        position, append, levels = segment.end - segment.first, segment.postings.append, segment.levels
        for first, end in ((0, 1 << _WHOLE_PARTITION),) if ranges is None else ranges:
            if end - first == 1:  # the usual range of a group with keys or a filter
                levels.add(0)
                append((salt + first & _TOKEN_MASK) << _POSITION_BITS | position)
                continue
            level = (end - first - 1).bit_length() + 1 & ~1
            levels.add(level)
            base = salt + (level << _LEVEL_SHIFT)
            low, high = first >> level, end - 1 >> level
            append((base + low & _TOKEN_MASK) << _POSITION_BITS | position)
            if high != low:
                append((base + high & _TOKEN_MASK) << _POSITION_BITS | position)
        segment.sorted = False


def _settlement_ranges(settlement: Settlement) -> Iterable[Range] | None:
    if settlement.reset >= 0 or settlement.start > 0:
        return None
    if (examination := settlement.examination) is not None:
        return ((examination.first, examination.end),) if examination.bitmap else ()
    if not (settlement.has_deadlines or settlement.reopened):
        return settlement.done
    offsets = [*[attempt[0] for attempt in settlement.tries], *settlement.reopened]
    leased = [(first, end) for first, end, _, _ in lease_runs(settlement)]
    return (*settlement.done, *leased, *[(offset, offset + 1) for offset in offsets])


class HistoryIndex:
    """The index of one Paxos group. ``segments`` are in order, and may have gaps between them.

    It follows the end of the log from values that are still in memory, and never reads the disk. Records from
    before the node started, or from a snapshot, are a gap until a trace has read them.
    """

    __slots__ = ("_last", "filling", "live", "log", "postings", "segments")

    def __init__(self, log: PartitionLog) -> None:
        self.log = log
        self.segments: list[Segment] = []
        self.postings = 0  # in ``segments``
        self.live = Builder(log.end)
        self.filling: dict[int, Future[Builder]] = {}  # the jobs that are indexing gaps, by their first record
        self._last = _fingerprint(log, log.end - 1)

    def describes(self, log: PartitionLog) -> bool:
        """Return False if the log was replaced: it left this node, or a Paxos group in memory lost its data."""
        last = Offset(self.live.segment.end - 1)
        if log is not self.log or last >= log.end:
            return False
        return last < log.start or _fingerprint(log, last) == self._last

    def follow(self, group: GroupId, in_memory: InMemory, budget: int, *, resumable: bool) -> None:
        """Index new records for about ``budget`` postings, and drop segments whose records retention has deleted.

        Records beyond the budget become a gap, unless the caller is ``resumable`` and will call again.
        """
        log = self.log
        while self.segments and self.segments[0].end <= log.start:
            self.evict()
        if self.live.segment.end == log.end:
            return
        if self.live.segment.end >= log.start:
            for i in range(log.find(Offset(self.live.segment.end)), log.count):
                entry, segment = log.entry(i), self.live.segment
                value = in_memory(group, entry.slot)
                if value is not None and budget <= 0 and resumable:
                    self._last = _fingerprint(log, segment.end - 1)
                    return
                if value is None or budget <= 0:
                    break
                before = len(segment.postings)
                self.live.add(read_history_batch(value[entry.at : entry.at + entry.length]))
                budget -= 10 + len(segment.postings) - before  # decoding a record costs about ten postings
                if segment.full:
                    self.insert(self.live.seal())
        if self.live.segment.end < log.end:
            self.insert(self.live.seal())
            self.live = Builder(log.end)
        self._last = _fingerprint(log, log.end - 1)

    def at(self, offset: int) -> Segment | int:
        """Return the segment that holds the history record at ``offset``, or the end of the gap that it is in."""
        i = bisect_left(self.segments, offset + 1, key=attrgetter("end"))
        segment = self.segments[i] if i < len(self.segments) else self.live.segment
        return segment if segment.first <= offset else segment.first

    def insert(self, segment: Segment) -> None:
        """Keep ``segment``, unless it is empty or another job has indexed some of its records meanwhile."""
        following = self.at(segment.first)
        if segment.first < segment.end and isinstance(following, int) and segment.end <= following:
            self.segments.insert(bisect_left(self.segments, segment.end, key=attrgetter("end")), segment)
            self.postings += _weight(segment)

    def evict(self) -> None:
        """Drop the oldest segment."""
        self.postings -= _weight(self.segments.pop(0))


def _fingerprint(log: PartitionLog, offset: int) -> tuple[int, ...]:
    """Identify a record without reading it. Its slot is left out, because reclaiming space moves records."""
    if offset < log.start:
        return ()
    entry = log.entry(log.find(Offset(offset)))
    return entry.epoch, entry.max_timestamp, entry.length


def _weight(segment: Segment) -> int:
    """Return the memory of a segment, in postings."""
    return 100 + len(segment.postings) + 8 * len(segment.without_predecessor)


class HistoryIndexes:
    """The indexes of all Paxos groups that this node hosts, within one memory limit."""

    __slots__ = ("_by_group", "_in_memory", "_read")

    def __init__(self, in_memory: InMemory, read: ReadValue) -> None:
        self._by_group: dict[GroupId, HistoryIndex] = {}
        self._in_memory = in_memory
        self._read = read

    def __iter__(self) -> Iterator[HistoryIndex]:
        return iter(self._by_group.values())

    def current(self, group: GroupId, log: PartitionLog) -> HistoryIndex:
        """Return the index of ``log``, brought up to the end of the log."""
        return self._follow(group, log, FOLLOW_POSTINGS_MAX, resumable=False)

    def _follow(self, group: GroupId, log: PartitionLog, budget: int, *, resumable: bool) -> HistoryIndex:
        index = self._by_group.get(group)
        if index is None or not index.describes(log):
            index = self._by_group[group] = HistoryIndex(log)
        before = index.postings
        index.follow(group, self._in_memory, budget, resumable=resumable)
        if index.postings > before:
            self.enforce_limit()
        return index

    def appended(self, group: GroupId, log: PartitionLog, budget: int) -> bool:
        """Index some new records, and return whether more are left."""
        index = self._by_group.get(group)
        if (
            index is None
            or index.live.segment.end != log.end
            or (index.segments and index.segments[0].end <= log.start)
        ):
            return self._follow(group, log, budget, resumable=True).live.segment.end < log.end
        return False

    def fill(self, steps: Steps, group: PaxosGroup, log: PartitionLog, first: int, job: Job[Builder]) -> Job[Builder]:
        """Wait for the job that indexes a gap from ``first``, or else start ``job``. It outlasts the request."""
        filling = self.current(group.id, log).filling
        if (running := filling.get(first)) is None:
            running = filling[first] = run_job(steps, self._read, group, job, partial(check_open, log))
            running.when_done(lambda _: filling.pop(first))
        yield running
        return running.result()

    def drop(self, group: GroupId) -> None:
        self._by_group.pop(group, None)

    def enforce_limit(self) -> None:
        """Evict the oldest segments of the largest indexes until the total is within ``POSTINGS_MAX``."""
        while sum(index.postings for index in self) > POSTINGS_MAX:
            max(self, key=lambda index: index.postings).evict()
