"""The pending timers of a Paxos group, by id and in the order in which they fire.

A timer takes 17 bytes plus its id in a ``PackedTable``. Its record starts with the due time and the offset in
`__delay`, so each bucket is sorted in firing order. Merging the buckets yields the next timers of all topics,
at a cost of one step per bucket rather than per timer. Pages of one topic come from its ``TimerOrder`` instead.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from heapq import heappop, heappush, heapreplace
from itertools import groupby, repeat
from struct import Struct
from typing import NamedTuple
from zlib import crc32

from corgi.base.ids import Offset, TopicId
from corgi.base.support.tuples import new
from corgi.core.state.delays.keyed_timers import KEYED_BYTES_MIN, KeyedTimers
from corgi.core.state.delays.timer_order import ENTRY_BYTES, TIME_BYTES, TimerOrder
from corgi.core.state.packed_table import BucketRun, FrozenTable, PackedTable, find_field

# The due time has 6 bytes and the offset 5, each split in two because struct has no such sizes. Then topic, partition.
_HEAD = Struct(">HIBIIH")
_HEAD_BYTES = _HEAD.size
_TOPIC_AT, _TOPIC_BYTES = 11, 4
_DUE_MS_MAX, _OFFSET_MAX, _PARTITION_MAX = 2**48 - 1, 2**40 - 1, 2**16 - 1
_LOW = 2**32 - 1
_SEARCHED_TOPICS_MAX = 8  # for more topics than this, testing each record is faster than one search per topic
_BUCKETS_PER_PAUSE = 8
_ORDERED_PER_PAUSE = 2  # timers
ORDERED_PER_PAGE = 50_000  # timers from a snapshot that one page adds to the orders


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
    """A mapping from ids to pending timers. ``counts`` has the number of timers of each topic that has any.

    Loading a snapshot does no work per timer. The first pages that are listed afterwards complete the orders, and
    the first search by name completes that index.
    """

    __slots__ = ("_keyed", "_orders", "_oversized", "_table", "_unindexed", "_unordered", "counts")

    def __init__(self) -> None:
        self._table = PackedTable(_HEAD_BYTES)
        self._oversized: dict[bytes, Timer] = {}  # the exact fields of timers that do not fit a record
        self.counts: dict[TopicId, int] = {}
        self._orders: defaultdict[TopicId, TimerOrder] = defaultdict(TimerOrder)
        self._unordered: Iterator[list[bytes]] | None = None  # yields the records that the orders may lack
        self._keyed = KeyedTimers()
        self._unindexed: Iterator[list[bytes]] = iter(())  # yields the records that ``_keyed`` may lack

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
        head = _head(timer)
        self._table.add(head, id_)
        self._orders[topic].add(_entry(head, id_))
        if len(id_) >= KEYED_BYTES_MIN:
            self._keyed.add(id_)
        self.counts[topic] = self.counts.get(topic, 0) + 1

    def has_any(self, ids: Sequence[bytes]) -> bool:
        """Return whether any of these ids, which have the same length, is in the table."""
        return bool(self._table.present(ids))

    def add_parts(self, ids: Sequence[bytes], timer: Timer) -> list[bytes]:
        """Add all parts of a split timer, which is much faster than adding each. Return their firing keys."""
        offset, due_ms, topic, partition = timer
        if offset > _OFFSET_MAX or due_ms > _DUE_MS_MAX or partition > _PARTITION_MAX:
            self._oversized.update(dict.fromkeys(ids, timer))
        head = _head(timer)
        self._table.add_consecutive(head, ids)
        self._orders[topic].add_parts(head[:TIME_BYTES], [hashed.to_bytes(4, "big") for hashed in map(crc32, ids)])
        self.counts[topic] = self.counts.get(topic, 0) + len(ids)
        return [head + id_ for id_ in ids]

    def pop(self, id_: bytes) -> Timer | None:
        """Remove and return a timer, or return None."""
        record = self._table.pop(id_)
        if record is None:
            return None
        timer = _timer(record, self._oversized)
        self._oversized.pop(id_, None)
        self._orders[timer.topic].discard(_entry(record, id_))
        if len(id_) >= KEYED_BYTES_MIN:
            self._keyed.discard(id_)
        self.counts[timer.topic] -= 1
        if not self.counts[timer.topic]:
            del self.counts[timer.topic], self._orders[timer.topic]
        return timer

    def keyed(self, plain: bytes) -> Iterator[NamedTimer | None]:
        """Yield the timers whose ``plain_key`` this is, except that one, or None to pause."""
        for records in self._unindexed:
            for record in records:
                self._keyed.add(id_of(record))
            yield from repeat(None, 1 + len(records))
        for key in self._keyed.candidates(plain):
            timer = self.get(key)
            yield None if timer is None else (key, timer)

    def page(self, topics: Collection[TopicId], after: bytes = b"") -> Iterator[tuple[bytes, Timer] | None]:
        """Yield the firing keys above ``after`` with their timers, in order, or None to pause.

        For one topic, the work depends only on how many the caller takes. Timers that start or end during a pause may
        or may not be included.
        """
        if len(topics) == 1:
            yield from self._complete_orders()
        if len(topics) == 1 and self._unordered is None:
            yield from self._page_of(*topics, after=after)
            return
        frozen = self.freeze()
        for key in frozen.in_order(topics, after):
            yield None if key is None else (key, _timer(key, frozen.oversized))

    def _page_of(self, topic: TopicId, *, after: bytes) -> Iterator[tuple[bytes, Timer] | None]:
        time, field = after[:TIME_BYTES], topic.to_bytes(_TOPIC_BYTES, "big")
        while topic in self._orders and (entries := self._orders[topic].starting_at(time)):
            for time, same in groupby(entries, lambda entry: entry[:TIME_BYTES]):
                hashes = [int.from_bytes(entry[TIME_BYTES:], "big") for entry in same]
                keys = {key for hashed in hashes for key in self._table.starting_with(time + field, hashed)}
                yield from [(key, _timer(key, self._oversized)) for key in sorted(keys) if key > after]
            time += b"\xff" * (ENTRY_BYTES - TIME_BYTES + 1)  # above all entries of that time

    def _complete_orders(self) -> Iterator[None]:
        """Add about ORDERED_PER_PAGE timers from a snapshot. Pause only between buckets, which may change meanwhile."""
        added = 0
        while self._unordered is not None and added < ORDERED_PER_PAGE:
            records = next(self._unordered, None)
            if records is None:
                self._unordered = None
                return
            for record in records:
                order, entry = self._orders[_timer(record, {}).topic], _entry(record, id_of(record))
                if entry not in order:
                    order.add(entry)
            added += len(records)
            yield from repeat(None, 1 + len(records) // _ORDERED_PER_PAUSE)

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
            self._unordered = self._table.scan()
            self._unindexed = self._table.scan(KEYED_BYTES_MIN)
        self._oversized.update(oversized)
        self.counts.update(counts)


def _head(timer: Timer) -> bytes:
    offset, due_ms, topic, partition = timer
    if offset > _OFFSET_MAX or due_ms > _DUE_MS_MAX or partition > _PARTITION_MAX:
        return _head(Timer(min(offset, Offset(_OFFSET_MAX)), min(due_ms, _DUE_MS_MAX), topic, 0))
    return _HEAD.pack(due_ms >> 32, due_ms & _LOW, offset >> 32, offset & _LOW, topic, partition)


def _entry(head: bytes, id_: bytes) -> bytes:
    return head[:TIME_BYTES] + crc32(id_).to_bytes(4, "big")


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
