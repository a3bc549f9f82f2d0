"""Delivery of Paxos messages to this node's replicas. The counterpart of ``paxos_host``, which sends them."""

from corgi.base.ids import NodeId
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.recovery.peer_disks import PeerDisks
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.broker.storage.disk_space import DiskSpace
from corgi.core.paxos.messages import (
    Accept,
    Accepted,
    Commit,
    Handover,
    LeaderLives,
    Learned,
    Prepare,
    Promise,
    Refuse,
    WantLeader,
)

SMALL_VALUE_BYTES = 4096  # smaller values are copied, so that they do not keep a receive buffer alive


class PaxosMessages:
    """Passes each message to its replica. Requests are dropped if the disk has no space for the answer's record."""

    def __init__(
        self, ctx: NodeContext, detector: FailureDetector, disk_space: DiskSpace, peer_disks: PeerDisks
    ) -> None:
        self._ctx = ctx
        self._detector = detector
        self._disk_space = disk_space
        self._peer_disks = peer_disks

    def peer_handlers(self) -> PeerHandlers:
        groups = self._ctx.groups
        return {
            Accept: self._accept,
            Accepted: self._accepted,
            Commit: lambda sender, m, _: groups[m.group].replica.on_commit(sender, m),
            Prepare: self._prepare,
            Promise: self._promise,
            Refuse: lambda sender, m, _: groups[m.group].replica.on_refuse(sender, m),
            LeaderLives: lambda sender, m, _: groups[m.group].replica.on_leader_lives(sender, m),
            Learned: lambda sender, m, payload: groups[m.group].replica.on_learned(sender, m, payload),
            WantLeader: lambda _, m, __: groups[m.group].replica.want_leader(),
            Handover: lambda sender, m, _: groups[m.group].replica.on_handover(sender, m),
        }

    def _accept(self, sender: NodeId, message: Accept, payload: memoryview) -> None:
        if not self._disk_space.takes(payload):
            self._ctx.count("votes_withheld")
            return
        value = bytes(payload) if len(payload) < SMALL_VALUE_BYTES else payload
        self._ctx.groups[message.group].replica.on_accept(sender, message, value)

    def _accepted(self, sender: NodeId, message: Accepted, _: memoryview) -> None:
        self._peer_disks.accepted(sender, message)
        self._detector.acknowledged(sender)
        self._ctx.groups[message.group].replica.proposer.on_accepted(sender, message)

    def _prepare(self, sender: NodeId, message: Prepare, _: memoryview) -> None:
        if self._disk_space.any:
            self._ctx.groups[message.group].replica.on_prepare(sender, message)

    def _promise(self, sender: NodeId, message: Promise, payload: memoryview) -> None:
        self._peer_disks.promised(sender, message)
        self._detector.acknowledged(sender)
        self._ctx.groups[message.group].replica.on_promise(sender, message, payload)
