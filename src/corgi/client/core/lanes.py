"""Per-key serialisation: a lane is a key with one running item and a queue of waiting ones.

Invariant: at most one item per key is running, and items start in arrival order.
"""

from collections import deque
from collections.abc import Hashable, Iterator, Sequence
from itertools import islice


class Lanes[T]:
    """``waiting`` is the number of queued items in all lanes."""

    __slots__ = ("_lanes", "waiting")

    def __init__(self) -> None:
        self._lanes: dict[Hashable, deque[T] | None] = {}
        self.waiting = 0

    def enter(self, key: Hashable, item: T) -> bool:
        """Return True if the item may run now, in which case ``leave`` must follow. Otherwise queue it."""
        lanes = self._lanes
        if key not in lanes:
            lanes[key] = None
            return True
        queue = lanes[key]
        if queue is None:
            queue = lanes[key] = deque()
        queue.append(item)
        self.waiting += 1
        return False

    def leave(self, key: Hashable) -> T | None:
        """Finish the running item of ``key``. Return the next one, which may run now."""
        queue = self._lanes[key]
        if queue:
            self.waiting -= 1
            return queue.popleft()
        del self._lanes[key]
        return None

    def queued(self, key: Hashable) -> Sequence[T]:
        """Return the items that wait behind the running one of ``key``."""
        return self._lanes.get(key) or ()

    def remove(self, key: Hashable) -> Sequence[T]:
        """Finish the running item of ``key``, and return all that wait behind it."""
        queue = self._lanes.pop(key) or ()
        self.waiting -= len(queue)
        return queue

    def drop_first(self, key: Hashable, count: int) -> None:
        """Remove the first ``count`` items that wait behind the running one of ``key``."""
        if queue := self._lanes[key]:
            self._lanes[key] = deque(islice(queue, count, None))
            self.waiting -= count

    def take_waiting(self) -> list[T]:
        """Remove and return all queued items. Running items keep their lanes."""
        found: list[T] = []
        for queue in self._lanes.values():
            if queue:
                found += queue
                queue.clear()
        self.waiting = 0
        return found

    def __iter__(self) -> Iterator[Hashable]:
        """Yield the keys with a running item."""
        return iter(self._lanes)

    def __len__(self) -> int:
        """Return the number of keys with a running item."""
        return len(self._lanes)
