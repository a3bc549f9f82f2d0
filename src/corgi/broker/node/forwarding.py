"""Peer messages about forwarded commands: the commands at the leader, and refusals and outcomes at their origin."""

from collections import deque

from corgi.base.cluster.command import peek_command, split_commands
from corgi.base.ids import NodeId
from corgi.broker.membership.meta_sync import MetaSync
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.remote_outcomes import outcomes_of
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.replication.submitter import Submitter
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.core.paxos.messages import Forward, ForwardRefused
from corgi.core.paxos.node_messages import Outcomes

EARLY_MAX = 256  # Outcomes messages that wait for a `__meta` update; beyond this, commands are forwarded again


class Forwarding:
    """Queues, relays or refuses the commands of peers, and resolves this node's commands in groups hosted elsewhere."""

    def __init__(self, ctx: NodeContext, detector: FailureDetector, submitter: Submitter, meta_sync: MetaSync) -> None:
        self._ctx = ctx
        self._detector = detector
        self._submitter = submitter
        self._meta_sync = meta_sync
        self._early: deque[tuple[NodeId, Outcomes]] = deque(maxlen=EARLY_MAX)
        meta_sync.on_updated = self._retry_early

    def peer_handlers(self) -> PeerHandlers:
        return {
            Forward: self._forward,
            ForwardRefused: self._refused,
            Outcomes: lambda sender, m, _: self._outcomes(sender, m),
        }

    def _forward(self, sender: NodeId, message: Forward, payload: memoryview) -> None:
        group = self._ctx.groups[message.group]
        tenure = group.replica.proposer.tenure
        if tenure is not None and tenure.ballot == message.ballot:
            self._ctx.sending.add(group.id)
            for command in split_commands(payload):
                if message.tell:
                    group.remote.expect(group.machine, *peek_command(command)[1:])
                is_applied = group.machine.knows(*peek_command(command)[1:])
                if is_applied or not group.forwarded.put(bytes(command), message.ballot, self._ctx.clock.now()):
                    self._ctx.count("copies_dropped")
            return
        replica = group.replica
        if message.hops > 0 and replica.ballot == message.ballot and self._detector.linked(replica.leader):
            self._ctx.count("relayed")
            self._ctx.network.send(
                replica.leader, Forward(message.group, message.ballot, 0, message.tell), bytes(payload)
            )
            return
        leader = self._ctx.options.node if tenure is not None or replica.proposer.renewing else replica.leader
        refusal = ForwardRefused(message.group, message.ballot, replica.acceptor.promised, leader)
        self._ctx.network.send(sender, refusal)

    def _refused(self, sender: NodeId, message: ForwardRefused, _: memoryview) -> None:
        self._ctx.count("forwards_refused")
        if message.leader != sender:
            self._ctx.groups[message.group].replica.leader_denies(sender, message.ballot)

    def _outcomes(self, sender: NodeId, message: Outcomes) -> None:
        ctx, group = self._ctx, self._ctx.groups[message.group]
        if message.origin > ctx.origin:
            self._submitter.renew_origin(message.origin)
            return
        if group.is_serving or message.origin != ctx.origin:
            return  # the group has moved here and is applied locally, or the outcomes are for an earlier process
        if message.meta_end > ctx.meta.end:
            self._meta_sync.on_peer_meta_end(sender, message.meta_end)
            self._early.append((sender, message))
            return
        for outcome in outcomes_of(ctx.origin, message.outcomes):
            group.proposals.resolve(outcome, late=True)

    def _retry_early(self) -> None:
        for early in [self._early.popleft() for _ in range(len(self._early))]:
            self._outcomes(*early)
