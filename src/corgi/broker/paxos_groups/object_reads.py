"""Which part of an object a reader needs, and what is downloaded ahead of it (ADR 48).

A reader pays for what it reads: one that seeks gets one block. One that continues gets more ahead of it the faster it
reads, up to whole objects. The partitions that are being read share the memory for that equally.
"""

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from math import exp
from operator import attrgetter
from typing import NamedTuple, cast

from corgi.base.batches.object_blocks import HEAD_BYTES
from corgi.base.batches.objects import CHUNK_AT, is_object
from corgi.base.ids import GroupId, Offset, Slot, TopicId
from corgi.base.ports import Clock
from corgi.broker.paxos_groups.object_cache import AHEAD_OBJECTS, ObjectCache
from corgi.broker.paxos_groups.object_downloads import Download
from corgi.broker.paxos_groups.object_parts import Head, block_number, block_part, head_part
from corgi.core.delivery.ports import AppliedLog, BatchEntry
from corgi.core.state.partitions.index import Entry

AHEAD_SHARE = 1 / 2  # of the cache, for all readers together
AHEAD_FACTOR = 8  # times the bytes that a reader has read in about the last RECENT_S
RECENT_S = 1.0
ACTIVE_S = 5.0  # how long a partition keeps its share after a read
VISITS_MAX = 4_096


class _Visit(NamedTuple):
    """A reader's arrival at a part. ``recent_bytes`` includes that part."""

    part: Slot
    at: float
    recent_bytes: float


class ObjectReads:
    """Implements ``ObjectParts``."""

    def __init__(self, cache: ObjectCache, clock: Clock) -> None:
        self._cache = cache
        self._clock = clock
        self._visits: OrderedDict[tuple[TopicId, int, int], _Visit] = OrderedDict()  # by the offset after the part
        self._active: OrderedDict[tuple[TopicId, int], float] = OrderedDict()

    def part_of[E: BatchEntry](
        self, group: GroupId, log: AppliedLog, entry: E, offset: Offset, time_ms: int | None = None
    ) -> E:
        whole = cast("Entry", entry)
        cache = self._cache
        if whole.at == CHUNK_AT or cache.has(group, whole.slot) or cache.is_declared_lost(group, whole.slot):
            part = whole
        elif (head := cache.head(group, whole.slot)) is None:
            return cast("E", whole._replace(slot=_head_of(whole)))
        else:
            part = _block_at(whole, head, offset, time_ms)
        if window := self._visit(group, log, part):
            self._read_ahead(group, log, whole, part, window)
        return cast("E", part)

    def is_failing(self, group: GroupId, slot: Slot) -> bool:
        return self._cache.is_failing(group, slot)

    def _visit(self, group: GroupId, log: AppliedLog, part: Entry) -> float:
        """Record a read. Return how many bytes to download ahead, if the reader has just come from the part before."""
        now = self._clock.now()
        key = log.topic, log.partition, part.end_offset
        visit = self._visits.get(key)
        if visit is not None and now < visit.at + RECENT_S:
            return 0.0
        recent_bytes = 0.0
        if (before := self._visits.pop((log.topic, log.partition, part.base_offset), None)) is not None:
            recent_bytes = before.recent_bytes * exp((before.at - now) / RECENT_S)
            self._cache.passed(group, before.part)
        self._visits[key] = _Visit(part.slot, now, recent_bytes + part.length)
        self._visits.move_to_end(key)
        if len(self._visits) > VISITS_MAX:
            self._visits.popitem(last=False)
        share = AHEAD_SHARE * self._cache.bytes_max / self._count_active(log, now)
        return min(AHEAD_FACTOR * recent_bytes, share)

    def _count_active(self, log: AppliedLog, now: float) -> int:
        active = self._active
        active[log.topic, log.partition] = now
        active.move_to_end((log.topic, log.partition))
        while next(iter(active.values())) < now - ACTIVE_S:
            active.popitem(last=False)
        return len(active)

    def _read_ahead(self, group: GroupId, log: AppliedLog, whole: Entry, part: Entry, window: float) -> None:
        head = self._cache.head(group, whole.slot)
        if head is not None and (number := block_number(part.slot)) is not None:
            window = self._blocks_ahead(group, whole.slot, head, number, window)
        following = log.find(whole.end_offset)
        for i in range(following, min(following + AHEAD_OBJECTS, log.count)):
            entry = log.entry(i)
            if window <= 0 or not is_object(entry.slot):
                return
            if entry.length <= window:
                self._cache.download_ahead(Download(group, entry.slot, entry.at + entry.length))
            elif entry.at != CHUNK_AT and i == following and self._cache.head(group, entry.slot) is None:
                self._cache.download_ahead(Download(group, _head_of(entry), size=0))
            window -= entry.length

    def _blocks_ahead(self, group: GroupId, slot: Slot, head: Head, number: int, window: float) -> float:
        """Download the blocks after this one that fit into the window, and return what is left of it."""
        blocks = head.blocks
        position = blocks[number].batches.stop
        stop = bisect_right(blocks, position + window, key=lambda block: block.batches.stop)
        lacking = [later for later in range(number + 1, stop) if not self._cache.has(group, block_part(slot, later))]
        is_consecutive = bool(lacking) and lacking[-1] - lacking[0] + 1 == len(lacking)
        if is_consecutive and (stop == len(blocks) or blocks[lacking[0]].at <= position + window / 2):
            self._cache.download_ahead(Download.of_blocks(group, slot, head, range(lacking[0], lacking[-1] + 1)))
        return window - (blocks[-1].batches.stop - position)


def _head_of(entry: BatchEntry) -> Slot:
    return head_part(entry.slot, min(entry.at, HEAD_BYTES))


def _block_at(whole: Entry, head: Head, offset: Offset, time_ms: int | None) -> Entry:
    number = bisect_right(head.blocks, offset, key=attrgetter("end"))
    if time_ms is not None:
        number = max(number, bisect_left(head.blocks, time_ms, key=attrgetter("last_ms")))
    number = min(number, len(head.blocks) - 1)
    block = head.blocks[number]
    slot = block_part(whole.slot, number)
    return Entry(block.first, slot, 0, block.size, whole.epoch, block.last_ms, block.end - block.first, chunk=True)
