"""The peer's side of ``identity``: reporting what this node remembers of a restarted node, and leading a fresh ballot.

``identity`` explains why this is sufficient.

Invariant: the ballot reported to a recovering peer was won after that peer's doubt began.
"""

from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.recovery.identity import Identity, VotingStatus
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.core.paxos.leader import Tenure
from corgi.core.paxos.messages import Recall, Rejoin, Rejoined, Remembered


class Witness:
    """Answers Recall and Rejoin."""

    def __init__(self, ctx: NodeContext, local_groups: LocalGroups, identity: Identity) -> None:
        self._ctx = ctx
        self._local_groups = local_groups
        self._identity = identity
        # the nonce, and the highest ballot seen when it arrived
        self._wanted: dict[tuple[GroupId, NodeId], tuple[int, Ballot]] = {}

    def peer_handlers(self) -> PeerHandlers:
        return {
            Recall: lambda sender, m, _: self.on_recall(sender, m),
            Rejoin: lambda sender, m, _: self.on_rejoin(sender, m, self._ctx.incarnations.get(sender, b"")),
        }

    def on_recall(self, sender: NodeId, message: Recall) -> None:
        """Answer a Recall. Only a node whose own disk is not old can judge which of the peer's two disks is newer."""
        disk = self._identity.peer_disks.of[sender]
        another = bool(disk.incarnation) and disk.incarnation != message.incarnation
        reason = "the node had another disk before" if another else disk.forgotten(message)
        if not reason and not disk.incarnation:
            self._identity.peer_disks.remember(sender, message.incarnation)
        promised = tuple([group.replica.acceptor.promised for group in self._ctx.groups])
        reported = "" if another and self._identity.state == VotingStatus.RECOVERING else reason
        sure = not another or self._identity.state != VotingStatus.ASKING
        latest = not reason and self._identity.voting and self._knows_no_later_vote(sender, message)
        sets = tuple([group.newest_set for group in self._ctx.groups])
        absent = tuple(sorted(self._local_groups.absent))
        self._ctx.network.send(sender, Remembered(not reason, reported, promised, sure, another, latest, sets, absent))

    def _knows_no_later_vote(self, sender: NodeId, reported: Recall) -> bool:
        return all(
            group.id < len(reported.voted)
            and max(group.replica.acceptor.highest_ballot, group.machine.leader_ballot) <= reported.voted[group.id]
            for group in self._local_groups.here
            if sender in group.replica.members.bit and not group.replica.acceptor.lazy
        )

    def on_rejoin(self, sender: NodeId, message: Rejoin, incarnation: bytes) -> None:
        """Answer a Rejoin. Each new nonce needs one fresh ballot; a repeated request gets the same answer."""
        disk = self._identity.peer_disks.of[sender]
        if incarnation != disk.incarnation:
            self._identity.peer_disks.take_disk(sender, incarnation)
        if not message.arrives and not self._ctx.options.is_memory(message.group):
            self._identity.peer_disks.forget_length(sender)
        if message.group in self._local_groups.absent:
            return
        replica = self._ctx.groups[message.group].replica
        key = (message.group, sender)
        if replica.tenure is not None and replica.tenure.lossy.get(sender) == message.nonce:
            self._answer_lossy(sender, message, replica.tenure)
            return
        if self._wanted.get(key, (0, Ballot(0)))[0] != message.nonce:
            disk.ballots[message.group], disk.slots[message.group] = Ballot(0), Slot(0)  # it admits having lost them
            replica.proposer.saw(message.above)
            self._wanted[key] = (message.nonce, replica.proposer.highest_seen)
            if replica.tenure is not None:
                replica.prepare_fresh_ballot()
            else:
                replica.want_leader()
        self.epoch_applied(message.group)

    def _answer_lossy(self, peer: NodeId, message: Rejoin, tenure: Tenure) -> None:
        """Report the current ballot, which needed a promise that the peer gave after its recovery began.

        No fresher ballot is possible, and no older one can still complete.
        """
        if tenure.epoch_slot:
            reported = Rejoined(message.group, message.nonce, tenure.ballot, tenure.epoch_slot)
            self._ctx.network.send(peer, reported)

    def epoch_applied(self, group_id: GroupId) -> None:
        """Answer the peers that wait for a fresh ballot, if this node has just become leader in one."""
        replica = self._ctx.groups[group_id].replica
        tenure = replica.tenure
        if tenure is None or not replica.leading:
            return
        for (group, peer), (nonce, seen) in list(self._wanted.items()):
            if group != group_id:
                continue
            if tenure.ballot > seen:
                self._ctx.network.send(peer, Rejoined(group, nonce, tenure.ballot, tenure.epoch_slot))
            elif replica.proposing:
                replica.prepare_fresh_ballot()
