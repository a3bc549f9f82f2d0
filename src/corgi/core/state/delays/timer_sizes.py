"""The bytes of one topic's pending timers, which count towards its ``max_bytes``. They are derived, and not replicated.

A timer counts with its share of its batch in `__delay`. Timers that are older than the measurement, such as those from
a snapshot, are looked up in the index by a scan in steps. Until it ends, they count with the average of the others.

The parts of a split timer share one record and one due time, so one of them counts for all.
"""

from collections.abc import Iterator
from itertools import islice

from corgi.base.ids import TopicId
from corgi.core.state.delays.timer_table import Timer, TimerTable, id_of
from corgi.core.state.packed_table import PackedTable
from corgi.core.state.partitions.index import PartitionLog

SCAN_STEP = 500  # timers, or as many pauses of the table's iterator: a few milliseconds
_SIZE_BYTES = 4


class TimerSizes:
    """The sizes of one topic's pending timers, by id."""

    __slots__ = ("_known_bytes", "_scanned_offset", "_sizes", "_table", "_topic", "_unscanned")

    def __init__(self, table: TimerTable, topic: TopicId) -> None:
        self._table = table
        self._topic = topic
        self._sizes = PackedTable(_SIZE_BYTES)
        self._known_bytes = 0
        self._unscanned: Iterator[bytes | None] | None = table.freeze().in_order((topic,))
        self._scanned_offset = -1

    @property
    def is_complete(self) -> bool:
        return self._unscanned is None

    @property
    def total(self) -> int:
        if self.is_complete:
            return self._known_bytes
        return self._known_bytes * self._table.counts.get(self._topic, 0) // max(len(self._sizes), 1)

    def add(self, id_: bytes, size: int) -> None:
        self._sizes.add(size.to_bytes(_SIZE_BYTES, "big"), id_)
        self._known_bytes += size

    def pop(self, id_: bytes) -> int:
        """Remove a timer, and return its size or 0."""
        record = self._sizes.pop(id_)
        size = 0 if record is None else int.from_bytes(record[:_SIZE_BYTES], "big")
        self._known_bytes -= size
        return size

    def scan(self, delayed: PartitionLog) -> int:
        """Look up the next older timers in the index of `__delay`, and return the number of steps taken."""
        if self._unscanned is None:
            return 0
        keys = list(islice(self._unscanned, SCAN_STEP))
        for id_ in map(id_of, filter(None, keys)):
            timer = self._table.get(id_)
            if timer is None or timer.topic != self._topic or self._sizes.get(id_) is not None:
                continue  # it has ended or was replaced since the scan began
            is_further_part = timer.offset == self._scanned_offset
            self.add(id_, 0 if is_further_part else _stored_bytes(delayed, timer))
            self._scanned_offset = timer.offset
        if len(keys) < SCAN_STEP:
            self._unscanned = None
        return len(keys)


def _stored_bytes(delayed: PartitionLog, timer: Timer) -> int:
    """Return a timer's share of its batch. That is too little if compaction has removed other timers of the batch."""
    i = delayed.find(timer.offset)
    if i == delayed.count:
        return 0
    entry = delayed.entry(i)
    return entry.length // entry.records
