"""Earliness and lateness by the simulator's true time, given what the clocks and nodes of the run really did.

Nothing here reads a node's idea of the time. ``sim.observer`` records the facts, and each judgement uses only those of
its own interval:

- A **date** may be off by as much as a majority of agreeing clocks is. Beyond AGREE_S, that is counted as an exemption.
- A **duration** ignores all wall clocks, once the cluster has elapsed time.
- Only **working time** counts towards lateness: a majority runs, and no other fault is in effect.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from math import inf
from typing import NamedTuple

from corgi.lab.history.tally import Tally
from corgi.lab.sim.world import World

AGREE_S = 5.0  # clocks this close to each other agree
STEP_S = 60.0  # a larger forward step of the date must be confirmed,
HOLD_S = 600.0  # which takes this long
SLACK_S = 0.05  # for rounding, and for the latency of the clock readings that nodes exchange
DRIFT = 0.001  # the most that a simulated clock gains or loses, per second
LATE_S = 3.0  # of working time after a deadline
FAILOVER_S = 1.0  # at the start of each period of working time; it does not count
RESTART_S = 5.0  # of elapsed time that a node may forget when it restarts

WRONG_CLOCKS = "majority of clocks wrong"
OUTAGE = "outage"


class Kind(Enum):
    """What a deadline is made of."""

    DATE = auto()  # a client named it
    DELAY = auto()  # a node added a duration to its date
    DURATION = auto()


class Deadline(NamedTuple):
    """A deadline that was set at ``set_at``. Both are true times (s)."""

    kind: Kind
    set_at: float
    due: float

    def by(self, confirmed_at: float) -> Deadline:
        """Return the latest that this deadline can be, if the request for it was confirmed at that time."""
        if self.kind is Kind.DATE:
            return self._replace(due=max(self.due, confirmed_at))
        due = self.due + confirmed_at - self.set_at
        return Deadline(self.kind, confirmed_at if self.kind is Kind.DURATION else self.set_at, due)


class Error(NamedTuple):
    """How far the cluster's date may be behind and ahead of true time (s). Neither is negative."""

    behind: float
    ahead: float


@dataclass(slots=True)
class Span:
    """A period of true time. ``ended`` is infinite while it lasts."""

    began: float
    ended: float = inf

    def overlaps(self, first: float, last: float) -> bool:
        return self.began <= last and first <= self.ended


class Periods:
    """The periods in which a condition held."""

    def __init__(self) -> None:
        self.spans: list[Span] = []

    @property
    def since(self) -> float:
        """When the current period began, or infinity."""
        return self.spans[-1].began if self.spans and self.spans[-1].ended == inf else inf

    def note(self, now: float, *, holds: bool) -> None:
        if holds and self.since == inf:
            self.spans.append(Span(now))
        elif not holds and self.since < inf:
            self.spans[-1].ended = now

    def overlaps(self, first: float, last: float) -> bool:
        return any(span.overlaps(first, last) for span in self.spans)

    def seconds(self, first: float, last: float, warm_up_s: float = 0.0) -> float:
        """Return how long the condition held between two times, without the start of each period."""
        return sum(max(0.0, min(span.ended, last) - max(span.began + warm_up_s, first)) for span in self.spans)


def agreed_error(errors: Sequence[float]) -> Error | None:
    """Return the range of the clocks that belong to an agreeing majority, or None if there is no such majority."""
    ordered, majority = sorted(errors), len(errors) // 2 + 1
    ends = zip(ordered, ordered[majority - 1 :], strict=False)
    agreeing = [(low, high) for low, high in ends if high - low <= AGREE_S + SLACK_S]
    return Error(max(0.0, -agreeing[0][0]), max(0.0, agreeing[-1][1])) if agreeing else None


