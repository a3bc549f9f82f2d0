"""Values that record the elapsed time of an idle Paxos group.

A running replica measures the time since the last value itself. After all replicas have restarted, only the time in the
log is left, so the interval between ticks limits how much a restart adds to a duration, besides the outage.
"""

from __future__ import annotations

from collections.abc import Callable

from corgi.base import levels
from corgi.base.command import CommandKind
from corgi.base.ids import GroupId
from corgi.broker.groups.context import NodeContext
from corgi.state.machine import Machine

TICK_S = 5.0  # while a lease, a backoff, a deduplication window or a transaction is pending
SLOW_TICK_S = 600.0  # otherwise; for the expiry of producers and tombstones, which takes days
CHECK_S = 1.0


class Ticks:
    """``has_transactions`` returns whether a group stores an unfinished transaction or a prepared message."""

    def __init__(
        self, ctx: NodeContext, submit: Callable[..., None], has_transactions: Callable[[GroupId], bool]
    ) -> None:
        self._ctx = ctx
        self._submit = submit
        self._has_transactions = has_transactions
        self._check_at = 0.0
        self._tried_at: dict[GroupId, float] = {}
        self._quiet_at: dict[GroupId, int] = {}  # the slot at which no deadline was pending

    def advance(self, now: float) -> None:
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        for group in self._ctx.groups:
            idle_s = now - max(group.stopwatch.proposed_at / 1000, self._tried_at.get(group.id, 0.0))
            if idle_s < TICK_S or group.machine.level < levels.ELAPSED_TIME or not group.replica.leading:
                continue
            if idle_s >= SLOW_TICK_S or self._is_pending(group.machine):
                self._tried_at[group.id] = now
                self._submit(group.id, CommandKind.TICK, b"", lambda _outcome: None, timeout_s=TICK_S)

    def _is_pending(self, machine: Machine) -> bool:
        if self._quiet_at.get(machine.group) == machine.applied:
            return False
        now_ms = machine.elapsed_ms
        if machine.dedup_until_ms > now_ms or self._has_transactions(machine.group):
            return True
        if any(settled.tries.waits_after(now_ms) for _, settled in machine.settled.items()):
            return True
        self._quiet_at[machine.group] = machine.applied
        return False
