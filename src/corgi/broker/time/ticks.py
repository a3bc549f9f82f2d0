"""Values that record the elapsed time of an idle Paxos group.

A running replica measures the time since the last value itself. After all replicas have restarted, only the time in the
log is left, so the interval between ticks limits how much a restart adds to a duration, besides the outage.

A tick also frees expired deduplication IDs when no publishes do that.
"""

from collections.abc import Callable
from functools import partial

from corgi.base.cluster.command import CommandKind
from corgi.base.ids import GroupId
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.core.state.delays.dedup import SWEEP
from corgi.core.state.machine import Machine
from corgi.core.state.queues.unique_names import has_ended

TICK_S = 5.0  # while a lease, a backoff, a deduplication window or a transaction is pending
SLOW_TICK_S = 600.0  # otherwise; for the expiry of producers and tombstones, which takes days
CHECK_S = 1.0
SLOW_CHECK_S = 30.0  # the slow ticks of this period are sent together, early, and share a round


class Ticks:
    """``has_transactions`` returns whether a group stores an unfinished transaction or a prepared message."""

    def __init__(
        self,
        ctx: NodeContext,
        submit: Callable[..., None],
        has_transactions: Callable[[GroupId], bool],
        elapsed_ms: Callable[[GroupId], int],
    ) -> None:
        self._ctx = ctx
        self._submit = submit
        self._has_transactions = has_transactions
        self._elapsed_ms = elapsed_ms
        self._sweeping: list[GroupId] = []
        self._watch = ctx.changes.watch()
        self._check_at = 0.0
        self._slow_check_at = 0.0
        self._tried_at: dict[GroupId, float] = {}

    def advance(self, now: float) -> None:
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        if now >= self._slow_check_at:
            self._slow_check_at = now + SLOW_CHECK_S
            self._sweeping = [group.id for group in self._ctx.groups]
            for group in self._ctx.groups:
                if self._idle_s(group, now) >= SLOW_TICK_S - SLOW_CHECK_S and group.replica.leading:
                    self._tick(group, now)
        self._sweeping = [number for number in self._sweeping if self._needs_sweep(self._ctx.groups[number])]
        for number in self._sweeping:
            self._tick(self._ctx.groups[number], now, SWEEP)
        for group in self._watch.select(lambda group: self._may_need_tick(group, now)):
            if self._idle_s(group, now) >= TICK_S:
                self._tick(group, now)

    def _idle_s(self, group: Group, now: float) -> float:
        return now - max(group.stopwatch.proposed_at / 1000, self._tried_at.get(group.id, 0.0))

    def _may_need_tick(self, group: Group, now: float) -> bool:
        """Return False once the group needs only slow ticks. A busy group is not searched for deadlines."""
        return group.replica.leading and (self._idle_s(group, now) < TICK_S or self._is_pending(group.machine))

    def _needs_sweep(self, group: Group) -> bool:
        if not group.replica.leading or group.is_gated:
            return False
        machine = group.machine
        return machine.dedup_ids.needs_sweep(self._elapsed_ms(group.id), partial(has_ended, machine))

    def _tick(self, group: Group, now: float, body: bytes = b"") -> None:
        self._tried_at[group.id] = now
        self._submit(group.id, CommandKind.TICK, body, lambda _outcome: None, timeout_s=TICK_S)

    def _is_pending(self, machine: Machine) -> bool:
        now_ms = machine.elapsed_ms
        if machine.dedup_until_ms > now_ms or self._has_transactions(machine.group):
            return True
        return any(settled.tries.waits_after(now_ms) for _, settled in machine.settled.items())
