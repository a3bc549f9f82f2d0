"""Limits on the bytes in flight to a link or a disk, sized by what it has been completing (ADR 65).

A window measures how long the bytes that are in flight at one moment take to complete. By Little's law, the limit is
then the rate of completion times the delay that is acceptable:

- A measurement that ends within ``delay_s`` may raise the limit, to at most GROWTH times what has completed.
- A measurement that takes longer lowers it, to at least half of what was in flight.

A limit that is not used stays as it is. So a fast link pays for its first measurements once, and not after each pause.
"""

from typing import NamedTuple

from corgi.base.ids import Slot
from corgi.base.support.tuples import new

GROWTH = 4


class Window:
    """``sent`` and ``completed`` are totals of bytes.

    Attributes:
        delay_s: How long bytes may be in flight.
        late_count: The number of consecutive measurements that have lowered the limit.
        was_too_large: Some measurement has lowered the limit.
    """

    __slots__ = (
        "_began_at", "_bytes_min", "_end", "_start", "completed", "delay_s", "late_count", "limit", "sent",
        "was_too_large",
    )  # fmt: skip

    def __init__(self, limit: int, bytes_min: int, delay_s: float) -> None:
        self.limit = limit
        self.delay_s = delay_s
        self.sent = 0
        self.completed = 0
        self.late_count = 0
        self.was_too_large = False
        self._bytes_min = bytes_min
        self._began_at = 0.0
        self._start = 0  # ``completed`` when the measurement began
        self._end = 0  # ``sent`` at that time

    @property
    def in_flight(self) -> int:
        return self.sent - self.completed

    @property
    def has_room(self) -> bool:
        """Whether another message may be sent, whatever its size."""
        return self.sent - self.completed < self.limit

    @property
    def bytes_per_s(self) -> float:
        """The rate that the limit stands for."""
        return self.limit / self.delay_s

    def begin(self, now: float) -> None:
        """Start a measurement of the bytes that are in flight."""
        self._began_at = now
        self._start = self.completed
        self._end = self.sent

    def measure(self, now: float) -> None:
        """Adjust the limit if the measurement is complete or overdue, and then start the next one."""
        elapsed_s = now - self._began_at
        is_complete = self.completed >= self._end
        if elapsed_s <= self.delay_s and not is_complete:
            return
        measured = self._end - self._start
        if elapsed_s <= self.delay_s or not is_complete or measured >= self.limit // 2:
            self.adjust(measured, self.completed - self._start, elapsed_s)
        self.begin(now)

    def adjust(self, in_flight: int, completed: int, elapsed_s: float) -> None:
        """Take a measurement: of the bytes that were ``in_flight`` at its start, so many have ``completed``."""
        fitting = int(completed * self.delay_s / max(elapsed_s, self.delay_s / GROWTH))
        if elapsed_s <= self.delay_s:
            self.limit = max(self.limit, fitting)
            self.late_count = 0
        elif in_flight >= self._bytes_min:  # the delay of little data says nothing about the rate
            self.limit = max(min(fitting, self.limit), min(in_flight, self.limit) // 2, self._bytes_min)
            self.late_count += 1
            self.was_too_large = True


class _Awaited(NamedTuple):
    """A value in flight. ``completed`` and ``in_flight`` are those of the window once the value was added."""

    size: int
    sent_at: float
    completed: int
    in_flight: int


class WindowShare:
    """The slots of one Paxos group that count in a window, which all groups share.

    Each vote is a measurement, from the time of its Accept. A disk completes many values at once, so a measurement that
    began between two votes would end at once too, and show a rate that the disk does not have.
    """

    __slots__ = ("slots", "window")

    def __init__(self, window: Window) -> None:
        self.window = window
        self.slots: dict[Slot, _Awaited] = {}

    def add(self, slot: Slot, size: int, now: float) -> None:
        window = self.window
        window.sent += size
        self.slots[slot] = new(_Awaited, (size, now, window.completed, window.sent - window.completed))

    def complete(self, slot: Slot, now: float) -> bool:
        """Count the vote for ``slot``, which was added. Return whether the window was full."""
        window = self.window
        was_full = window.sent - window.completed >= window.limit
        size, sent_at, completed, in_flight = self.slots.pop(slot)
        window.completed += size
        window.adjust(in_flight, window.completed - completed, now - sent_at)
        return was_full

    def withdraw(self, slot: Slot) -> None:
        """Remove a slot for which no vote is expected any more. It says nothing about the rate."""
        if slot in self.slots:
            self.window.sent -= self.slots.pop(slot).size

    def clear(self) -> None:
        for slot in list(self.slots):
            self.withdraw(slot)
