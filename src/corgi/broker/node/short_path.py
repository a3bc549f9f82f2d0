"""The short path for Accepts and votes, which are nearly all of a busy node's peer messages (ADR 52).

It handles the usual case: a Paxos group that is hosted here, a disk with space, and no recovery. Any other message
falls through to ``peer_dispatch``, which would do the same with a usual one.
"""

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.broker.node.paxos_messages import SMALL_VALUE_BYTES
from corgi.broker.node.peer_dispatch import PeerDispatch
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.recovery.peer_disks import PeerDisks
from corgi.broker.replication.apply_queue import ApplyQueue
from corgi.broker.storage.disk_space import DiskSpace
from corgi.core.paxos.messages import Accept, Accepted, Round

_NO_PAYLOAD = memoryview(b"")


class ShortPath:
    """Each method returns whether the messages were routine, so that they need no flush of their own.

    All raise CorgiError for a message that no correct peer sends.
    """

    def __init__(
        self,
        ctx: NodeContext,
        dispatch: PeerDispatch,
        detector: FailureDetector,
        disk_space: DiskSpace,
        peer_disks: PeerDisks,
        apply_queue: ApplyQueue,
    ) -> None:
        self._ctx = ctx
        self._dispatch = dispatch
        self._detector = detector
        self._disk_space = disk_space
        self._peer_disks = peer_disks
        self._apply_queue = apply_queue

    def round(self, sender: NodeId, message: Round, payload: memoryview) -> bool:
        if len(message.lengths) != len(message.accepts) or sum(message.lengths) != len(payload):
            raise CorgiError("malformed-frame", "the value lengths of a Round do not match its payload")
        is_routine = True
        for vote in message.votes:
            is_routine &= self.vote(sender, vote, payload)
        start = 0
        for accept, length in zip(message.accepts, message.lengths, strict=True):
            is_routine &= self.accept(sender, accept, payload[start : start + length])
            start += length
        return is_routine

    def vote(self, sender: NodeId, message: Accepted, _: memoryview) -> bool:
        groups = self._ctx.groups
        replica = groups[message.group].replica if 0 <= message.group < len(groups) else None
        if replica is None or replica.proposer.tenure is None or replica.acceptor.lazy:
            self._dispatch.received(sender, message, _NO_PAYLOAD)
            return True
        self._peer_disks.accepted(sender, message)
        self._detector.acknowledged(sender)
        replica.proposer.on_accepted(sender, message)
        return True

    def accept(self, sender: NodeId, message: Accept, payload: memoryview) -> bool:
        """Vote. The values that this makes chosen may be deferred."""
        groups = self._ctx.groups
        if not 0 <= message.group < len(groups):
            self._dispatch.received(sender, message, payload)
            return False
        group = groups[message.group]
        replica = group.replica
        is_routine = self._apply_queue.deferring = message.ballot == replica.view.ballot
        try:
            is_usual = not (group.is_absent or replica.acceptor.lazy or self._disk_space.full)
            value = bytes(payload) if len(payload) < SMALL_VALUE_BYTES else payload
            if not (is_usual and replica.on_next_accept(sender, message, value)):
                self._dispatch.received(sender, message, payload)
        finally:
            self._apply_queue.deferring = False
        return is_routine and not group.proposals.queue.waiting
