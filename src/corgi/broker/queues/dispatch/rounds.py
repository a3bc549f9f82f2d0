"""The order in which ready queues take turns.

Every queue gets one turn per round. A queue that becomes ready joins the next round, in which new queues go first, so a
new queue waits for at most one round. The other queues go in log order, so that neighbouring messages share a read.
"""

from array import array
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from heapq import heappop, heappush

from corgi.broker.queues.dispatch.queue_state import Queue

BUCKET_BITS = 10  # queues whose next messages are this close count as neighbours
NEW = -1


class Rounds:
    """Holds queue names, 8 bytes each."""

    __slots__ = ("_at", "_buckets", "_current", "_next", "count", "width")

    def __init__(self) -> None:
        self.count = 0
        self.width = 0  # the queues with which the current round began, besides the new ones
        self._current = array("q")  # the bucket that is being served, from ``_at`` on
        self._at = 0
        self._buckets: list[array[int]] = []  # the rest of this round, last first
        self._next: defaultdict[int, array[int]] = defaultdict(partial(array, "q"))

    @property
    def competing(self) -> int:
        return self.count

    def select(self, limit: int) -> int:
        """Return ``limit``: there is only one priority. See ``PriorityRounds``."""
        return limit

    def served(self, count: int) -> None: ...

    def add(self, name: int, head: int) -> None:
        """Add a queue to the next round. ``head`` is the offset of its next message, or NEW."""
        self._next[head >> BUCKET_BITS].append(name)
        self.count += 1

    def add_all(self, queues: Sequence[Queue]) -> None:
        """Call ``add`` for each of these queues, whose next messages are known."""
        buckets = self._next
        for queue in queues:
            buckets[queue.known[0] >> BUCKET_BITS].append(queue.name)
        self.count += len(queues)

    def add_new(self, names: Sequence[int]) -> None:
        """Call ``add`` with NEW for each name."""
        if names:
            self._next[NEW >> BUCKET_BITS].extend(names)
            self.count += len(names)

    def peek(self, limit: int) -> Sequence[int]:
        """Return up to ``limit`` neighbours, from the queue that was popped last on. At least one follows them."""
        return self._current[self._at - 1 : min(self._at + limit, len(self._current)) - 1]

    def skip(self, count: int) -> int:
        """Remove the first ``count`` of the queues that ``peek`` has returned, and pop the next."""
        self._at += count
        self.count -= count
        return self._current[self._at - 1]

    def pop(self) -> int:
        """Return the queue whose turn it is. There must be one."""
        if self._at == len(self._current):
            if not self._buckets:
                self._buckets = [self._next[number] for number in sorted(self._next, reverse=True)]
                self.width = self.count - len(self._next.get(NEW >> BUCKET_BITS, ()))
                self._next.clear()
            self._current, self._at = self._buckets.pop(), 0
        self._at += 1
        self.count -= 1
        return self._current[self._at - 1]


class DueSingles:
    """The offsets of an unordered queue's singles that are ready. They too get one turn per round, in log order."""

    __slots__ = ("_current", "_next")

    def __init__(self) -> None:
        self._current: list[int] = []  # both are heaps
        self._next: list[int] = []

    def __len__(self) -> int:
        return len(self._current) + len(self._next)

    def add(self, offset: int) -> None:
        """Add a single to the next round."""
        heappush(self._next, offset)

    def pop(self) -> int:
        """Return the offset whose turn it is. There must be one."""
        if not self._current:
            self._current, self._next = self._next, []
        return heappop(self._current)
