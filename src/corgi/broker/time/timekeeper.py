"""The time that a node uses for timestamps and deletions. It never relies on the local clock alone.

The danger:

1. A leader's clock shows next year for 10 ms.
2. One value is stamped with it, and log time does not go backwards.
3. From then on every message, including each new one, is older than its topic's retention.

The rules:

- The local clock is used only within CLOCK_SKEW_MS_MAX of the median of the known clocks. Otherwise the median is used.
- A forward step of more than CLOCK_STEP_MS, which all clocks or the only clock may take, counts only after it has
  lasted for CLOCK_HOLD_S. Until then time advances as before. A backward step counts at once and can be undone at once.
"""

from __future__ import annotations

from corgi.base.ids import GroupId
from corgi.base.limits import CLOCK_HOLD_S, CLOCK_SKEW_MS_MAX, CLOCK_STEP_MS
from corgi.broker.groups.context import NodeContext
from corgi.broker.peers.failure_detector import FailureDetector

_HOLD_MS = int(CLOCK_HOLD_S * 1000)


class Timekeeper:
    """The time of one node, in milliseconds since 1970.

    Wall clocks are represented by their value at the zero of this node's monotonic clock, which never steps.
    """

    def __init__(self, ctx: NodeContext, detector: FailureDetector) -> None:
        self._ctx = ctx
        self._detector = detector
        self._stamps = SteadyClock()
        self._deletions: SteadyClock | None = None
        self._followed = True

    def now_ms(self) -> int:
        """Return the time for stamping values and records."""
        now_ms = self._monotonic_ms()
        return now_ms + self._stamps.judge(self._bounded(now_ms), now_ms)

    def settled_ms(self) -> int:
        """Return the time for deciding whether a message is old enough to delete.

        If a single node starts with a wrong clock, only the log can reveal that. The clock is then used at once for new
        messages, but for deleting stored ones only after it has lasted for CLOCK_HOLD_S.
        """
        now_ms = self._monotonic_ms()
        if self._deletions is None:
            groups = [group.machine for group in self._ctx.groups]
            if not any(machine.log_time_ms for machine in groups):
                return self.now_ms()  # nothing is stored yet that could expire
            self._deletions = SteadyClock(max(machine.timeline.held_ms() for machine in groups) - now_ms)
        settled_ms = now_ms + self._deletions.judge(self._bounded(now_ms), now_ms)
        if self._deletions.waited_from_ms:
            self._catch_up(self._deletions.waited_from_ms, settled_ms)
            self._deletions.waited_from_ms = 0
        return settled_ms

    def latest_ms(self) -> int:
        """Return the latest possible time, assuming that an unconfirmed forward step is correct."""
        return max(self.now_ms(), self._monotonic_ms() + self._bounded(self._monotonic_ms()))

    def check(self) -> None:
        """Check whether a step has lasted long enough, and log when the local clock starts or stops being used."""
        ahead_ms = self._ctx.clock.wall_ms() - self.now_ms()
        self.settled_ms()
        followed = abs(ahead_ms) <= CLOCK_SKEW_MS_MAX
        if followed != self._followed:
            self._followed = followed
            where = f"it is {abs(ahead_ms) / 1000:.0f} s {'ahead' if ahead_ms > 0 else 'behind'}"
            self._ctx.note("clock-right" if followed else "clock-wrong", GroupId(0), "" if followed else where)

    def _catch_up(self, from_ms: int, to_ms: int) -> None:
        """Correct the timelines after a forward step is confirmed.

        Values chosen during the waiting period were dated without the step, so they would seem older than they are.
        This happens ten minutes after a suspended laptop wakes up, for example.
        """
        for group in self._ctx.groups:
            machine = group.machine
            if machine.log_time_ms >= from_ms:
                machine.timeline.correct(from_ms, machine.applied, to_ms)

    def _bounded(self, now_ms: int) -> int:
        own = self._ctx.clock.wall_ms() - now_ms
        median = self._detector.median_clock_ms(own)
        return own if abs(own - median) <= CLOCK_SKEW_MS_MAX else median

    def _monotonic_ms(self) -> int:
        return int(self._ctx.clock.now() * 1000)


class SteadyClock:
    """A clock whose forward steps count only after they have lasted. Clocks are represented as in ``Timekeeper``.

    ``waited_from_ms`` is the time at which the last confirmed forward step was first seen. The user resets it.
    """

    __slots__ = ("_held", "_new_until_ms", "_since_ms", "_step", "waited_from_ms")

    def __init__(self, held: int | None = None) -> None:
        """``held`` is the clock's previous reading. With None, its first reading is trusted."""
        self._held = held
        self._new_until_ms: int | None = None
        self.waited_from_ms = 0
        self._step = 0  # the smallest step seen since ``_since_ms``
        self._since_ms: int | None = None

    def judge(self, clock: int, now_ms: int) -> int:
        """Return the reading to use, given the clock's current reading."""
        if self._new_until_ms is None:
            self._new_until_ms = now_ms + _HOLD_MS
        held = clock if self._held is None else self._held
        step = clock - held
        if abs(step) <= CLOCK_STEP_MS or (step < 0 and now_ms < self._new_until_ms):
            self._held, self._since_ms = clock, None  # the first reading had not been confirmed either
            return clock
        if self._since_ms is None or (step > 0) != (self._step > 0):
            self._step, self._since_ms = step, now_ms
        elif abs(step) < abs(self._step):
            self._step = step
        if now_ms - self._since_ms >= _HOLD_MS:
            if self._step > 0:
                self.waited_from_ms = held + self._since_ms
            held += self._step
            self._since_ms = None
        self._held = held
        return min(clock, held)
