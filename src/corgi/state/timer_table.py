"""The pending timers of a Paxos group, by id and in the order in which they fire.

A timer takes 17 bytes plus its id in a ``PackedTable``. Its record starts with the due time and the offset in
`__delay`, so each bucket is sorted in firing order. Merging the buckets yields the next timers without a second index,
at a cost of one step per bucket rather than per timer.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator
from heapq import heappop, heappush, heapreplace
from struct import Struct
from typing import NamedTuple

from corgi.base.ids import Offset, TopicId
from corgi.base.tuples import new
from corgi.state.packed_table import BucketRun, FrozenTable, PackedTable, find_field

# The due time has 6 bytes and the offset 5, each split in two because struct has no such sizes. Then topic, partition.
_HEAD = Struct(">HIBIIH")
_HEAD_BYTES = _HEAD.size
_TOPIC_AT, _TOPIC_BYTES = 11, 4
_DUE_MS_MAX, _OFFSET_MAX, _PARTITION_MAX = 2**48 - 1, 2**40 - 1, 2**16 - 1
_LOW = 2**32 - 1
_SEARCHED_TOPICS_MAX = 8  # for more topics than this, testing each record is faster than one search per topic
_BUCKETS_PER_PAUSE = 8


class Timer(NamedTuple):
    """A pending timer. ``offset`` is that of its record in `__delay`; ``due_ms`` counts from 1970."""

    offset: Offset
    due_ms: int
    topic: TopicId
    partition: int


NamedTimer = tuple[bytes, Timer]


def firing_key(id_: bytes, timer: Timer) -> bytes:
    """Return a key that sorts timers by due time, then in the order in which they were stored. It ends in the id."""
    return _head(timer) + id_


def id_of(key: bytes) -> bytes:
    """Return the id in a firing key."""
    return key[_HEAD_BYTES:]


def due_ms_of(key: bytes) -> int:
    """Return the due time in a firing key. Times after the year 10889 are rounded down to that year."""
    return int.from_bytes(key[:6], "big")


class FrozenTimers(NamedTuple):
    """The pending timers at one point in time. See ``TimerTable`` for the fields."""

    table: FrozenTable
    oversized: dict[bytes, Timer]
    counts: dict[TopicId, int]

    def items(self) -> Iterator[NamedTimer]:
        """Yield all timers, in no particular order."""
        return map(self.decode, self.table.records())

    def decode(self, key: bytes) -> NamedTimer:
        """Return the timer with a firing key that ``in_order`` has yielded."""
        return id_of(key), _timer(key, self.oversized)

    def in_order(self, topics: Collection[TopicId] | None = None, after: bytes = b"") -> Iterator[bytes | None]:
        """Yield the firing keys of these topics' timers (None: all) that are above ``after``, in ascending order.

        None is yielded after each few microseconds of work without a result, so that the caller can pause.
        """
        fields: frozenset[bytes] | None = None
        if topics is not None and any(topic not in topics for topic in self.counts):
            fields = frozenset(topic.to_bytes(_TOPIC_BYTES, "big") for topic in self.counts if topic in topics)
            if not fields:
                return
        per_pause = _BUCKETS_PER_PAUSE if fields is None else max(1, _BUCKETS_PER_PAUSE // len(fields))
        heads: list[tuple[bytes, int, bytes]] = []  # the first wanted record of each bucket, its position, the bucket
        for id_bytes, buckets in self.table.buckets.items():
            size = _HEAD_BYTES + id_bytes
            for first in range(0, len(buckets), per_pause):
                for bucket in buckets[first : first + per_pause]:
                    start = _first_above(bucket, size, after) if after else 0
                    if (at := _next_record(bucket, start, size, fields)) >= 0:
                        heappush(heads, (bucket[at : at + size], at, bucket))
                yield None
        while heads:
            key, at, bucket = heads[0]
            yield key
            size = len(key)
            if (at := _next_record(bucket, at + size, size, fields)) >= 0:
                heapreplace(heads, (bucket[at : at + size], at, bucket))
            else:
                heappop(heads)


class TimerTable:
    """A mapping from ids to pending timers. ``counts`` has the number of timers of each topic that has any."""

    __slots__ = ("_oversized", "_table", "counts")

    def __init__(self) -> None:
        self._table = PackedTable(_HEAD_BYTES)
        self._oversized: dict[bytes, Timer] = {}  # the exact fields of timers that do not fit a record
        self.counts: dict[TopicId, int] = {}

    def __len__(self) -> int:
        return len(self._table)

    def __contains__(self, id_: bytes) -> bool:
        return self._table.get(id_) is not None

    def __iter__(self) -> Iterator[bytes]:
        return (id_ for id_, _ in self.items())

    def get(self, id_: bytes) -> Timer | None:
        record = self._table.get(id_)
        return None if record is None else _timer(record, self._oversized)

    def add(self, id_: bytes, timer: Timer) -> None:
        """Add a timer whose id is not in the table."""
        offset, due_ms, topic, partition = timer
        if offset > _OFFSET_MAX or due_ms > _DUE_MS_MAX or partition > _PARTITION_MAX:
            self._oversized[id_] = timer
        self._table.add(_head(timer), id_)
        self.counts[topic] = self.counts.get(topic, 0) + 1

    def pop(self, id_: bytes) -> Timer | None:
        """Remove and return a timer, or return None."""
        record = self._table.pop(id_)
        if record is None:
            return None
        timer = _timer(record, self._oversized)
        self._oversized.pop(id_, None)
        self.counts[timer.topic] -= 1
        if not self.counts[timer.topic]:
            del self.counts[timer.topic]
        return timer

    def items(self) -> Iterator[NamedTimer]:
        return self.freeze().items()

    def freeze(self) -> FrozenTimers:
        """Return the current contents. This is cheap, because the buckets are shared."""
        return FrozenTimers(self._table.freeze(), self._oversized.copy(), self.counts.copy())

    def load(
        self, runs: Iterable[BucketRun], oversized: Iterable[NamedTimer], counts: Iterable[tuple[TopicId, int]]
    ) -> None:
        """Add parts of a ``FrozenTimers`` that were read from a snapshot. Raises ValueError."""
        for run in runs:
            self._table.load(run)
        self._oversized.update(oversized)
        self.counts.update(counts)


def _head(timer: Timer) -> bytes:
    offset, due_ms, topic, partition = timer
    if offset > _OFFSET_MAX or due_ms > _DUE_MS_MAX or partition > _PARTITION_MAX:
        return _head(Timer(min(offset, Offset(_OFFSET_MAX)), min(due_ms, _DUE_MS_MAX), topic, 0))
    return _HEAD.pack(due_ms >> 32, due_ms & _LOW, offset >> 32, offset & _LOW, topic, partition)


def _timer(record: bytes, oversized: dict[bytes, Timer]) -> Timer:
    if oversized and (exact := oversized.get(id_of(record))) is not None:
        return exact
    due_high, due_low, offset_high, offset_low, topic, partition = _HEAD.unpack_from(record)
    return new(Timer, (offset_high << 32 | offset_low, due_high << 32 | due_low, topic, partition))


def _first_above(bucket: bytes, size: int, key: bytes) -> int:
    return size * bisect_right(range(0, len(bucket), size), key, key=lambda at: bucket[at : at + size])


def _next_record(bucket: bytes, start: int, size: int, topics: frozenset[bytes] | None) -> int:
    """Return the position of the first record from ``start`` on that belongs to one of the topics, or -1."""
    if start >= len(bucket):
        return -1
    if topics is None or bucket[start + _TOPIC_AT : start + _TOPIC_AT + _TOPIC_BYTES] in topics:
        return start
    if len(topics) <= _SEARCHED_TOPICS_MAX:
        first = -1
        for topic in topics:
            at = find_field(bucket, topic, _TOPIC_AT, size, start)
            if at >= 0 and not 0 <= first < at:
                first = at
        return first
    for at in range(start + _TOPIC_AT, len(bucket), size):
        if bucket[at : at + _TOPIC_BYTES] in topics:
            return at - _TOPIC_AT
    return -1
