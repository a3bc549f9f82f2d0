"""The open and aborted transactions of one partition, as its readers need them.

An aborted transaction takes 32 bytes, in columns that are ordered by the offset of its marker. A query reads only the
transactions that end in its range, or up to the longest transaction's length after it.

Invariant: a producer's aborted ranges are in offset order and do not overlap.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from operator import attrgetter
from typing import NamedTuple

from corgi.base.ids import Offset
from corgi.base.support.tuples import new


class Aborted(NamedTuple):
    """An aborted transaction in one partition. Its batches start at ``first``, and its marker is at ``last``."""

    producer_id: int
    first: Offset
    last: Offset


class PartitionTransactions:
    """The transactions of one partition. ``open`` maps producer ids to first offsets, in offset order."""

    __slots__ = ("_by_producer", "_firsts", "_longest", "_markers", "_producers", "open")

    def __init__(self, aborted: Iterable[Aborted] = ()) -> None:
        self.open: dict[int, Offset] = {}
        self._markers = array("q")
        self._firsts = array("q")
        self._producers = array("q")
        self._by_producer: dict[int, array[int]] = {}  # each producer's markers
        self._longest = 0  # no transaction's marker is further from its first offset
        for one in sorted(aborted, key=lambda one: one[2]):
            self.abort(*one)

    @property
    def aborted_count(self) -> int:
        return len(self._markers)

    @property
    def aborting_producers(self) -> int:
        """The number of producers that have an aborted transaction."""
        return len(self._by_producer)

    def stable_end(self, end: Offset) -> Offset:
        """Return the last stable offset of a partition that ends at ``end``. All transactions below it have ended."""
        for first in self.open.values():
            return first
        return end

    def holder_of(self, offset: Offset) -> int:
        """Return the producer of the oldest open transaction if that began before this offset, or else -1."""
        for producer_id, first in self.open.items():
            return producer_id if first < offset else -1
        return -1

    def hides(self, producer_id: int, offset: Offset) -> bool:
        """Return whether this producer's transactional batch at ``offset`` was aborted."""
        markers = self._by_producer.get(producer_id)
        if markers is None or offset >= markers[-1]:
            return False
        marker = markers[bisect_right(markers, offset)]
        return self._firsts[bisect_left(self._markers, marker)] <= offset

    def is_abort_marker(self, offset: Offset) -> bool:
        """Return whether the control batch that ends an aborted transaction is at ``offset``."""
        at = bisect_left(self._markers, offset)
        return at < len(self._markers) and self._markers[at] == offset

    def abort_markers(self, start: Offset, end: Offset) -> list[Offset]:
        """Return the offsets of the abort markers from ``start`` to before ``end``."""
        markers = self._markers
        return list(map(Offset, markers[bisect_left(markers, start) : bisect_left(markers, end)]))

    def aborted(self, start: Offset = Offset(0), end: Offset | None = None) -> list[Aborted]:  # noqa: B008 (a number)
        """Return the aborted transactions that overlap ``start:end``, ordered by first offset."""
        markers = self._markers
        near = slice(bisect_left(markers, start), None if end is None else bisect_left(markers, end + self._longest))
        rows = zip(self._producers[near], self._firsts[near], markers[near], strict=True)
        found = [new(Aborted, row) for row in rows if end is None or row[1] < end]
        return sorted(found, key=attrgetter("first"))

    def abort(self, producer_id: int, first: Offset, last: Offset) -> None:
        """Add a transaction whose marker follows all earlier ones."""
        self._markers.append(last)
        self._firsts.append(first)
        self._producers.append(producer_id)
        self._by_producer.setdefault(producer_id, array("q")).append(last)
        self._longest = max(self._longest, last - first)

    def forget(self, marker: Offset) -> None:
        """Forget the aborted transaction that ends at this offset, if any, because its marker is being removed.

        A Kafka client skips a producer's batches from the start of an aborted range until it sees the marker. A range
        that outlived its marker would therefore hide the producer's later transactions.
        """
        self._remove(marker, marker + 1)

    def trim(self, start: Offset) -> None:
        """Forget the transactions that ended below the log start."""
        self._remove(0, start)

    def _remove(self, start: int, end: int) -> None:
        """Remove the transactions with a marker from ``start`` to before ``end``."""
        gone = slice(bisect_left(self._markers, start), bisect_left(self._markers, end))
        for producer_id in set(self._producers[gone]):
            markers = self._by_producer[producer_id]
            del markers[bisect_left(markers, start) : bisect_left(markers, end)]
            if not markers:
                del self._by_producer[producer_id]
        del self._markers[gone], self._firsts[gone], self._producers[gone]
        if not self._markers:
            self._longest = 0
