"""The open and aborted transactions of one partition, as its readers need them.

Invariant: a producer's aborted ranges are in offset order and do not overlap.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from typing import NamedTuple

from corgi.base.ids import Offset


class Aborted(NamedTuple):
    """An aborted transaction in one partition. Its batches start at ``first``, and its marker is at ``last``."""

    producer_id: int
    first: Offset
    last: Offset


class PartitionTransactions:
    """The transactions of one partition. ``open`` maps producer ids to first offsets, in offset order."""

    __slots__ = ("_aborted", "_markers", "open")

    def __init__(self, aborted: Iterable[Aborted] = ()) -> None:
        self.open: dict[int, Offset] = {}
        self._aborted: dict[int, list[tuple[Offset, Offset]]] = {}  # (first, last) by producer, ascending
        self._markers: dict[Offset, int] = {}  # the producer of each aborted range, by its last offset
        for one in aborted:
            self.abort(*one)

    @property
    def aborted_count(self) -> int:
        return len(self._markers)

    def stable_end(self, end: Offset) -> Offset:
        """Return the last stable offset of a partition that ends at ``end``. All transactions below it have ended."""
        for first in self.open.values():
            return first
        return end

    def hides(self, producer_id: int, offset: Offset) -> bool:
        """Return whether this producer's transactional batch at ``offset`` was aborted."""
        ranges = self._aborted.get(producer_id)
        if ranges is None:
            return False
        at = bisect_right(ranges, offset, key=_first) - 1
        return at >= 0 and offset < ranges[at][1]

    def is_abort_marker(self, offset: Offset) -> bool:
        """Return whether the control batch that ends an aborted transaction is at ``offset``."""
        return offset in self._markers

    def abort_markers(self, start: Offset, end: Offset) -> list[Offset]:
        """Return the offsets of the abort markers from ``start`` to before ``end``, in no order."""
        return [
            last
            for ranges in self._aborted.values()
            for _, last in ranges[bisect_left(ranges, start, key=_last) : bisect_left(ranges, end, key=_last)]
        ]

    def aborted(self, start: Offset = Offset(0), end: Offset | None = None) -> list[Aborted]:  # noqa: B008 (a number)
        """Return the aborted transactions that overlap ``start:end``, ordered by first offset."""
        found = [
            Aborted(producer_id, first, last)
            for producer_id, ranges in self._aborted.items()
            for first, last in ranges
            if last >= start and (end is None or first < end)
        ]
        return sorted(found, key=lambda one: one.first)

    def abort(self, producer_id: int, first: Offset, last: Offset) -> None:
        self._aborted.setdefault(producer_id, []).append((first, last))
        self._markers[last] = producer_id

    def forget(self, marker: Offset) -> None:
        """Forget the aborted transaction that ends at this offset, if any, because its marker is being removed.

        A Kafka client skips a producer's batches from the start of an aborted range until it sees the marker. A range
        that outlived its marker would therefore hide the producer's later transactions.
        """
        producer_id = self._markers.pop(marker, None)
        if producer_id is not None:
            ranges = self._aborted[producer_id]
            del ranges[bisect_left(ranges, marker, key=_last)]
            if not ranges:
                del self._aborted[producer_id]

    def trim(self, start: Offset) -> None:
        """Forget the transactions that ended below the log start."""
        if not self._markers:
            return
        for producer_id, ranges in list(self._aborted.items()):
            kept = [pair for pair in ranges if pair[1] >= start]
            for _, last in ranges[: len(ranges) - len(kept)]:
                self._markers.pop(last, None)
            if kept:
                self._aborted[producer_id] = kept
            else:
                del self._aborted[producer_id]


def _first(pair: tuple[Offset, Offset]) -> Offset:
    return pair[0]


def _last(pair: tuple[Offset, Offset]) -> Offset:
    return pair[1]
