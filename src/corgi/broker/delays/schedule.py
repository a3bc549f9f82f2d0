"""The leader's window on the timers that fire next.

The window is a heap of firing keys (``state.delays.timer_table``), filled from the timer table in slices and refilled
when it runs empty. Its size does not depend on the number of timers or on their due times. Keys of timers that have
ended stay in it until they reach the top.

Invariant: once filled, the window has every pending timer up to its bound, except those that the caller has popped.
"""

from collections.abc import Collection, Iterable, Iterator
from heapq import heappop, heappush

from corgi.base.ids import TopicId
from corgi.broker.service.steps import STEP
from corgi.core.state.delays.timer_table import FrozenTimers

WINDOW_TIMERS = 5_000  # after a fill; new timers may double it


class Schedule:
    """The next timers of one Paxos group, in firing order."""

    __slots__ = ("_bound", "_heap", "filling")

    def __init__(self) -> None:
        self._heap: list[bytes] = []
        self._bound: bytes | None = b""  # the highest key that belongs in the window; None if all do
        self.filling = False

    @property
    def exhausted(self) -> bool:
        """Whether the window is empty although the table may have more timers."""
        return not self._heap and self._bound is not None and not self.filling

    def first(self) -> bytes | None:
        """Return the lowest key. While the window is being filled it may lack earlier timers, so return None."""
        return self._heap[0] if self._heap and not self.filling else None

    def upcoming(self, count: int) -> list[bytes]:
        """Return some of the lowest keys, for reading ahead."""
        return self._heap[:count]

    def pop(self) -> None:
        heappop(self._heap)

    def add(self, keys: Iterable[bytes]) -> None:
        """Add new timers, or put popped ones back. Keys above the bound are left to a later fill."""
        heap, bound = self._heap, self._bound
        for key in keys:
            if bound is None or key <= bound:
                heappush(heap, key)
        if len(heap) > 2 * WINDOW_TIMERS:
            self._cut(sorted(heap)[WINDOW_TIMERS - 1])

    def fill(self, timers: FrozenTimers, topics: Collection[TopicId] | None = None) -> Iterator[None]:
        """Return the steps that fill an exhausted window with these topics' timers. Timers may be added meanwhile."""
        self.filling, self._bound = True, None
        return self._fill(timers, topics)

    def _fill(self, timers: FrozenTimers, topics: Collection[TopicId] | None) -> Iterator[None]:
        keys: list[bytes] = []
        for work, key in enumerate(timers.in_order(topics), 1):
            if key is not None:
                keys.append(key)
                if len(keys) == WINDOW_TIMERS:
                    self._cut(key)
                    break
            if not work % STEP:
                yield
        self.add(keys)
        self.filling = False

    def _cut(self, bound: bytes) -> None:
        """Lower the bound, and drop the keys above it."""
        if self._bound is None or bound < self._bound:
            self._bound = bound
        self._heap = sorted({key for key in self._heap if key <= bound})
