"""Admission of this node's own commands to the queues of their Paxos groups.

This is the start of the write path, which is the same on leaders and followers:

1. ``submit`` refuses a command that cannot succeed, or queues it with an origin and a counter (``groups.proposals``).
2. At the end of the iteration, ``outgoing`` proposes the queue as one value, or forwards it to the leader.
3. Once the value is chosen, ``applier`` applies it on every replica. The submitting node finds its own origin in the
   outcomes, and calls the submitter back.

A command stays queued until it has an outcome, and is sent again to each new leader. The state machine recognises the
repeats by their counters. So a change of leader delays a command, but neither fails nor doubles it, unless it is
fenced to its leader.
"""

from collections.abc import Callable
from functools import partial

from corgi.base import errors, levels
from corgi.base.cluster.command import Body, CommandKind, encode_append
from corgi.base.errors import TIMEOUT
from corgi.base.ids import Ballot, GroupId, Origin, TopicId, make_origin, next_boot, origin_boot
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.proposals import NO_FENCE, Proposals
from corgi.broker.replication.fencing import seal
from corgi.broker.replication.gate import Gate
from corgi.broker.service.fence import Fence, Unfenced
from corgi.broker.service.host import AppendReceiver
from corgi.broker.storage.disk_space import DiskSpace
from corgi.core.state.outcomes import Outcome


class Submitter:
    """Queues commands, or refuses them when a disk or a queue is full."""

    def __init__(self, ctx: NodeContext, disk_space: DiskSpace) -> None:
        self._ctx = ctx
        self._disk_space = disk_space
        self.gate = Gate(ctx)
        self.shared: list[Proposals] = []  # groups with a shared command that is open in this iteration

    def submit(
        self,
        group: GroupId,
        kind: CommandKind,
        body: Body,
        done: Callable[[Outcome], None],
        *,
        timeout_s: float,
        leader_ack: Callable[[], None] | None = None,
        frees_space: bool = False,
        fence: Fence = None,
        wait_s: float = 0.0,
    ) -> None:
        """Queue a command to be chosen and applied. ``done`` is called exactly once, and never before this returns.

        The outcome's error is 0, the error from applying the command, TIMEOUT (outcome unknown), NO_QUORUM, OVERLOADED
        or DISK_FULL. ``leader_ack`` is called if this node leads, once the command is on its own disk. For ``wait_s``,
        it may wait to share a later command's round. The callbacks run in the caller's scope.

        Full disks refuse new messages, and accept other commands while their part of the reserve lasts. One that
        ``frees_space`` may also use the last part, which is kept for deletions and elections.

        The command is fenced unless ``fence`` gives a reason not to (``service.fence``). It then fails with NOT_LEADER
        if this node does not lead in that ballot, or is replaced before it learns the outcome.
        """
        found = self._ctx.groups[group]
        proposals = found.proposals
        self._ctx.flush_again = True
        if (found.machine.level < levels.SERVED or self.gate.waiting) and self.gate.holds(found, kind):
            again = partial(self.submit, group, kind, body, done, leader_ack=leader_ack, frees_space=frees_space)
            self.gate.hold(found, again, done, timeout_s, fence)
            return
        error, ballot, flags = errors.OK, NO_FENCE, 0
        disk_space = self._disk_space
        fits = group not in disk_space.restricted or disk_space.admits(found, kind, body, frees_space=frees_space)
        if type(fence) is not Unfenced and (fence is not None or kind is not CommandKind.BARRIER):
            ballot = found.replica.ballot
            if found.replica.leading and fence in (None, ballot) and not found.stopped_at:
                flags, body = seal(bytes(body), ballot, found.machine.level)
            else:
                error = errors.NOT_LEADER
        if error:
            self._ctx.count("commands_fenced")
        elif found.stopped_at:
            error = errors.NO_QUORUM
        elif not fits:
            error = errors.DISK_FULL
        elif proposals.full:
            error = errors.OVERLOADED
        if error:
            self._ctx.later(lambda: done(Outcome(self._ctx.origin, 0, error, (), -1)))
            return
        self._ctx.sending.add(group)
        scopes = self._ctx.scopes
        done = partial(scopes.call_as, scopes.current, done)
        if leader_ack is not None:
            leader_ack = scopes.bind(leader_ack)
        now = self._ctx.clock.now()
        due_at = wait_s and now + wait_s
        proposals.submit(kind, body, done, now + timeout_s, leader_ack, fence=ballot, flags=flags, due_at=due_at)

    def append(
        self,
        group: GroupId,
        topic: TopicId,
        partition: int,
        batch: memoryview,
        receiver: AppendReceiver,
        *,
        timeout_s: float,
    ) -> None:
        """Like ``submit`` without a fence, for a small batch that shares a command with others of this iteration."""
        found = self._ctx.groups[group]
        proposals = found.proposals
        shared = proposals.shared
        if shared is None or not shared.takes(timeout_s):
            is_unusual = found.is_gated or group in self.gate.waiting or found.stopped_at
            if is_unusual or group in self._disk_space.restricted or proposals.full:  # submit decides
                done = partial(receiver.appended, at=0)
                body = encode_append(topic, partition, batch)
                self.submit(group, CommandKind.DATA, body, done, timeout_s=timeout_s, fence=Unfenced.REQUEST)
                return
            self._ctx.flush_again = True
            shared = proposals.open_shared(timeout_s, self._ctx.clock.now() + timeout_s, self._ctx.scopes)
            self.shared.append(proposals)
            self._ctx.sending.add(group)
        shared.add(topic, partition, bytes(batch), receiver)

    def close(self) -> None:
        """Queue the shared commands that are still open."""
        for proposals in self.shared:
            proposals.close()
        self.shared.clear()

    def renew_origin(self, seen: Origin) -> None:
        """Switch to a higher origin, because the log has commands from an earlier process with this boot number or
        above.

        That happens if the disk was replaced and the clock has gone back. Commands with a lower boot number are
        rejected permanently, including epoch records. The new number is random, because counting up could collide:

        1. A first process ends.
        2. A second one, on a new disk, continues above the first.
        3. A third one, on yet another disk, does the same before it has read the second one's commands.
        4. It picks the same number, and receives the outcomes of the second one's commands.
        """
        ctx = self._ctx
        ctx.origin = make_origin(ctx.options.node, next_boot(origin_boot(seen), 0, ctx.random))
        ctx.count("origins_renewed")
        for group in ctx.groups:
            for pending in group.proposals.renew(ctx.origin):
                outcome = Outcome(ctx.origin, pending.counter, TIMEOUT, (), -1)
                ctx.later(partial(pending.done, outcome))

    def resolve_from_snapshot(self, group: Group) -> None:
        """Resolve the commands of this node that a peer's snapshot has already applied, and resubmit the others."""
        window = group.machine.windows.get(self._ctx.options.node)
        if window is not None and window.origin > self._ctx.origin:
            self.renew_origin(window.origin)
        elif window is not None and window.origin == self._ctx.origin:
            for outcome in list(window.outcomes.values()):
                group.proposals.resolve(outcome, late=True)
        group.proposals.new_leader(Ballot(group.machine.leader_ballot))
