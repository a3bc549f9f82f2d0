"""A sparse map from slots to log times. It gives a message's minimum age, whatever its own timestamp says.

Few marks are needed, because older ones may be further apart. Only retention and compaction read them, and they need
not be equal on all replicas. A replica restored from a level 1 snapshot knows only that snapshot's log time.

Invariant: both slots and times increase from mark to mark.
"""

from bisect import bisect_left
from collections.abc import Iterable
from itertools import pairwise

from corgi.base.ids import Slot
from corgi.base.limits import CLOCK_HOLD_S, CLOCK_STEP_MS

MARK_MS = 1_000  # the minimum time between two marks
MARKS_MAX = 1_024
_HOLD_MS = int(CLOCK_HOLD_S * 1000)
PART = 32  # the interval between marks is at most their age divided by this; a century needs 700 marks


class Timeline:
    """The marks of one Paxos group. ``next_ms`` is the earliest log time for the next mark."""

    __slots__ = ("_behind_since_ms", "_slots", "_times", "next_ms")

    def __init__(self, marks: Iterable[tuple[int, int]] = ()) -> None:
        self._slots: list[int] = []
        self._times: list[int] = []
        self._behind_since_ms: int | None = None
        self.next_ms = 0
        for slot, log_time_ms in marks:
            self.mark(Slot(slot), log_time_ms)

    def mark(self, slot: Slot, log_time_ms: int) -> None:
        """Record that all slots up to ``slot`` were chosen by ``log_time_ms``, which is at least ``next_ms``."""
        if len(self._slots) == MARKS_MAX:
            self._thin(log_time_ms)
        self._slots.append(slot)
        self._times.append(log_time_ms)
        self.next_ms = log_time_ms + MARK_MS
        self._behind_since_ms = None

    def extend(self, slot: Slot, log_time_ms: int) -> None:
        """Mark the slot that is being applied.

        The first values of a new cluster may have no date. They get a mark too, which shows that no history is missing.
        """
        if not self._slots and slot > 1:
            self.mark(Slot(1), log_time_ms - 1)
        self.mark(slot, log_time_ms)

    def dates(self, slot: Slot) -> bool:
        """Return whether a mark gives this slot a minimum age."""
        return bool(self._slots) and slot <= self._slots[-1]

    def marks(self) -> list[tuple[int, int]]:
        """Return each mark as (slot, log time), in the form that the constructor takes."""
        return list(zip(self._slots, self._times, strict=True))

    def correct(self, wrong_since_ms: int, slot: Slot, log_time_ms: int) -> None:
        """Replace the marks from ``wrong_since_ms`` on: all slots up to ``slot`` were chosen by ``log_time_ms``."""
        right = bisect_left(self._times, wrong_since_ms)
        del self._slots[right:]
        del self._times[right:]
        self.mark(slot, log_time_ms)

    def behind(self, slot: Slot, log_time_ms: int, elapsed_ms: int) -> None:
        """Record a value from well before the last mark. Once that has lasted, the later marks count as wrong."""
        if self._behind_since_ms is None:
            self._behind_since_ms = elapsed_ms
        elif elapsed_ms - self._behind_since_ms >= _HOLD_MS:
            self.correct(log_time_ms, slot, log_time_ms)

    def since(self, log_time_ms: int) -> Slot:
        """Return the first slot that may have been chosen at or after this log time."""
        older = bisect_left(self._times, log_time_ms)
        return Slot(self._slots[older - 1] + 1) if older else Slot(0)

    def trusted_ms(self) -> int:
        """Return log time without the forward jumps of its last CLOCK_HOLD_S, or 0 if that is unknown.

        A jump may be a pause, but also a wrong clock:
        1. The only node starts with a clock that is a year ahead.
        2. It stores a message.
        3. It restarts. Log time now confirms the wrong year.
        """
        steady_ms = steps_ms = 0
        for after, before in pairwise(reversed(self._times)):
            if after - before > CLOCK_STEP_MS:
                steps_ms += after - before
            else:
                steady_ms += after - before
            if steady_ms >= _HOLD_MS:
                return self._times[-1] - steps_ms
        begins = self._slots[:1] == [1]  # otherwise the marks do not reach back to the first value
        return self._times[-1] - steps_ms if begins else 0

    def _thin(self, now_ms: int) -> None:
        """Drop each mark whose neighbours are close enough without it."""
        times = self._times
        kept = [0]
        for i in range(1, len(times) - 1):
            if PART * (times[i + 1] - times[kept[-1]]) > now_ms - times[i + 1]:
                kept.append(i)
        kept.append(len(times) - 1)
        self._slots = [self._slots[i] for i in kept]
        self._times = [times[i] for i in kept]


UNKNOWN = Timeline()  # a timeline without marks
