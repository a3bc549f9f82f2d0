"""A limit on the apply work per event loop iteration.

Chosen values are applied immediately until the iteration's budget is spent, and are queued after that. An expensive
command, such as a deletion or a checkpoint of thousands of partitions, therefore does not block other groups: each
iteration takes one value from each waiting group in turn. A leader proposes nothing in a group that has a backlog,
which bounds its queue. On followers, APPLY_WAITING_BYTES bounds it.

Invariant: the values of a group are applied in slot order, each exactly once.
"""

from __future__ import annotations

from collections import deque

from corgi.base.command import Buffer
from corgi.base.ids import GroupId, Slot
from corgi.base.limits import APPLY_WAITING_BYTES
from corgi.broker.context import NodeContext
from corgi.broker.replication.applier import Applier


class ApplyQueue:
    """The values of all groups that are chosen but not yet applied."""

    def __init__(self, ctx: NodeContext, applier: Applier) -> None:
        self._ctx = ctx
        self._applier = applier
        self.waiting: dict[GroupId, deque[tuple[Slot, Buffer]]] = {}
        self._bytes = 0
        self._budget = float("inf")  # unlimited during the startup scan

    def behind(self, group: GroupId) -> bool:
        return group in self.waiting

    def chosen(self, group: GroupId, slot: Slot, value: Buffer) -> None:
        """Apply a group's next value now or soon. Values after an unreadable one are left to ``Replay``."""
        waiting = self.waiting.get(group)
        if waiting is None:
            if self._ctx.groups[group].machine.applied + 1 != slot:
                return
            if self._budget > 0:
                self._apply(group, slot, value)
                return
            waiting = self.waiting[group] = deque()
        waiting.append((slot, value))
        self._bytes += len(value)
        while self._bytes > APPLY_WAITING_BYTES:
            self._next()

    def flush(self) -> None:
        """Renew the budget and apply queued values, at the end of an iteration or of the startup scan."""
        self._budget = self._ctx.options.apply_per_turn
        while self.waiting and self._budget > 0:
            self._next()

    def forget(self, group: GroupId) -> None:
        """Drop the queued values of a group that is being reset."""
        self._bytes -= sum(len(value) for _, value in self.waiting.pop(group, ()))

    def _next(self) -> None:
        """Apply one value of the next group in round-robin order."""
        group = next(iter(self.waiting))
        waiting = self.waiting.pop(group)
        slot, value = waiting.popleft()
        self._bytes -= len(value)
        if waiting:
            self.waiting[group] = waiting
        if self._ctx.groups[group].machine.applied + 1 == slot:  # otherwise a snapshot has covered it
            self._apply(group, slot, value)

    def _apply(self, group: GroupId, slot: Slot, value: Buffer) -> None:
        self._applier.apply(group, slot, value)
        self._budget -= self._ctx.groups[group].machine.work
