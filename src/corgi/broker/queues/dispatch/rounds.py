"""The order in which ready queues take turns.

Every queue gets one turn per round. A queue that becomes ready joins the next round, in which new queues go first, so a
new queue waits for at most one round. The other queues go in log order, so that neighbouring messages share a read.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence

BUCKET_BITS = 10  # queues whose next messages are this close count as neighbours
NEW = -1


class Rounds:
    """Holds queue names, 8 bytes each."""

    __slots__ = ("_at", "_buckets", "_current", "_next", "count")

    def __init__(self) -> None:
        self.count = 0
        self._current = array("q")  # the bucket that is being served, from ``_at`` on
        self._at = 0
        self._buckets: list[array[int]] = []  # the rest of this round, last first
        self._next: dict[int, array[int]] = {}

    @property
    def competing(self) -> int:
        return self.count

    def select(self, limit: int) -> int:
        """Return ``limit``: there is only one priority. See ``PriorityRounds``."""
        return limit

    def served(self, count: int) -> None: ...

    def add(self, name: int, head: int) -> None:
        """Add a queue to the next round. ``head`` is the offset of its next message, or NEW."""
        bucket = self._next.get(head >> BUCKET_BITS)
        if bucket is None:
            bucket = self._next[head >> BUCKET_BITS] = array("q")
        bucket.append(name)
        self.count += 1

    def add_all(self, heads: Sequence[tuple[int, int]]) -> None:
        """Call ``add`` for each name and head."""
        buckets = self._next
        for name, head in heads:
            bucket = buckets.get(head >> BUCKET_BITS)
            if bucket is None:
                bucket = buckets[head >> BUCKET_BITS] = array("q")
            bucket.append(name)
        self.count += len(heads)

    def peek(self, limit: int) -> Sequence[int]:
        """Return up to ``limit`` of the queues that ``pop`` would return next. They are neighbours."""
        return self._current[self._at : self._at + limit]

    def skip(self, count: int) -> None:
        """Remove this many of the queues that ``peek`` has returned."""
        self._at += count
        self.count -= count

    def pop(self) -> int:
        """Return the queue whose turn it is. There must be one."""
        if self._at == len(self._current):
            if not self._buckets:
                self._buckets = [self._next[number] for number in sorted(self._next, reverse=True)]
                self._next = {}
            self._current, self._at = self._buckets.pop(), 0
        self._at += 1
        self.count -= 1
        return self._current[self._at - 1]
