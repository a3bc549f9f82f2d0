"""What time it is for all that a node writes down, and for all that it deletes: never its own clock's word alone.

A story: (1) a leader's clock shows next year, for 10 ms. (2) One value is stamped by it, and log time does not go back.
(3) From now on every message is older than its topic keeps, each new one too. So

- a clock counts only within CLOCK_SKEW_MS_MAX of the median of those in sight, and else that does;
- a step of more than CLOCK_STEP_MS, which all of them may take at once, or the only one, counts when it has held for
  CLOCK_HOLD_S. Until then time goes on as it went. A step back counts at once, and can be taken back at once.

Nothing here knows what the time is used for.
"""

from __future__ import annotations

from corgi.base.ids import GroupId
from corgi.base.limits import CLOCK_HOLD_S, CLOCK_SKEW_MS_MAX, CLOCK_STEP_MS
from corgi.broker.context import NodeContext
from corgi.broker.election.failure_detector import FailureDetector

_HOLD_MS = int(CLOCK_HOLD_S * 1000)


class Timekeeper:
    """The time of one node, in ms since 1970.

    Wall clocks are compared by what they showed at the zero of this node's monotonic clock, which never steps.
    """

    def __init__(self, ctx: NodeContext, detector: FailureDetector) -> None:
        self._ctx = ctx
        self._detector = detector
        self._stamps = SteadyClock()
        self._deletions: SteadyClock | None = None
        self._followed = True

    def now_ms(self) -> int:
        """What to stamp values and records with."""
        now_ms = self._monotonic_ms()
        return now_ms + self._stamps.judge(self._bounded(now_ms), now_ms)

    def settled_ms(self) -> int:
        """By what to judge whether a message is old enough to be deleted.

        When the only node starts with a wrong clock, nothing but the log can tell. What the clock says is then believed
        for messages that come, and for deleting those that are there only when it has held.
        """
        now_ms = self._monotonic_ms()
        if self._deletions is None:
            groups = [group.machine for group in self._ctx.groups]
            if not any(machine.log_time_ms for machine in groups):
                return self.now_ms()  # there is nothing yet that could be old
            self._deletions = SteadyClock(max(machine.timeline.held_ms() for machine in groups) - now_ms)
        settled_ms = now_ms + self._deletions.judge(self._bounded(now_ms), now_ms)
        if self._deletions.waited_from_ms:
            self._catch_up(self._deletions.waited_from_ms, settled_ms)
            self._deletions.waited_from_ms = 0
        return settled_ms

    def latest_ms(self) -> int:
        """What time it may be already, if a step ahead that has yet to hold is right."""
        return max(self.now_ms(), self._monotonic_ms() + self._bounded(self._monotonic_ms()))

    def check(self) -> None:
        """Time has passed: see whether a step holds, and tell when this node's clock is no longer followed."""
        ahead_ms = self._ctx.clock.wall_ms() - self.now_ms()
        self.settled_ms()
        followed = abs(ahead_ms) <= CLOCK_SKEW_MS_MAX
        if followed != self._followed:
            self._followed = followed
            where = f"it is {abs(ahead_ms) / 1000:.0f} s {'ahead' if ahead_ms > 0 else 'behind'}"
            self._ctx.note("clock-right" if followed else "clock-wrong", GroupId(0), "" if followed else where)

    def _catch_up(self, from_ms: int, to_ms: int) -> None:
        """A step ahead counts from now on. What was decided while it had yet to hold was dated as if there had been
        none, and is not as old as that makes it: as when a closed laptop is opened, and ten minutes are over."""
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
    """A clock whose steps ahead count once they have held. Clocks are told as in ``Timekeeper``.

    ``waited_from_ms``: what time it was when the last step ahead that came to count was first seen, until somebody has
    seen to it.
    """

    __slots__ = ("_held", "_new_until_ms", "_since_ms", "_step", "waited_from_ms")

    def __init__(self, held: int | None = None) -> None:
        """``held``: what it showed before; None: what it shows first is right."""
        self._held = held
        self._new_until_ms: int | None = None
        self.waited_from_ms = 0
        self._step = 0  # the smallest that was seen since ``_since_ms``
        self._since_ms: int | None = None

    def judge(self, clock: int, now_ms: int) -> int:
        """What counts of a clock that shows this now."""
        if self._new_until_ms is None:
            self._new_until_ms = now_ms + _HOLD_MS
        held = clock if self._held is None else self._held
        step = clock - held
        if abs(step) <= CLOCK_STEP_MS or (step < 0 and now_ms < self._new_until_ms):
            self._held, self._since_ms = clock, None  # what it showed first had not held either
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