class TrueTime:
    """The facts of one run, and the judgements that follow from them. Each judgement counts one case in the tally.

    Attributes:
        errors: The errors of agreeing majorities, each for as long as some node may still have followed it.
        working: When a majority ran without any other fault.
        dated: The part of that time in which those nodes had a date.
        full_disks: When some disk was full.
        starts: When a node was started.
    """

    def __init__(self, world: World, tally: Tally) -> None:
        self.errors: list[tuple[Span, Error]] = []
        self.working = Periods()
        self.dated = Periods()
        self.full_disks = Periods()
        self.starts: list[float] = []
        self._world = world
        self._tally = tally

    @property
    def now(self) -> float:
        return self._world.now

    def error(self, first: float, last: float) -> Error:
        """Return the largest error of the date between two times. It is unbounded if no observer runs."""
        found = [error for span, error in self.errors if span.overlaps(first, last)]
        return Error(*map(max, zip(*found, strict=True))) if found else Error(inf, inf)

    def holds_dates(self, first: float, last: float) -> bool:
        """Return whether nodes may have been waiting to confirm a large step of most clocks between two times."""
        return max(self.error(first - HOLD_S, last)) > STEP_S - AGREE_S

    def disk_was_full(self, at: float) -> bool:
        """Return whether a node may have believed at this time that a disk is full."""
        return self.full_disks.overlaps(at - LATE_S, at)

    def early_by(self, deadline: Deadline, at: float) -> tuple[float, str]:
        """Return how much earlier than its deadline something may happen (s), and the exemption that this needs."""
        drift_s = SLACK_S + 2 * DRIFT * max(0.0, deadline.due - deadline.set_at)
        if deadline.kind is Kind.DURATION:
            return drift_s, ""
        error = self.error(min(deadline.set_at, at), at)
        allowed_s = drift_s + error.ahead + (0.0 if deadline.kind is Kind.DATE else error.behind)
        return allowed_s, WRONG_CLOCKS if max(error) > AGREE_S else ""

    def too_early(self, check: str, deadline: Deadline, at: float) -> bool:
        """Return whether something that happened ``at`` this time violates its deadline."""
        early_s, (allowed_s, exemption) = deadline.due - at, self.early_by(deadline, at)
        if early_s > allowed_s:
            return self._tally.fails(check, broken=True)
        return self._tally.fails(check, exemption and early_s > SLACK_S, exemption)

    def outlives(self, check: str, deadline: Deadline, at: float) -> bool:
        """Return whether something that is still valid ``at`` this time should have expired. No outage excuses that."""
        error = self.error(deadline.set_at, at)
        allowed_s = SLACK_S + error.behind + (0.0 if deadline.kind is Kind.DATE else error.ahead)
        if self.holds_dates(deadline.set_at, at) or (max(error) > AGREE_S and at <= deadline.due + allowed_s):
            return self._tally.fails(check, at > deadline.due + SLACK_S, WRONG_CLOCKS)
        return self._tally.fails(check, at > deadline.due + allowed_s)

    def waited(self, first: float, last: float) -> bool:
        """Return whether a request that took from ``first`` to ``last`` waited while the cluster could work."""
        return self.working.seconds(first, last, FAILOVER_S) > LATE_S

    def too_late(self, check: str, deadline: Deadline, at: float) -> bool:
        """Return whether something that had not happened before this time was overdue."""
        if at <= deadline.due + LATE_S:
            return self._tally.fails(check, broken=False)
        if deadline.kind is Kind.DURATION:
            restarts = sum(deadline.set_at <= start <= at for start in self.starts)
            worked_s = self.working.seconds(deadline.set_at, at, FAILOVER_S) - restarts * RESTART_S
            overdue = worked_s > deadline.due - deadline.set_at + LATE_S
            return self._tally.fails(check, broken=True, exemption="" if overdue else OUTAGE)
        return self._date_too_late(check, deadline, at)

    def _date_too_late(self, check: str, deadline: Deadline, at: float) -> bool:
        if self.holds_dates(deadline.set_at, at):
            return self._tally.fails(check, broken=True, exemption=WRONG_CLOCKS)
        error = self.error(deadline.set_at, at)
        due = deadline.due + error.behind + (0.0 if deadline.kind is Kind.DATE else error.ahead)
        if self.dated.seconds(due, at, FAILOVER_S) > LATE_S:
            return self._tally.fails(check, broken=True)
        exemption = WRONG_CLOCKS if max(error) > AGREE_S else OUTAGE
        return self._tally.fails(check, at > due + LATE_S or exemption == WRONG_CLOCKS, exemption)
