"""One broker node: builds its parts and routes events to them. It does no I/O itself; the ports do.

The path of a write:

1. ``client_request`` passes it to a service, which validates it and calls ``submit``.
2. At the end of the event loop iteration, ``flush`` merges the waiting commands into one value per group.
3. The replica sends the value to its own disk and to its peers at the same time.
4. ``log_synced`` and Accepted messages deliver the votes.
5. The chosen value is applied, and the origin's callback answers the client.

``runtime`` and the simulator drive this same object. Nothing here blocks or starts a task, and no module of the broker
imports this one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from math import inf
from typing import Any

from corgi.base import levels
from corgi.base.command import Buffer
from corgi.base.errors import CorgiError, check
from corgi.base.ids import GroupId, NodeId, TopicId
from corgi.base.limits import GROUPS_MAX, URGENT_HEARTBEAT_S
from corgi.base.objects import OpenStore
from corgi.base.ports import (
    ClientSession,
    Clock,
    FaultyRecord,
    Hole,
    LogRecord,
    Message,
    Network,
    Random,
    RecordKind,
    Snapshots,
    Wal,
)  # fmt: skip
from corgi.broker.backup.exports import Exports
from corgi.broker.backup.service import Backups
from corgi.broker.election.gossip import GossipDriver
from corgi.broker.election.heartbeats import Heartbeats
from corgi.broker.election.leadership import STOP_PATIENCE_S, Leadership
from corgi.broker.groups.context import META_GROUP, NodeContext
from corgi.broker.groups.group import Group
from corgi.broker.groups.known_sets import KnownSets
from corgi.broker.groups.local_groups import LocalGroups
from corgi.broker.groups.object_cache import ObjectCache
from corgi.broker.groups.object_catalog import ObjectCatalog
from corgi.broker.groups.object_stores import ObjectStores
from corgi.broker.groups.proposals import Proposals
from corgi.broker.groups.stopwatch import Stopwatch
from corgi.broker.groups.values import Values
from corgi.broker.membership.announcements import Announcements
from corgi.broker.membership.feature_levels import FeatureLevels
from corgi.broker.membership.loads import GroupLoads
from corgi.broker.membership.meta_sync import OF_NODES, MetaSync
from corgi.broker.membership.migration import Migration
from corgi.broker.membership.promised_copies import OF_COPIES, PromisedCopies
from corgi.broker.membership.replica_sets import ReplicaSets
from corgi.broker.membership.roster import Roster
from corgi.broker.node.forwarding import Forwarding
from corgi.broker.node.hooks import Hook
from corgi.broker.node.maintenance import Maintenance
from corgi.broker.node.overdue import OverdueDeadlines
from corgi.broker.node.paxos_host import PaxosHost
from corgi.broker.node.paxos_messages import PaxosMessages
from corgi.broker.node.peer_dispatch import PeerDispatch
from corgi.broker.node.requests import Requests
from corgi.broker.node.services import Services
from corgi.broker.node.short_path import ShortPath
from corgi.broker.node.status import status_reply
from corgi.broker.node.supervised_peers import SupervisedPeers
from corgi.broker.options import NodeOptions
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.peers.progress import Progress
from corgi.broker.recovery.backfill import Backfill
from corgi.broker.recovery.identity import Identity
from corgi.broker.recovery.peer_disks import PeerDisks
from corgi.broker.recovery.replay import Replay
from corgi.broker.recovery.snapshot_install import SnapshotInstaller
from corgi.broker.recovery.stopped_groups import StoppedGroups
from corgi.broker.recovery.witness import Witness
from corgi.broker.replication.applier import Applier
from corgi.broker.replication.apply_queue import ApplyQueue
from corgi.broker.replication.outgoing import Outgoing
from corgi.broker.replication.rounds import Rounds
from corgi.broker.replication.submitter import Submitter
from corgi.broker.service.peer_handlers import PeerReceiver
from corgi.broker.service.scopes import NODE
from corgi.broker.service.steps import Steps
from corgi.broker.storage.catch_up import CatchUp
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.storage.log_carrier import LogCarrier
from corgi.broker.storage.repair import Repairs
from corgi.broker.storage.restart_work import RestartWork
from corgi.broker.storage.scrub import Scrubber
from corgi.broker.storage.segment_rewriting import SegmentRewriter
from corgi.broker.storage.snapshots import Snapshotter
from corgi.broker.time.elapsed import ElapsedTime
from corgi.broker.time.legacy_log_time import LogTimeCorrector
from corgi.broker.time.ticks import Ticks
from corgi.broker.time.timekeeper import Timekeeper
from corgi.paxos.messages import PEER_VERSION, Accept, Accepted, Gossip, Heartbeat, PeerMessage, Round
from corgi.paxos.quorum import NOBODY, Members
from corgi.paxos.replica import Replica
from corgi.state.catalog import Catalog
from corgi.state.machine import Machine
from corgi.wire.messages import StatusReply

RACE_S = 1.0  # all followers get a value at once this often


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
        self.turns_ended = 0  # commands submitted under the same number leave together
        self.group_added: Callable[[Group], None] = lambda _: None  # a hook for the driver
        self.steps = Steps(self.later, self.scopes)
        self._started_at = self._advanced_at = clock.now()
        self._deadline = float("inf")  # the last result of ``next_deadline``
        self._written_to = 0  # position of the last record written for a memory group
        self._maintenance_left = False
        self._race_at = 0.0
        self._flushed_options = options
        self._build_write_path()
        self._build_storage(snapshots)
        self._build_recovery()
        self._build_membership(snapshots)
        self._build_stopped_groups()
        self._build_groups(meta_state)
        self._build_backups()
        self._build_services()
        self._build_dispatch()

    # -- wiring: each part is built after the parts that it calls. Lambdas are the few calls in the other direction. --

    def _build_write_path(self) -> None:
        options = self.options
        self.detector = FailureDetector(options.node, options.members, options.suspicion_s, self.clock)
        self.timekeeper = Timekeeper(self)
        self.wall_ms = self.timekeeper.now_ms
        self._elapsed = ElapsedTime(self)
        self.elapsed_ms = self._elapsed.now_ms
        self.disk_space = DiskSpace(self, self.detector)
        self.submitter = Submitter(self, self.disk_space)
        self.submit, self.append = self.submitter.submit, self.submitter.append
        self.values = Values(
            options.all_groups,
            self.wal,
            options.tail_bytes_max,
            lambda group, slot, done: self.repairs.want(group, slot, done),
            ObjectCache(ObjectCatalog(self, self.object_stores), self.clock, options.object_bytes),
            self.scopes.bind,
        )
        self._restart_work = RestartWork(options.all_groups, options.restart_work_max)
        self.applier = Applier(
            self,
            self.submitter,
            self.values,
            self._restart_work,
            self._leader_changed,
            lambda: self.meta_sync.applied(),
        )
        self.apply_queue = ApplyQueue(self, self.applier)
        self.rounds = Rounds(self)
        self.outgoing = Outgoing(self, self.detector, self.disk_space, self.apply_queue, self._elapsed, self.rounds)

    def _build_storage(self, port: Snapshots | None) -> None:
        self.snapshots = Snapshotter(
            self, self.disk_space, self.values, self.apply_queue.forget, self.add_groups, port, self._restart_work
        )
        self.known_sets = KnownSets(self)
        self.catch_up = CatchUp(self.values, self.network, self.options.chunk_bytes)
        self.repairs: Repairs = Repairs(
            self, self.detector, self.disk_space, self.values, self.snapshots, self.known_sets, self.catch_up
        )
        self.rewriter = SegmentRewriter(self, self.disk_space, self.values, self.snapshots, self.repairs)

    def _build_recovery(self) -> None:
        self.peer_disks = PeerDisks(self)
        self.local_groups = LocalGroups(
            self,
            self.known_sets,
            self.peer_disks.forget_length,
            self.heartbeat_soon,
            has_snapshots=self.snapshots.possible,
        )
        self.replay = Replay(self, self.applier)
        self.identity = Identity(
            self,
            self.submitter,
            self.snapshots,
            self.known_sets,
            self.local_groups,
            self.peer_disks,
            self.values,
            self.replay,
            self.applier,
        )
        self.witness = Witness(self, self.local_groups, self.identity)
        self.backfill = Backfill(self, self.disk_space, self.values, self.snapshots, self.repairs, self.local_groups)
        self.scrubber = Scrubber(self, self.snapshots, self.repairs, self.identity.reaffirm)

    def _build_membership(self, port: Snapshots | None) -> None:
        detector, local_groups, identity = self.detector, self.local_groups, self.identity
        self.replica_sets = ReplicaSets(self, detector, self.backfill)
        self.announcements = Announcements(self, detector, self.disk_space, local_groups, self.replica_sets)
        self.roster = Roster(
            self,
            detector,
            self.peer_disks,
            self.repairs,
            local_groups,
            self.announcements,
            self.add_groups,
            self.peer_lost,
        )
        self.meta_sync: MetaSync = MetaSync(self, detector, self.applier, self.roster)
        self.levels = FeatureLevels(self, self.submitter, self.roster, self.peer_disks.has_met)
        self.gossip = GossipDriver(
            self, detector, self.timekeeper, self.disk_space, self.peer_disks, local_groups, identity, self.roster
        )
        self.progress = Progress(self, detector, lambda: local_groups.here)
        self.leadership = Leadership(
            self, detector, self.progress, self.disk_space, local_groups, identity, self.roster
        )
        self.loads = GroupLoads(self, lambda: self.values.counting)
        self.promised_copies = PromisedCopies(self, local_groups, self.backfill)
        self.migration = Migration(
            self,
            self.values,
            self.applier,
            self.snapshots,
            self.repairs,
            local_groups,
            self.replay,
            identity,
            self.meta_sync,
            self.promised_copies,
            lambda group: self.requests.leader_changed(group),
        )
        self.installs = SnapshotInstaller(
            self,
            detector,
            self.submitter,
            self.values,
            self.applier,
            self.snapshots,
            self.repairs,
            local_groups,
            self.replay,
            identity,
            self.backfill,
            self.meta_sync.applied,
            self.catch_up,
            port,
        )

    def _build_stopped_groups(self) -> None:
        carrier = LogCarrier(self, self.disk_space, self.values, self.snapshots)
        self.stopped_groups = StoppedGroups(
            self, self.detector, self.applier, self.replay, self.snapshots, carrier, self.leadership.successors_of
        )

    def _build_groups(self, meta_state: Machine) -> None:
        options = self.options
        self._paxos_host = PaxosHost(
            self,
            self.detector,
            self.disk_space,
            self.values,
            self.apply_queue,
            self.replay,
            self.identity,
            self.leadership,
            self._elapsed,
            self.rounds,
        )
        for number in map(GroupId, range(options.all_groups)):
            machine = meta_state if number == META_GROUP else Machine(number, options.first_groups)
            self.groups.append(self._new_group(number, machine, options.first_replicas))
        self.local_groups.here = list(self.groups)

    def _build_backups(self) -> None:
        exports = Exports(self, self.values, self.disk_space, self.steps)
        self.applier.on_replaced = exports.state_replaced
        self.backups = Backups(self, self.submitter, exports, self.linked)

    def _build_services(self) -> None:
        services = self.services = Services(self)
        supervisor = services.supervisor
        self.requests: Requests = Requests((*services.registered, self.backups), supervisor, self, self.counters)
        self.agenda = self.requests.agenda
        self.timekeeper.on_moved = services.release.wake
        self._backups_scope = supervisor.service_scope(self.backups)
        self._users_scope = supervisor.service_scope(services.users)
        services.users.declarations = self.requests.declarations
        services.users.dispatch = self.requests.received
        corrector = LogTimeCorrector(self, self.timekeeper, self.submit)
        ticks = Ticks(self, self.submit, services.transactions.has_pending)
        self.maintenance = Maintenance(
            self,
            self.values,
            self.snapshots,
            self.backfill,
            self.installs,
            self.rewriter,
            self.stopped_groups,
            (self.timekeeper, corrector, ticks),
            [Hook(supervisor.service_scope(service), service.advance) for service in services.periodic],
            Hook(supervisor.service_scope(services.compaction), services.compaction.step),
            services.compaction,
        )
        self._heartbeats = Heartbeats(
            self,
            self.detector,
            self.progress,
            self.timekeeper,
            self.disk_space,
            self.peer_disks,
            self.local_groups,
            self.identity,
            self.backfill,
            self.leadership,
            services.liveness,
        )
        self.lead_table = self._heartbeats.table
        self._overdue = OverdueDeadlines(self, self.agenda.owner_of)

    def _build_dispatch(self) -> None:
        receivers: tuple[PeerReceiver, ...] = (
            PaxosMessages(self, self.detector, self.disk_space, self.peer_disks),
            Forwarding(self, self.detector, self.submitter, self.meta_sync),
            self.repairs,
            self.identity,
            self.witness,
            self.installs,
            self.meta_sync,
            self.migration,
            self.replica_sets,
            self.promised_copies,
            self.levels,
            self.loads,
            self.gossip,
            self.progress,
            SupervisedPeers(self.backups, self._backups_scope),
            *self.services.peer_receivers,
        )
        self.dispatch = PeerDispatch(self, self.local_groups, self.identity.unsynced_votes, receivers)
        short = ShortPath(self, self.dispatch, self.detector, self.disk_space, self.peer_disks, self.apply_queue)
        self._short_paths: dict[type, Callable[[NodeId, Any, memoryview], bool]] = {
            Accept: short.accept,
            Accepted: short.vote,
            Round: short.round,
        }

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
            self.snapshots.add_group(number)
            self.peer_disks.add_group()
            self.identity.added(number)
            self.count("groups_added")
            self.group_added(self.groups[number])

    # -- startup -------------------------------------------------------------------------------------------------------

    def recover(self, record: LogRecord | Hole) -> None:
        """Process the records of the startup scan, in order, before ``start``. Raises CorgiError "log-damaged"."""
        if isinstance(record, Hole):
            self.identity.recover_hole(record)
            return
        if isinstance(record, FaultyRecord):
            self.count("damaged_records")
        if record.kind is RecordKind.NODE:
            self._writer_of(record).recover(record)
        elif record.kind is not RecordKind.CLOSE:
            self.durable_to = max(self.durable_to, record.position)
            if len(self.groups) <= record.group < GROUPS_MAX and self.options.level >= levels.REPLICA_SETS:
                self.add_groups(record.group + 1)
            if not 0 <= record.group < len(self.groups):
                what = f"the log refers to Paxos group {record.group}, but this node has only {len(self.groups)}"
                raise CorgiError("log-damaged", what)
            if self.groups[record.group].absent or 0 <= record.position < self.snapshots.void_before[record.group]:
                self.groups[record.group].replica.recover_promise(record)
                return
            if record.kind is RecordKind.STORE:
                self.maintenance.stored(record)
                return
            if self.values.placed(record):
                self.snapshots.moved(record.group)
            self.groups[record.group].replica.recover(record)

    def start(self) -> None:
        """Finish the startup scan and start taking part in the cluster."""
        self.applier.scanning = False
        self.apply_queue.flush()
        for group in self.groups:
            group.machine.take_appended()
            own = group.machine.windows.get(self.options.node)
            if own is not None and own.origin >= self.origin:
                self.submitter.renew_origin(own.origin)
        self.applier.changed.clear()
        self.meta.follow()
        self.services.users.copy.follow(self.groups[META_GROUP])
        self.roster.add_recorded_groups()
        self.roster.refresh()
        self.local_groups.start()
        self.started = True
        self.identity.start()
        self.snapshots.start()
        self.repairs.start()
        self.replay.start()
        self._wake = self.clock.now()

    def group_states(self) -> list[LogRecord]:
        """Return the records that a new WAL segment starts with: each group's state, and what is known about disks."""
        states = [group.replica.state_record() for group in self.groups]
        return [*states, *self.identity.records(), *self.meta_sync.records(), *self.promised_copies.records()]

    def _writer_of(self, record: LogRecord) -> Identity | MetaSync | PromisedCopies:
        """Return the part that a NODE record belongs to."""
        if record.group == OF_NODES:
            return self.meta_sync
        return self.promised_copies if record.group == OF_COPIES else self.identity

    # -- events --------------------------------------------------------------------------------------------------------

    def peer_connected(self, peer: NodeId, incarnation: bytes, version: int = PEER_VERSION) -> None:
        """Handle a new data connection to ``peer``. ``version`` is the negotiated protocol version."""
        if peer not in self.detector.peers:
            return  # it has just been removed
        self._heartbeats.active()
        self.incarnations[peer] = incarnation
        self.detector.connected(peer)
        self.announcements.send_to(peer)
        self.gossip.peer_connected(peer)
        self.identity.peer_connected(peer)
        self.repairs.peer_connected(peer, version)
        self.levels.peer_connected(peer, version)
        self.services.queries.peer_connected(peer, version)
        self.installs.peer_connected(peer)
        self.loads.peer_connected(peer)
        self._users_scope.run(self.services.users.copy.peer_connected, peer)
        for group in self.groups:
            self.active.add(group.id)
            group.replica.peer_connected(peer)
        self.heartbeat_soon()

    def peer_lost(self, peer: NodeId) -> None:
        """Handle the loss of the data connection to ``peer``."""
        if peer not in self.detector.peers:
            return
        self.note("peer-lost", GroupId(0), f"node {peer}")
        self._heartbeats.active()
        self.heartbeat_soon(URGENT_HEARTBEAT_S)
        self.detector.lost(peer)
        self.timekeeper.forget(peer)
        self.apply_queue.hurry()
        self.rounds.peer_lost(peer)
        self._paxos_host.spares.clear()  # their votes are needed now
        self._hedge(inf)
        self.levels.peer_lost(peer)
        for group in self.groups:
            self.active.add(group.id)
            group.proposals.peer_lost(peer)
            group.replica.peer_lost(peer)
        self.services.supervisor.service_scope(self.services.queries).run(self.services.queries.peer_lost, peer)

    def peer_message(self, peer: NodeId, message: PeerMessage, payload: memoryview) -> bool:
        """Handle a message on a data connection. Return whether ``flush`` is needed.

        On CorgiError "malformed-frame", the driver drops the connection.
        """
        if peer not in self.detector.peers:
            return False
        if type(message) is not Gossip and not self._heartbeats.pace.active:
            self._heartbeats.active()
        news = self.detector.heard(peer)
        short_path = self._short_paths.get(type(message))
        if short_path is None:
            self.apply_queue.hurry()
            self.dispatch.received(peer, message, payload)
            return True
        is_routine = short_path(peer, message, payload)
        return news or not is_routine or self._vote_needs_flush()

    def heartbeat(self, peer: NodeId, message: Heartbeat) -> bool:
        """Handle a heartbeat. Return whether ``flush`` is needed; usually not."""
        queue = self.apply_queue
        queue.deferring = True
        try:
            news = self._heartbeats.received(peer, message)
        finally:
            queue.deferring = False
        if queue.waiting and (news or self.services.delivering.has_readers):
            return queue.hurry()
        return news or self._vote_needs_flush()

    def log_synced(self, records: Sequence[LogRecord]) -> bool:
        """Send the replies and count the votes of these records, which are durable along with all earlier ones.

        Return whether ``flush`` is needed.
        """
        self.durable_to = max(self.durable_to, self._written_to)
        news = not records
        if len(records) > 1:
            self.rounds.open()
        for record in records:
            news = news or record.kind is not RecordKind.ACCEPT
            if record.kind is RecordKind.NODE:
                self._writer_of(record).durable(record)
                continue
            self.durable_to = max(self.durable_to, record.position)
            if record.kind is RecordKind.STORE:
                self._heartbeats.active()
                self.maintenance.stored(record)
                continue
            self._record_written(record)
        if len(records) > 1:
            self.rounds.close()
        return news or self._vote_needs_flush()

    def _vote_needs_flush(self) -> bool:
        """Return whether counting a vote has left any work. Most votes do not complete a majority, and leave none."""
        waiting = self.applier.changed or self._later or self.apply_queue.urgent or self.flush_again
        watching = self.backups.busy or self.snapshots.taking is not None or self.snapshots.due
        if self._paxos_host.hedges and min(self._paxos_host.hedges.values()) < self._deadline:
            return True
        return (
            bool(waiting or watching or self.agenda.ready)
            or self._wake < self._deadline
            or self._heartbeats.at < self._deadline
        )

    def log_written(self, records: Sequence[LogRecord]) -> None:
        """Count these lazy records, which are written but not synced. That is enough for votes in memory groups."""
        self.rounds.open()
        for record in records:
            self._written_to = record.position
            self._record_written(record)
        self.rounds.close()

    def _record_written(self, record: LogRecord) -> None:
        if record.group in self.snapshots.unmarked:
            self.groups[record.group].replica.acceptor.durable(record)
            return  # it was written before the group was dropped
        if self.values.placed(record):
            self.snapshots.moved(record.group)
        if record.release is not None:
            leader, vote = record.release
            assert type(vote) is Accepted
            self.rounds.send_vote(leader, vote, len(record.payload), is_urgent=not record.unhurried)
        self.groups[record.group].replica.durable(record)

    def log_full(self, full: bool) -> None:
        """Record whether the disk is too full for the next segment."""
        self.disk_space.full = full
        self.disk_space.refresh()
        self.heartbeat_soon()
        self.note("disk-full" if full else "disk-has-room", GroupId(0))

    def loop_lag(self, seconds: float) -> None:
        """Record a stall of the driver's event loop. The peers' silence during it means nothing."""
        self.detector.loop_lagged(seconds)

    def client_request(self, session: ClientSession, correlation: int, message: Message, payload: memoryview) -> None:
        self.requests.received(session, correlation, message, payload)

    def client_closed(self, session: ClientSession) -> None:
        self.requests.session_closed(session)

    def client_drained(self, session: ClientSession) -> None:
        self.requests.session_drained(session)

    # -- timers --------------------------------------------------------------------------------------------------------

    def next_deadline(self) -> float | None:
        """Return the latest time at which ``advance`` must be called (monotonic seconds)."""
        deadline = min(
            self._wake,
            self._heartbeats.at,
            self.agenda.next_deadline() if self.agenda.ready else self.agenda.deadline,
            self.scopes.due,
            inf if self.scrubber.reading else self.scrubber.next_at,
            self.outgoing.due,
            self.backfill.due,
            *self._paxos_host.hedges.values(),
        )
        if deadline < self._advanced_at:
            self._overdue.check(deadline, self._deadline, self._advanced_at)
        self._deadline = deadline
        return deadline

    def advance(self) -> None:
        """Run the timers that are due."""
        now = self._advanced_at = self.clock.now()
        self.detector.own_disk(self.wal.unsynced_age())
        if self.apply_queue.waiting:
            self.apply_queue.hurry()
        if self._paxos_host.hedges:
            self._hedge(now)
        if now >= self._heartbeats.at:
            self._beat(now)
        if now >= self.backfill.due:
            self.backfill.advance(now)
            self.repairs.tick(now)
        if now >= self._wake:
            self._wake = float("inf")
            for number in sorted(self.active):
                if not self.groups[number].absent:
                    self.groups[number].replica.tick(now)
            if self.sending:
                self.outgoing.expire(now)
            self.identity.tick(now)
            self.repairs.tick(now)
            self.replay.tick(now)
        self.requests.advance(now)
        if self.backups.busy:
            self._backups_scope.run(self.backups.expire, now)
        self.maintenance.advance(now)
        if now >= self.scrubber.next_at:
            self.scrubber.advance(now)

    def _beat(self, now: float) -> None:
        """Send a heartbeat, and run the checks that have no timers of their own."""
        users = self.services.users
        if users.authority.timers:
            self._heartbeats.active()
        for peer in list(self.rounds.waiting):
            self.rounds.send_waiting(peer)
        if now >= self._race_at:  # a spare may have become the faster follower
            self._race_at = now + RACE_S
            self._paxos_host.spares.clear()
        self.gossip.advance(now)
        self._heartbeats.send(now)
        self._wake = now
        if self.sending:
            self.outgoing.retry_forwards(now)
        self.leadership.check(now)
        self.levels.advance(now)
        if users.authority.callers or users.authority.timers or users.copy.awaited:
            self._users_scope.run(users.tick, now)  # also during a backoff, so that tokens expire
        if self.spread:
            self.announcements.advance(now)
            self.migration.advance(now)

    def _hedge(self, now: float) -> None:
        """Ask the spare followers to vote on the values that are overdue."""
        for number, due_at in list(self._paxos_host.hedges.items()):
            if due_at <= now:
                self.groups[number].replica.proposer.hedge()

    def heartbeat_soon(self, apart_s: float = 0.0) -> None:
        """Send the next heartbeat as soon as possible, but at least ``apart_s`` after the last one."""
        self._heartbeats.soon(apart_s)

    # -- the end of an iteration ---------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Propose or forward the waiting commands, apply chosen values, and send replies and deliveries."""
        self.turns_ended += 1
        self.flush_again = False
        applies = self.apply_queue
        if applies.urgent and applies.deferred:
            applies.resume()
        if self.submitter.shared:
            self.submitter.close()
        if self.sending and self.outgoing.flush() and not self._heartbeats.pace.active:
            self._heartbeats.active()
        self.flush_again |= applies.urgent  # commands held back by the apply queue go out in the next iteration
        if applies.has_worked or applies.urgent:
            applies.flush()
        if self.backups.busy:
            self._backups_scope.run(self.backups.proceed)
        if self.spread and self.sending:
            self._send_remote_outcomes()
        later, self._later = self._later, []
        for owner, call in later:
            if owner is NODE:
                call()
            else:
                self.scopes.call_as(owner, call)
        if self.applier.changed:
            self._report_applied()
        if self.options is not self._flushed_options:
            self._flushed_options = self.options
            self.services.metadata.wake()
        if self.agenda.ready or self.agenda.deadline < inf:
            self.agenda.flush()
        self._maintenance_left = self.maintenance.flush()

    def _report_applied(self) -> None:
        applied, self.applier.changed = self.applier.changed, set()
        self.changes.recent |= applied
        if META_GROUP in applied:
            self.roster.refresh()
        for number in sorted(applied):
            self.requests.applied(self.groups[number])

    def _send_remote_outcomes(self) -> None:
        """Send outcomes to the origins that do not host the group."""
        for number in sorted(self.sending):
            group = self.groups[number]
            if group.remote and not group.absent:
                for peer, message in group.remote.take(group.id, group.machine):
                    self.network.send(peer, message)

    @property
    def unflushed(self) -> bool:
        """Whether ``flush`` must be called again in the next iteration, because it has left or caused more work."""
        return self.flush_again or self._maintenance_left or self.apply_queue.urgent or bool(self._later)

    # -- for services and drivers --------------------------------------------------------------------------------------

    def group_of(self, topic: TopicId, partition: int) -> GroupId:
        """Return a partition's group. Raises CorgiError "unknown-topic" or "unknown-partition"."""
        return self.meta.topics.group_of(topic, partition)

    def status(self) -> StatusReply:
        """Return the node's status and counters."""
        return status_reply(self, self.clock.now() - self._started_at, self.requests.counters())

    def peer_status(self) -> list[tuple[NodeId, bool, float, float]]:
        """Return (node, connected, seconds of silence, clock offset in ms) for each peer."""
        return [(peer, up, silent_s, self.timekeeper.offset_ms(peer)) for peer, up, silent_s in self.detector.status()]

    def stop(self, timeout_s: float = STOP_PATIENCE_S) -> None:
        """Start a graceful shutdown. ``stopped`` becomes True once all groups are handed over, or on timeout."""
        self.stopping = True
        self.leadership.stop(timeout_s)
        self.requests.stopping()
        self.heartbeat_soon()

    def send(self, peer: NodeId, message: PeerMessage, payload: Buffer = b"") -> None:
        self.network.send(peer, message, payload)

    def _leader_changed(self, group: Group) -> None:
        self.announcements.leader_changed(group)
        self.witness.epoch_applied(group.id)
        self.requests.leader_changed(group)

    def linked(self, peer: NodeId) -> bool:
        return self.detector.linked(peer)
