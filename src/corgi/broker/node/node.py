"""One broker node: builds its parts and routes events to them. It does no I/O itself; the ports do.

The path of a write:

1. ``client_request`` passes it to a service, which validates it and calls ``submit``.
2. At the end of the event loop iteration, ``flush`` merges the waiting commands into one value per group.
3. The replica sends the value to its own disk and to its peers at the same time.
4. ``log_synced`` and Accepted messages deliver the votes.
5. The chosen value is applied, and the origin's callback answers the client.

``parts`` builds most of the parts. ``peer_events``, ``log_events`` and ``requests`` handle the events, ``timers`` the
deadlines, and ``iteration`` the flush.

``runtime`` and the simulator drive this same object. Nothing here blocks or starts a task, and no module of the broker
imports this one.
"""

from collections.abc import Callable
from dataclasses import replace

from corgi.base.batches.objects import OpenStore
from corgi.base.cluster.command import Buffer
from corgi.base.errors import check
from corgi.base.ids import GroupId, NodeId, TopicId
from corgi.base.ports import ClientSession, Clock, Hole, LogRecord, Message, Network, Random, Snapshots, Wal
from corgi.broker.backup.exports import Exports
from corgi.broker.backup.service import Backups
from corgi.broker.election.heartbeats import Heartbeats
from corgi.broker.election.leadership import STOP_PATIENCE_S
from corgi.broker.node.hooks import Hook
from corgi.broker.node.iteration import Iteration
from corgi.broker.node.log_events import LogEvents
from corgi.broker.node.maintenance import Maintenance
from corgi.broker.node.parts import ElectionParts, MembershipParts, RecoveryParts, ReplicationParts, StorageParts
from corgi.broker.node.paxos_host import PaxosHost
from corgi.broker.node.peer_events import PeerEvents
from corgi.broker.node.requests import Requests
from corgi.broker.node.services import Services
from corgi.broker.node.status import status_reply
from corgi.broker.node.timers import Timers
from corgi.broker.options import NodeOptions
from corgi.broker.paxos_groups.context import META_GROUP, NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.known_sets import KnownSets
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.paxos_groups.object_cache import ObjectCache
from corgi.broker.paxos_groups.object_catalog import ObjectCatalog
from corgi.broker.paxos_groups.object_stores import ObjectStores
from corgi.broker.paxos_groups.proposals import Proposals
from corgi.broker.paxos_groups.stopwatch import Stopwatch
from corgi.broker.paxos_groups.values import Values
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.service.steps import Steps
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.time.ticks import Ticks
from corgi.broker.time.timekeeper import Timekeeper
from corgi.core.paxos.catalog import PEER_VERSION
from corgi.core.paxos.messages import PeerMessage
from corgi.core.paxos.quorum import NOBODY, Members
from corgi.core.paxos.replica import Replica
from corgi.core.state.machine import Machine
from corgi.core.state.metadata.catalog import Catalog
from corgi.wire.messages import StatusReply


