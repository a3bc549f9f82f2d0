"""Upper bounds on the timestamps in prefixes of a partition, as lookups by time have found them.

The index stores running maxima that include removed records. After one record from the far future has been removed, it
no longer narrows a search. These bounds let the next search skip what an earlier one has read. They are local to a
process, and stay true because records are only ever removed from a prefix.

Invariant: both offsets and times increase from bound to bound.
"""

from bisect import bisect_left, bisect_right

from corgi.base.ids import Offset


class TimeBounds:
    """The bounds of one partition. Times are in ms."""

    __slots__ = ("_offsets", "_times")

    def __init__(self) -> None:
        self._offsets: list[Offset] = []
        self._times: list[int] = []

    def __len__(self) -> int:
        return len(self._offsets)

    def older_than(self, time_ms: int) -> tuple[Offset, int]:
        """Return the end and the bound of the longest prefix known to be older than ``time_ms``, or (0, -1)."""
        i = bisect_left(self._times, time_ms)
        return (self._offsets[i - 1], self._times[i - 1]) if i else (Offset(0), -1)

    def add(self, offset: Offset, time_ms: int, start: Offset) -> None:
        """Record that no record below ``offset`` is newer than ``time_ms``. Forget the bounds below the log start."""
        if self.older_than(time_ms + 1)[0] < offset:
            first = bisect_left(self._times, time_ms)
            implied = slice(first, max(first, bisect_right(self._offsets, offset)))
            self._offsets[implied] = [offset]
            self._times[implied] = [time_ms]
        gone = bisect_right(self._offsets, start)
        del self._offsets[:gone]
        del self._times[:gone]
