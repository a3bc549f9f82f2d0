"""A leader's part in a cut: it proposes a barrier, pauses the group's writes, and proposes a second barrier.

The barriers bypass the command queues, so that the pause does not depend on their length. The group's state is
captured between them. Safety does not depend on the pause: if anything is chosen between the two barriers, the second
one does not seal the cut (``state.backups``).

Invariant: a group's writes are paused for at most the time that the coordinator asked for, even if it dies.
"""

from collections.abc import Callable

from corgi.base.cluster.command import CommandKind, encode_command, encode_value
from corgi.base.ids import GroupId, NodeId, Slot
from corgi.base.limits import SLOTS_MAX
from corgi.broker.backup.exports import Exports
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.core.paxos.leader import Tenure
from corgi.core.paxos.node_messages import CutReply, CutRequest, CutStep
from corgi.core.state.backups import encode_barrier
from corgi.wire.backup_messages import PAUSE_MS_MAX

REST_S = 0.02  # between two pauses of a group, so that the writes that waited for the first one go out
FORGET_S = 5.0  # after the end of the pause, if the coordinator has not finished the cut


class _Pending:
    """A cut in one group. ``step`` is the latest one proposed, and ``slot`` is that of the first barrier."""

    __slots__ = ("answered", "coordinator", "cut", "paused_s", "since", "slot", "step", "tenure", "until")

    def __init__(self, coordinator: NodeId, cut: int, tenure: Tenure, slot: Slot, since: float, until: float) -> None:
        self.coordinator = coordinator
        self.cut = cut
        self.tenure = tenure
        self.slot = slot
        self.since = since
        self.until = until
        self.step = CutStep.BEGIN
        self.answered = False
        self.paused_s = 0.0


class CutBarriers:
    """Proposes the barriers in the groups that this node leads. ``pause_max_s`` is the longest pause so far."""

    def __init__(self, ctx: NodeContext, exports: Exports, reply: Callable[[NodeId, CutReply], None]) -> None:
        self._ctx = ctx
        self._exports = exports
        self._reply = reply
        self.pending: dict[GroupId, _Pending] = {}
        self.pause_max_s = 0.0
        self._rest_until: dict[GroupId, float] = {}

    def on_request(self, sender: NodeId, message: CutRequest) -> None:
        """Take one step of a cut in the listed groups."""
        if message.step == CutStep.ABORT:
            for number in [number for number, pending in self.pending.items() if pending.cut == message.cut]:
                self._forget(self._ctx.groups[number])
            self._exports.release(message.cut)
            return
        step = self._begin if message.step == CutStep.BEGIN else self._end
        for number in message.groups:
            if not (0 <= number < len(self._ctx.groups) and step(sender, message, self._ctx.groups[number])):
                self._reply(sender, CutReply(message.cut, message.step, number))

    def _begin(self, sender: NodeId, message: CutRequest, group: Group) -> bool:
        """Propose the first barrier and pause the group. Return False if that is not possible now."""
        pending, tenure, now = self.pending.get(group.id), group.replica.tenure, self._ctx.clock.now()
        if (pending is not None and pending.cut == message.cut) or message.cut in group.machine.backups.cuts:
            return True  # a duplicate
        if tenure is None or not (group.replica.leading and tenure.proposes) or len(tenure.flights) > SLOTS_MAX - 2:
            return False
        if group.is_gated or now < self._rest_until.get(group.id, now):
            return False
        if pending is not None:
            self._forget(group)
        slot = self._propose(group, message.cut, second=False)
        group.paused_until = now + min(message.pause_ms, PAUSE_MS_MAX) / 1000
        self._rest_until[group.id] = group.paused_until + REST_S
        self.pending[group.id] = _Pending(sender, message.cut, tenure, slot, now, group.paused_until)
        return True

    def _end(self, _sender: NodeId, message: CutRequest, group: Group) -> bool:
        """Propose the second barrier, resume writes, and capture the state between the two barriers."""
        pending = self.pending.get(group.id)
        if pending is None or pending.cut != message.cut:
            return group.machine.backups.sealed == message.cut  # a duplicate
        if pending.step == CutStep.END:
            return True
        if not self._is_undisturbed(group, pending):
            self._forget(group)
            return False
        self._propose(group, message.cut, second=True)
        self._exports.add(message.cut, group)
        self._resume(group, pending)
        pending.step, pending.answered = CutStep.END, False
        return True

    @staticmethod
    def _is_undisturbed(group: Group, pending: _Pending) -> bool:
        """Return whether the first barrier is applied, and this leader has proposed nothing after it."""
        tenure = pending.tenure
        leads = group.replica.tenure is tenure and tenure.proposes
        return leads and group.machine.applied == pending.slot and tenure.next_slot == pending.slot + 1

    def _propose(self, group: Group, cut: int, *, second: bool) -> Slot:
        counter, resolved = group.proposals.internal_id(), group.proposals.resolved_mark()
        command = encode_command(
            CommandKind.CUT, self._ctx.origin, counter, resolved, encode_barrier(cut, second=second)
        )
        return group.replica.proposer.propose(encode_value(self._ctx.log_ms(), [command]))

    def report(self) -> None:
        """Report the barriers that were applied or lost."""
        for number, pending in list(self.pending.items()):
            group = self._ctx.groups[number]
            state, ending = group.machine.backups, pending.step == CutStep.END
            if not pending.answered and group.machine.applied >= pending.slot + ending:
                chosen = state.sealed == pending.cut if ending else state.began(pending.cut, pending.slot)
                self._answer(group, pending, chosen=chosen)
            elif group.replica.tenure is not pending.tenure:
                self._answer(group, pending, chosen=False)

    def expire(self, now: float) -> None:
        """Give up the cuts that have stalled."""
        for number, pending in list(self.pending.items()):
            if now > pending.until + FORGET_S:
                self._answer(self._ctx.groups[number], pending, chosen=False)

    def _answer(self, group: Group, pending: _Pending, *, chosen: bool) -> None:
        pending.answered = True
        if not chosen or pending.step == CutStep.END:
            self._forget(group)
        slot = pending.slot if chosen else Slot(0)
        added = len(group.machine.nodes.view.further)
        reply = CutReply(pending.cut, pending.step, group.id, slot, round(pending.paused_s * 1e6), added)
        self._reply(pending.coordinator, reply)

    def _forget(self, group: Group) -> None:
        self._resume(group, self.pending.pop(group.id))

    def _resume(self, group: Group, pending: _Pending) -> None:
        if group.paused_until:
            group.paused_until = 0.0
            pending.paused_s = min(self._ctx.clock.now(), pending.until) - pending.since
            self._rest_until[group.id] = pending.since + pending.paused_s + REST_S
            self.pause_max_s = max(self.pause_max_s, pending.paused_s)
            self._ctx.flush_again = True
