"""The timing of applies: a limit on the work per event loop iteration, and batching on followers.

Chosen values are applied immediately until the iteration's budget is spent, and are queued after that. An expensive
command, such as a deletion or a checkpoint of thousands of partitions, therefore does not block other groups: each
iteration takes one value from each waiting group in turn. A leader proposes nothing in a group that has a backlog,
which bounds its queue. On followers, APPLY_WAITING_BYTES bounds it.

A follower also defers the values that nobody waits for, until it sends its next heartbeat, or receives one while it has
readers. Its votes and its own clients then do not wait for those values, and several applies share one flush. It defers
nothing in a group in which it has a command or a barrier, nor in the group of `__meta`, nor a change of the replica
set.

Invariant: the values of a group are applied in slot order, each exactly once.
"""

from collections import deque
from collections.abc import Container

from corgi.base.cluster.command import Buffer
from corgi.base.ids import GroupId, Slot
from corgi.base.limits import APPLY_DEFERRED_MAX, APPLY_WAITING_BYTES
from corgi.broker.paxos_groups.context import META_GROUP, NodeContext
from corgi.broker.replication.applier import Applier


class ApplyQueue:
    """The values of all groups that are chosen but not yet applied.

    Attributes:
        deferring: Set by the node while the values that become chosen may be deferred.
        deferred: The number of values deferred since the queue was last served.
        urgent: Whether the waiting values need a flush in this iteration.
        has_worked: Whether a value was applied since the budget was renewed.
    """

    def __init__(self, ctx: NodeContext, applier: Applier, being_read: Container[GroupId]) -> None:
        self._ctx = ctx
        self._applier = applier
        self._being_read = being_read
        self.waiting: dict[GroupId, deque[tuple[Slot, Buffer]]] = {}
        self.deferring = False
        self.deferred = 0
        self.urgent = False
        self.has_worked = True
        self._bytes = 0
        self._budget = float("inf")  # unlimited during the startup scan

    def chosen(self, group: GroupId, slot: Slot, value: Buffer) -> None:
        """Apply a group's next value now or soon. Values after an unreadable one are left to ``Replay``."""
        defer = self.deferring and self.deferred < APPLY_DEFERRED_MAX
        if defer:
            hosted = self._ctx.groups[group]
            is_awaited = hosted.proposals.pending_bytes or group in self._being_read
            defer = not (group == META_GROUP or is_awaited or hosted.replica.undecided)
        waiting = self.waiting.get(group)
        if waiting is None:
            if self._ctx.groups[group].machine.applied + 1 != slot:
                return
            if self._budget > 0 and not defer:
                self._apply(group, slot, value)
                return
            waiting = self.waiting[group] = deque()
        if defer:
            self.deferred += 1
        else:
            self.urgent = True
        waiting.append((slot, value))
        self._bytes += len(value)
        while self._bytes > APPLY_WAITING_BYTES:
            self._next()

    def flush(self) -> None:
        """Renew the budget and apply queued values, at the end of an iteration or of the startup scan."""
        self._budget = self._ctx.options.apply_per_turn
        self.has_worked = False
        if self.urgent:
            self.resume()

    def hurry(self) -> bool:
        """Make the next flush apply the deferred values. Return whether there are any."""
        self.urgent = bool(self.waiting)
        return self.urgent

    def resume(self) -> None:
        """Apply queued values with what is left of the budget."""
        while self.waiting and self._budget > 0:
            self._next()
        self.deferred = 0
        self.urgent = bool(self.waiting)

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
        self.has_worked = True
        self._applier.apply(group, slot, value)
        self._budget -= self._ctx.groups[group].machine.work