class Node(NodeContext):
    """One broker node. Everything runs on one thread, and ``flush`` ends each batch of events."""

    def __init__(
        self,
        options: NodeOptions,
        clock: Clock,
        random: Random,
        wal: Wal,
        network: Network,
        snapshots: Snapshots | None = None,
        open_store: OpenStore | None = None,
    ) -> None:
        check(options.node in options.members, "the node is one of the members")
        meta_state = Machine(META_GROUP, options.first_groups)
        super().__init__(options, clock, random, wal, network, Catalog(meta_state))
        self.object_stores = ObjectStores(
            open_store,
            clock,
            options.object_store,
            lambda: self.meta.nodes.view.settings,
            options.object_bytes,
            self.scopes.bind,
        )
        self.group_added: Callable[[Group], None] = lambda _: None  # a hook for the driver
        self.steps = Steps(self.later, self.scopes)
        self._started_at = clock.now()
        self._build_shared_parts()
        self._build_replica_parts(snapshots)
        self._build_groups(meta_state)
        self._build_services()
        self._route_events()

    # -- wiring: each part is built after the parts that it calls. Lambdas are the few calls in the other direction. --

    def _build_shared_parts(self) -> None:
        options = self.options
        self.detector = FailureDetector(options.node, options.members, options.suspicion_s, self.clock)
        self.network.listen = self.detector.listen
        self.timekeeper = Timekeeper(self)
        self.wall_ms = self.timekeeper.now_ms
        self.disk_space = DiskSpace(self, self.detector)
        self.values = Values(
            options.all_groups,
            self.wal,
            options.tail_bytes_max,
            lambda group, slot, done: self.storage.repairs.want(group, slot, done),
            ObjectCache(ObjectCatalog(self, self.object_stores), self.clock, options.object_bytes),
            self.scopes.bind,
        )

    def _build_replica_parts(self, port: Snapshots | None) -> None:
        shared = (self, self.detector, self.disk_space, self.values)
        known_sets = KnownSets(self)
        self.replication = ReplicationParts(
            *shared, leader_changed=self._leader_changed, meta_applied=lambda: self.membership.meta_sync.applied()
        )
        self.submit = self.replication.submitter.submit
        self.barrier = self.replication.reads.barrier
        self.append = self.replication.submitter.append
        self.elapsed_ms = self.replication.elapsed.now_ms
        self.storage: StorageParts = StorageParts(
            *shared,
            known_sets,
            self.replication,
            port,
            add_groups=self.add_groups,
            reaffirm_identity=lambda: self.recovery.identity.reaffirm(),
        )
        self.local_groups = LocalGroups(
            self,
            known_sets,
            lambda peer: self.recovery.peer_disks.forget_length(peer),
            self.heartbeat_soon,
            has_snapshots=self.storage.snapshots.possible,
        )
        self.recovery: RecoveryParts = RecoveryParts(
            *shared,
            known_sets,
            self.local_groups,
            self.replication,
            self.storage,
            meta_applied=lambda: self.membership.meta_sync.applied(),
            successors_of=lambda group: self.election.leadership.successors_of(group),
        )
        self.membership: MembershipParts = MembershipParts(
            *shared,
            self.local_groups,
            self.replication,
            self.storage,
            self.recovery,
            add_groups=self.add_groups,
            peer_lost=self.peer_lost,
            leader_changed=lambda group: self.requests.leader_changed(group),
        )
        self.election: ElectionParts = ElectionParts(
            self,
            self.detector,
            self.disk_space,
            self.timekeeper,
            self.local_groups,
            self.recovery,
            self.membership.roster,
        )

    def _build_groups(self, meta_state: Machine) -> None:
        options = self.options
        self._paxos_host = PaxosHost(
            self,
            self.detector,
            self.disk_space,
            self.values,
            self.replication.apply_queue,
            self.recovery.replay,
            self.recovery.identity,
            self.election.leadership,
            self.replication.elapsed,
            self.replication.rounds,
            self.election.progress.lag,
        )
        for number in map(GroupId, range(options.all_groups)):
            machine = meta_state if number == META_GROUP else Machine(number, options.first_groups)
            self.groups.append(self._new_group(number, machine, options.first_replicas))
        self.local_groups.here = list(self.groups)

    def _build_services(self) -> None:
        exports = Exports(self, self.values, self.disk_space, self.steps)
        self.replication.applier.on_replaced = exports.state_replaced
        self.backups = Backups(self, self.replication.submitter, exports, self.linked)
        self.services: Services = Services(self)
        services = self.services
        supervisor = services.supervisor
        registered = (*services.registered, self.backups)
        self.requests: Requests = Requests(registered, supervisor, self, services.router, self.counters)
        self.timekeeper.on_moved = services.release.wake
        services.users.declarations = self.requests.declarations
        services.users.dispatch = self.requests.received
        ticks = Ticks(self, self.submit, services.transactions.has_pending, self.elapsed_ms)
        self.maintenance = Maintenance(
            self,
            self.values,
            self.storage.snapshots,
            self.recovery.backfill,
            self.recovery.installs,
            self.storage.rewriter,
            self.recovery.stopped_groups,
            (self.timekeeper, ticks),
            [Hook(supervisor.service_scope(service), service.advance) for service in services.periodic],
            Hook(supervisor.service_scope(services.compaction), services.compaction.step),
            services.compaction,
        )
        self.heartbeats = Heartbeats(
            self,
            self.detector,
            self.election.progress,
            self.timekeeper,
            self.disk_space,
            self.recovery.peer_disks,
            self.local_groups,
            self.recovery.identity,
            self.recovery.backfill,
            self.election.leadership,
            services.liveness,
        )

    def _route_events(self) -> None:
        """Build the handlers of events. The frequent ones are bound to the node, which saves a call for each event."""
        parts = (self.replication, self.storage, self.recovery, self.membership, self.election)
        snapshots = self.storage.snapshots
        timers = Timers(
            self,
            self.detector,
            *parts,
            self.heartbeats,
            self._paxos_host,
            self.services,
            self.requests,
            self.backups,
            self.maintenance,
        )
        self._iteration = Iteration(
            self,
            self.replication,
            snapshots,
            self.membership.roster,
            self.heartbeats,
            self._paxos_host,
            self.services,
            self.requests,
            self.backups,
            self.maintenance,
            timers,
        )
        self.peer_events = PeerEvents(
            self,
            self.detector,
            self.disk_space,
            self.timekeeper,
            self.local_groups,
            *parts,
            self.heartbeats,
            self._paxos_host,
            self.services,
            self.backups,
            timers,
            self._iteration,
        )
        self._log_events = LogEvents(
            self,
            self.disk_space,
            self.values,
            self.replication.rounds,
            snapshots,
            self.recovery.identity,
            self.membership,
            self.heartbeats,
            self.maintenance,
            self._iteration,
            self.add_groups,
        )
        self.peer_message = self.peer_events.message
        self.heartbeat = self.peer_events.heartbeat
        self.log_synced = self._log_events.synced
        self.log_written = self._log_events.written
        self.next_deadline = timers.next_deadline
        self.advance = timers.advance
        self.flush = self._iteration.flush

    def _new_group(self, number: GroupId, machine: Machine, founders: tuple[NodeId, ...]) -> Group:
        options = self.options
        replica = Replica(number, options.node, Members(founders or (NOBODY,)), self._paxos_host)
        replica.acceptor.chunk_bytes = options.chunk_bytes
        replica.acceptor.lazy = options.is_memory(number)
        replica.learner.far_slots = options.far_slots
        replica.proposer.followers.window_bytes = 2 * options.flight_bytes_max
        replica.proposer.followers.hold(founders)
        proposals = Proposals(number, self.origin, self.count, options.value_bytes_max)
        group = Group(number, replica, machine, proposals, self.values)
        group.founders = founders
        group.stopwatch = Stopwatch(int(self.clock.now() * 1000))
        return group

    def add_groups(self, count: int) -> None:
        """Grow to at least ``count`` groups, because `__meta`, a snapshot or the log refers to added ones."""
        for number in map(GroupId, range(len(self.groups), count)):
            self.options = replace(self.options, further_groups=self.options.further_groups + 1)
            self.values.add_group()
            self.groups.append(self._new_group(number, Machine(number, self.options.first_groups), ()))
            self.groups[number].replica.learner.damaged = self.groups[META_GROUP].replica.learner.damaged
            self.storage.snapshots.add_group(number)
            self.recovery.peer_disks.add_group()
            self.recovery.identity.added(number)
            self.count("groups_added")
            self.group_added(self.groups[number])

    # -- startup and shutdown ------------------------------------------------------------------------------------------

    def recover(self, record: LogRecord | Hole) -> None:
        """Process the records of the startup scan, in order, before ``start``. Raises CorgiError "log-damaged"."""
        self._log_events.recover(record)

    def start(self) -> None:
        """Finish the startup scan and start taking part in the cluster."""
        self.replication.applier.scanning = False
        self.replication.apply_queue.flush()
        for group in self.groups:
            group.machine.take_appended()
            own = group.machine.windows.get(self.options.node)
            if own is not None and own.origin >= self.origin:
                self.replication.submitter.renew_origin(own.origin)
        self.replication.applier.changed.clear()
        self.meta.follow()
        self.services.users.copy.follow(self.groups[META_GROUP])
        self.membership.roster.add_recorded_groups()
        self.membership.roster.refresh()
        self.local_groups.start()
        self.started = True
        self.recovery.identity.start()
        self.storage.snapshots.start()
        self.storage.repairs.start()
        self.recovery.replay.start()
        self.tick_at = self.clock.now()

    def stop(self, timeout_s: float = STOP_PATIENCE_S) -> None:
        """Start a graceful shutdown. ``stopped`` becomes True once all groups are handed over, or on timeout."""
        self.stopping = True
        self.election.leadership.stop(timeout_s)
        self.requests.stopping()
        self.heartbeat_soon()

    # -- events; ``_route_events`` has the frequent ones ---------------------------------------------------------------

    def peer_connected(self, peer: NodeId, incarnation: bytes, version: int = PEER_VERSION) -> None:
        self.peer_events.connected(peer, incarnation, version)

    def peer_lost(self, peer: NodeId) -> None:
        self.peer_events.lost(peer)

    def log_full(self, full: bool) -> None:
        self._log_events.full(full)

    def loop_lag(self, seconds: float) -> None:
        """Record a stall of the driver's event loop. The peers' silence during it means nothing."""
        self.detector.loop_lagged(seconds)

    def client_request(self, session: ClientSession, correlation: int, message: Message, payload: memoryview) -> None:
        self.requests.received(session, correlation, message, payload)

    def client_closed(self, session: ClientSession) -> None:
        self.requests.session_closed(session)

    def client_drained(self, session: ClientSession) -> None:
        self.requests.session_drained(session)

    # -- for services and drivers --------------------------------------------------------------------------------------

    @property
    def unflushed(self) -> bool:
        """Whether ``flush`` must be called again in the next iteration, because it has left or caused more work."""
        has_work_left = self.flush_again or self._iteration.maintenance_left
        return has_work_left or self.replication.apply_queue.urgent or bool(self.later_calls)

    def group_states(self) -> list[LogRecord]:
        """Return the records that a new WAL segment starts with."""
        return self._log_events.group_states()

    def group_of(self, topic: TopicId, partition: int) -> GroupId:
        """Return a partition's group. Raises CorgiError "unknown-topic" or "unknown-partition"."""
        return self.meta.topics.group_of(topic, partition)

    def status(self) -> StatusReply:
        """Return the node's status and counters."""
        return status_reply(self, self.clock.now() - self._started_at, self.requests.counters())

    def peer_status(self) -> list[tuple[NodeId, bool, float, float]]:
        """Return (node, connected, seconds of silence, clock offset in ms) for each peer."""
        return [(peer, up, silent_s, self.timekeeper.offset_ms(peer)) for peer, up, silent_s in self.detector.status()]

    def heartbeat_soon(self, apart_s: float = 0.0) -> None:
        """Send the next heartbeat as soon as possible, but at least ``apart_s`` after the last one."""
        self.heartbeats.soon(apart_s)

    def send(self, peer: NodeId, message: PeerMessage, payload: Buffer = b"") -> None:
        self.network.send(peer, message, payload)

    def is_answered(self, peer: NodeId, sent_at: float, group: GroupId) -> bool:
        return self.network.is_answered(peer, sent_at, group)

    def linked(self, peer: NodeId) -> bool:
        return self.detector.linked(peer)

    def _leader_changed(self, group: Group) -> None:
        self.membership.announcements.leader_changed(group)
        self.recovery.witness.epoch_applied(group.id)
        self.requests.leader_changed(group)
