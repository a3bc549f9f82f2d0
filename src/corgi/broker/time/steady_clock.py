"""Confirmation of forward steps of the date, for actions that cannot be undone.

A majority of the clocks may jump together, as on a single machine:

1. All clocks show next year for 10 ms.
2. Every delayed message is due, and every stored message is older than its topic's retention.

A forward step of more than CLOCK_STEP_MS therefore counts only after it has lasted. Until then, time advances as
before. A backward step counts at once, and can be undone at once.
"""

from corgi.base.limits import CLOCK_STEP_MS


class SteadyClock:
    """A clock whose forward steps count only after they have lasted. Clocks are represented as in ``readings``."""

    __slots__ = ("_hold_ms", "_new_until_ms", "_since_ms", "_steady", "_step")

    def __init__(self, hold_s: float, steady: int | None = None) -> None:
        """``steady`` is the clock's previous reading. With None, its first reading is trusted."""
        self._hold_ms = int(hold_s * 1000)
        self._steady = steady
        self._new_until_ms: int | None = None
        self._step = 0  # the smallest step seen since ``_since_ms``
        self._since_ms: int | None = None

    def judge(self, clock: int, now_ms: int) -> int:
        """Return the reading to use, given the clock's current reading."""
        if self._new_until_ms is None:
            self._new_until_ms = now_ms + self._hold_ms
        steady = clock if self._steady is None else self._steady
        step = clock - steady
        if abs(step) <= CLOCK_STEP_MS or (step < 0 and now_ms < self._new_until_ms):
            self._steady, self._since_ms = clock, None  # the first reading had not been confirmed either
            return clock
        if self._since_ms is None or (step > 0) != (self._step > 0):
            self._step, self._since_ms = step, now_ms
        elif abs(step) < abs(self._step):
            self._step = step
        if now_ms - self._since_ms >= self._hold_ms:
            steady += self._step
            self._since_ms = None
        self._steady = steady
        return min(clock, steady)

    def confirm(self, clock: int) -> None:
        """Accept a forward step up to this reading, because another node has confirmed it."""
        if self._steady is not None and clock > self._steady + CLOCK_STEP_MS:
            self._steady, self._since_ms = clock, None
