"""The barriers that confirm a leader before it answers its workers' heartbeats.

Beyond a few per tick, heartbeats share one barrier, so that thousands of idle readers cause few messages between nodes.

Invariant: a heartbeat is answered only by a barrier in its workers' ballot. The barrier was submitted after the
heartbeat arrived, or else the answer states its age.
"""

from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from typing import NamedTuple

from corgi.base.ids import Ballot, GroupId
from corgi.broker.queues.led_partitions import BEGIN_S
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.steps import in_steps
from corgi.core.state.outcomes import Outcome

PROMPT_PER_TICK = 4  # heartbeats that get a barrier of their own

Done = Callable[[Outcome], None]


class Tenure(NamedTuple):
    """The leadership that a barrier confirms."""

    group: GroupId
    ballot: Ballot


class HeartbeatBarriers:
    """Call ``tick`` regularly while any partition is led."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._prompt = PROMPT_PER_TICK
        self._waiting: dict[Tenure, list[Done]] = {}
        self._passed_at: dict[GroupId, tuple[Ballot, float]] = {}  # when the newest barrier that passed was submitted

    def led_at(self, tenures: Iterable[Tenure], now: float) -> float:
        """Return the latest time at which this node is known to have had all these tenures."""
        for group, ballot in tenures:
            passed_in, at = self._passed_at.get(group, (None, -inf))
            now = min(now, at if passed_in == ballot else -inf)
        return now

    def confirm(self, tenure: Tenure, done: Done, *, urgent: bool) -> None:
        """Call ``done`` with the outcome of a barrier, which is submitted now or at the next tick."""
        if urgent or self._prompt > 0:
            self._prompt -= 1
            self._submit(tenure, done)
        else:
            self._waiting.setdefault(tenure, []).append(done)

    def tick(self) -> None:
        """Submit one barrier for the waiting heartbeats of each Paxos group."""
        waiting, self._waiting = self._waiting, {}
        self._prompt = 0 if waiting else PROMPT_PER_TICK
        for tenure, callbacks in waiting.items():
            self._submit(tenure, partial(self._passed, callbacks))

    def _passed(self, callbacks: list[Done], outcome: Outcome) -> None:
        self._host.steps.run(in_steps(callbacks, lambda done: done(outcome)))

    def _submit(self, tenure: Tenure, done: Done) -> None:
        submitted_at = self._host.clock.now()

        def passed(outcome: Outcome) -> None:
            if not outcome.error:
                self._passed_at[tenure.group] = tenure.ballot, submitted_at
            done(outcome)

        self._host.barrier(tenure.group, passed, timeout_s=BEGIN_S, fence=tenure.ballot)
