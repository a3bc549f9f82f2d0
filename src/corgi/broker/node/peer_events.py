"""The events of a node's links to other nodes."""

from collections.abc import Callable
from math import inf
from typing import Any

from corgi.base.ids import GroupId, NodeId
from corgi.base.limits import URGENT_HEARTBEAT_S
from corgi.broker.backup.service import Backups
from corgi.broker.election.heartbeats import Heartbeats
from corgi.broker.node.forwarding import Forwarding
from corgi.broker.node.iteration import Iteration
from corgi.broker.node.parts import ElectionParts, MembershipParts, RecoveryParts, ReplicationParts, StorageParts
from corgi.broker.node.paxos_host import PaxosHost
from corgi.broker.node.paxos_messages import PaxosMessages
from corgi.broker.node.peer_dispatch import PeerDispatch
from corgi.broker.node.services import Services
from corgi.broker.node.short_path import ShortPath
from corgi.broker.node.supervised_peers import SupervisedPeers
from corgi.broker.node.timers import Timers
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.service.peer_handlers import PeerReceiver
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.time.timekeeper import Timekeeper
from corgi.core.paxos.messages import Accept, Accepted, PeerMessage, Round
from corgi.core.paxos.node_messages import Gossip, Heartbeat, Part


class PeerEvents:
    """Passes connections, messages and heartbeats to the parts that they concern."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        disk_space: DiskSpace,
        timekeeper: Timekeeper,
        local_groups: LocalGroups,
        replication: ReplicationParts,
        storage: StorageParts,
        recovery: RecoveryParts,
        membership: MembershipParts,
        election: ElectionParts,
        heartbeats: Heartbeats,
        paxos_host: PaxosHost,
        services: Services,
        backups: Backups,
        timers: Timers,
        iteration: Iteration,
    ) -> None:
        self._ctx = ctx
        self._detector = detector
        self._timekeeper = timekeeper
        self._replication = replication
        self._storage = storage
        self._recovery = recovery
        self._membership = membership
        self._election = election
        self._heartbeats = heartbeats
        self._paxos_host = paxos_host
        self._services = services
        self._timers = timers
        self._iteration = iteration
        self._apply_queue = replication.apply_queue
        receivers: tuple[PeerReceiver, ...] = (
            PaxosMessages(ctx, detector, disk_space, recovery.peer_disks),
            Forwarding(ctx, detector, replication.submitter, membership.meta_sync),
            replication.reads,
            storage.repairs,
            recovery.identity,
            recovery.witness,
            recovery.installs,
            membership.meta_sync,
            membership.migration,
            membership.replica_sets,
            membership.promised_copies,
            membership.levels,
            membership.loads,
            election.gossip,
            election.progress,
            SupervisedPeers(backups, services.supervisor.service_scope(backups)),
            *services.peer_receivers,
        )
        self.dispatch = PeerDispatch(ctx, local_groups, recovery.identity.unsynced_votes, receivers)
        short = ShortPath(ctx, self.dispatch, detector, disk_space, recovery.peer_disks, replication.apply_queue)
        self._short_paths: dict[type, Callable[[NodeId, Any, memoryview], bool]] = {
            Accept: short.accept,
            Accepted: short.vote,
            Round: short.round,
        }

    def connected(self, peer: NodeId, incarnation: bytes, version: int) -> None:
        """Handle a new data connection to ``peer``. ``version`` is the negotiated protocol version."""
        if peer not in self._detector.peers:
            return  # it has just been removed
        self._heartbeats.active()
        self._ctx.incarnations[peer] = incarnation
        self._ctx.network.connected(peer)
        self._detector.connected(peer)
        self._membership.announcements.send_to(peer)
        self._election.gossip.peer_connected(peer)
        self._recovery.identity.peer_connected(peer)
        self._storage.repairs.peer_connected()
        self._membership.levels.peer_connected(peer, version)
        self._services.queries.peer_connected(peer)
        self._recovery.installs.peer_connected(peer)
        self._membership.loads.peer_connected(peer)
        users = self._services.users
        self._services.supervisor.service_scope(users).run(users.copy.peer_connected, peer)
        for group in self._ctx.groups:
            self._ctx.active.add(group.id)
            group.replica.peer_connected(peer)
        self._heartbeats.soon(0.0)

    def lost(self, peer: NodeId) -> None:
        """Handle the loss of the data connection to ``peer``."""
        if peer not in self._detector.peers:
            return
        self._ctx.note("peer-lost", GroupId(0), f"node {peer}")
        self._heartbeats.active()
        self._heartbeats.soon(URGENT_HEARTBEAT_S)
        self._ctx.network.lost(peer)
        self._detector.lost(peer)
        self._timekeeper.forget(peer)
        self._apply_queue.hurry()
        self._replication.rounds.peer_lost(peer)
        self._paxos_host.spares.clear()  # their votes are needed now
        self._timers.hedge(inf)
        self._membership.levels.peer_lost(peer)
        for group in self._ctx.groups:
            self._ctx.active.add(group.id)
            group.proposals.peer_lost(peer)
            group.replica.peer_lost(peer)
        queries = self._services.queries
        self._services.supervisor.service_scope(queries).run(queries.peer_lost, peer)

    def message(self, peer: NodeId, message: PeerMessage, payload: memoryview) -> bool:
        """Handle a message on a data connection. Return whether ``flush`` is needed.

        On CorgiError "malformed-frame", the driver drops the connection.
        """
        if peer not in self._detector.peers:
            return False
        if type(message) is not Gossip and not self._heartbeats.pace.active:
            self._heartbeats.active()
        news = self._detector.heard(peer)
        short_path = self._short_paths.get(type(message))
        if short_path is None:
            if type(message) is Part:
                whole = self._ctx.network.to(peer).reassembly.add(message, payload)
                return news if whole is None else self.message(peer, *whole) or news
            self._apply_queue.hurry()
            self.dispatch.received(peer, message, payload)
            return True
        is_routine = short_path(peer, message, payload)
        return news or not is_routine or self._iteration.vote_needs_flush()

    def heartbeat(self, peer: NodeId, message: Heartbeat) -> bool:
        """Handle a heartbeat. Return whether ``flush`` is needed; usually not."""
        queue = self._apply_queue
        queue.deferring = True
        try:
            news = self._heartbeats.received(peer, message)
        finally:
            queue.deferring = False
        if queue.waiting and (news or self._services.delivering.has_readers):
            return queue.hurry()
        return news or self._iteration.vote_needs_flush()
