"""Application of chosen values to a group's state machine, and delivery of the outcomes to their waiters."""

from collections.abc import Callable

import msgspec

from corgi.base import levels
from corgi.base.cluster.command import Buffer, CommandKind, iter_commands, writer_of
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, Slot
from corgi.broker.paxos_groups.context import META_GROUP, NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.stopwatch import Stopwatch
from corgi.broker.paxos_groups.values import Values
from corgi.broker.replication.submitter import Submitter
from corgi.broker.storage.restart_work import RestartWork


class Applier:
    """Applies one value at a time. ``ApplyQueue`` and ``Replay`` decide when."""

    def __init__(
        self,
        ctx: NodeContext,
        submitter: Submitter,
        values: Values,
        work: RestartWork,
        leader_changed: Callable[[Group], None],
        meta_applied: Callable[[], None],
    ) -> None:
        self._ctx = ctx
        self._submitter = submitter
        self._values = values
        self._work = work
        self._leader_changed = leader_changed
        self._meta_applied = meta_applied
        self.on_replaced: Callable[[GroupId], None] = lambda _: None  # called when a group's state is replaced
        self.on_failed: Callable[[Group, Slot, Exception], None]  # stops the group; set by ``StoppedGroups``
        self.scanning = True  # the log is being read at startup: nobody waits for outcomes
        self.changed: set[int] = set()  # groups whose state changed in this iteration

    def apply(self, group: GroupId, slot: Slot, value: Buffer) -> None:  # noqa: C901 - the hot path avoids calls
        """Apply the group's next value, and resolve this node's commands in it.

        An exception stops the group. In the group of `__meta`, on which all others depend, it stops the node.
        """
        found = self._ctx.groups[group]
        if found.stopped_at:
            return
        machine = found.machine
        epoch = machine.epoch
        try:
            outcomes = machine.apply(slot, value)
        except Exception as error:
            if group == META_GROUP:
                raise
            self.on_failed(found, slot, error)
            return
        tenure = found.replica.proposer.tenure  # a deposed leader may learn its successor's values before it knows
        leading = tenure is not None and found.replica.leading and machine.timed_writer == writer_of(tenure.ballot)
        if leading:
            found.written_bytes += len(value)
        found.stopwatch.applied(value, int(self._ctx.clock.now() * 1000), leading=leading)
        self._values.applied(group, slot, value, machine.stored, machine.take_dropped() if machine.dropped else ())
        self._work.applied(group, len(outcomes))
        if machine.was_change:
            found.update_replica_set()
            self._ctx.spread = True
        if machine.level > levels.NEWEST:
            what = f"Paxos group {group} is at feature level {machine.level}; this release supports {levels.NEWEST}"
            raise CorgiError("unsupported-version", what, hint="restart this node with the newer release")
        if self.scanning:
            return
        if group == META_GROUP:
            self._meta_applied()
        own = machine.windows.get(self._ctx.options.node)
        if own is not None and own.origin > self._ctx.origin:
            self._submitter.renew_origin(own.origin)
        self.changed.add(group)
        origin = self._ctx.origin
        resolve = found.proposals.resolve
        if self._ctx.spread and found.remote:
            found.remote.applied(outcomes)
        for outcome in outcomes:
            if outcome.origin == origin:
                resolve(outcome)
            elif found.forwarded.accepted:
                found.forwarded.applied(outcome.origin, outcome.counter)
        if machine.epoch != epoch:
            self._epoch_applied(found, value)

    def meta_changed(self) -> None:
        """Record that a peer has reported a change to topics or nodes."""
        self.changed.add(META_GROUP)

    def state_replaced(self, group: Group) -> None:
        """Record that the group's state was replaced, by a peer's snapshot or by an empty state."""
        group.stopwatch = Stopwatch(int(self._ctx.clock.now() * 1000))
        self.on_replaced(group.id)
        self.changed.add(group.id)
        self._ctx.flush_again = True
        self._ctx.later(lambda: self._leader_changed(group))

    def _epoch_applied(self, group: Group, value: Buffer) -> None:
        for command in iter_commands(value):
            if command.kind == CommandKind.EPOCH:
                if group.replica.tenure is None:
                    group.remote.forget()
                    group.stopwatch.deposed()
                _, ballot = msgspec.msgpack.decode(command.body, type=tuple[int, int])
                group.proposals.new_leader(Ballot(ballot))
        self._ctx.later(lambda: self._leader_changed(group))
