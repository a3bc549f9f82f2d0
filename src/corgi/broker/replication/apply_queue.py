"""Chosen values are applied as they come until a turn of the loop has done enough of that; then they wait in line.

However much a deletion of thousands of partitions costs, or a checkpoint in all of them, a turn takes a part, and
other groups are not held up: each turn goes on with one value after the other of the groups that wait. A leader
proposes nothing more in a group that waits, which bounds what waits there; elsewhere APPLY_WAITING_BYTES does.

Invariant: values of a group are applied in the order of their slots, each once.
"""

from __future__ import annotations

from collections import deque

from corgi.base.command import Buffer
from corgi.base.ids import GroupId, Slot
from corgi.base.limits import APPLY_WAITING_BYTES
from corgi.broker.context import NodeContext
from corgi.broker.replication.applier import Applier


class ApplyQueue:
    """What of all groups is chosen here and not applied yet."""

    def __init__(self, ctx: NodeContext, applier: Applier) -> None:
        self._ctx = ctx
        self._applier = applier
        self.waiting: dict[GroupId, deque[tuple[Slot, Buffer]]] = {}
        self._bytes = 0
        self._budget = float("inf")  # as long as the log is read

    def behind(self, group: GroupId) -> bool:
        return group in self.waiting

    def chosen(self, group: GroupId, slot: Slot, value: Buffer) -> None:
        """Apply the next value of a group, now or soon. What is behind a value that cannot be read is left to
        ``Replay``."""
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
        """The end of a turn, or of the scan: go on with what waits."""
        self._budget = self._ctx.options.apply_per_turn
        while self.waiting and self._budget > 0:
            self._next()

    def forget(self, group: GroupId) -> None:
        """Nothing of this group counts as chosen any more."""
        self._bytes -= sum(len(value) for _, value in self.waiting.pop(group, ()))

    def _next(self) -> None:
        """One value of the group whose turn it is."""
        group = next(iter(self.waiting))
        waiting = self.waiting.pop(group)
        slot, value = waiting.popleft()
        self._bytes -= len(value)
        if waiting:
            self.waiting[group] = waiting
        if self._ctx.groups[group].machine.applied + 1 == slot:  # else a snapshot has overtaken it
            self._apply(group, slot, value)

    def _apply(self, group: GroupId, slot: Slot, value: Buffer) -> None:
        self._applier.apply(group, slot, value)
        self._budget -= self._ctx.groups[group].machine.work
