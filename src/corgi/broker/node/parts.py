"""The parts that keep a node's replicas running, in one class for each subpackage of the broker.

The classes only build and hold their parts. A part is built after those that it calls. The few calls in the other
direction are callbacks.
"""

from collections.abc import Callable

from corgi.base.ids import NodeId
from corgi.base.ports import Snapshots
from corgi.broker.election.gossip import GossipDriver
from corgi.broker.election.leadership import Leadership
from corgi.broker.membership.announcements import Announcements
from corgi.broker.membership.feature_levels import FeatureLevels
from corgi.broker.membership.loads import GroupLoads
from corgi.broker.membership.meta_sync import MetaSync
from corgi.broker.membership.migration import Migration
from corgi.broker.membership.promised_copies import PromisedCopies
from corgi.broker.membership.replica_sets import ReplicaSets
from corgi.broker.membership.roster import Roster
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.known_sets import KnownSets
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.paxos_groups.values import Values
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
from corgi.broker.replication.reads import Reads
from corgi.broker.replication.rounds import Rounds
from corgi.broker.replication.submitter import Submitter
from corgi.broker.storage.catch_up import CatchUp
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.storage.log_carrier import LogCarrier
from corgi.broker.storage.repair import Repairs
from corgi.broker.storage.restart_work import RestartWork
from corgi.broker.storage.scrub import Scrubber
from corgi.broker.storage.segment_rewriting import SegmentRewriter
from corgi.broker.storage.snapshots import Snapshotter
from corgi.broker.time.elapsed import ElapsedTime
from corgi.broker.time.timekeeper import Timekeeper


class ReplicationParts:
    """Admitting, proposing, forwarding and applying commands."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        disk_space: DiskSpace,
        values: Values,
        *,
        leader_changed: Callable[[Group], None],
        meta_applied: Callable[[], None],
    ) -> None:
        self.elapsed = ElapsedTime(ctx)
        self.restart_work = RestartWork(ctx.options.all_groups, ctx.options.restart_work_max)
        self.submitter = Submitter(ctx, disk_space)
        self.applier = Applier(ctx, self.submitter, values, self.restart_work, leader_changed, meta_applied)
        self.rounds = Rounds(ctx)
        self.reads = Reads(ctx, self.submitter, self.rounds)
        self.apply_queue = ApplyQueue(ctx, self.applier, self.reads.waiting)
        self.outgoing = Outgoing(ctx, detector, disk_space, self.apply_queue, self.elapsed, self.rounds)


class StorageParts:
    """Snapshots, segment rewriting, scrubbing, repair, and serving a lagging peer."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        disk_space: DiskSpace,
        values: Values,
        known_sets: KnownSets,
        replication: ReplicationParts,
        port: Snapshots | None,
        *,
        add_groups: Callable[[int], None],
        reaffirm_identity: Callable[[], None],
    ) -> None:
        self.port = port
        self.snapshots = Snapshotter(
            ctx, disk_space, values, replication.apply_queue.forget, add_groups, port, replication.restart_work
        )
        self.catch_up = CatchUp(values, ctx.network, ctx.options.chunk_bytes)
        self.repairs = Repairs(ctx, detector, disk_space, values, self.snapshots, known_sets, self.catch_up)
        self.rewriter = SegmentRewriter(ctx, disk_space, values, self.snapshots, self.repairs)
        self.scrubber = Scrubber(ctx, self.snapshots, self.repairs, reaffirm_identity)


class RecoveryParts:
    """Whether the node may vote, snapshot installation, backfill, and Paxos groups that an exception has stopped."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        disk_space: DiskSpace,
        values: Values,
        known_sets: KnownSets,
        local_groups: LocalGroups,
        replication: ReplicationParts,
        storage: StorageParts,
        *,
        meta_applied: Callable[[], None],
        successors_of: Callable[[Group], list[NodeId]],
    ) -> None:
        submitter = replication.submitter
        applier = replication.applier
        snapshots = storage.snapshots
        self.peer_disks = PeerDisks(ctx)
        self.replay = Replay(ctx, applier)
        self.identity = Identity(
            ctx, submitter, snapshots, known_sets, local_groups, self.peer_disks, values, self.replay, applier
        )
        self.witness = Witness(ctx, local_groups, self.identity)
        self.backfill = Backfill(ctx, disk_space, values, snapshots, storage.repairs, local_groups)
        self.installs = SnapshotInstaller(
            ctx,
            detector,
            submitter,
            values,
            applier,
            snapshots,
            storage.repairs,
            local_groups,
            self.replay,
            self.identity,
            self.backfill,
            meta_applied,
            storage.catch_up,
            storage.port,
        )
        carrier = LogCarrier(ctx, disk_space, values, snapshots)
        self.stopped_groups = StoppedGroups(ctx, detector, applier, self.replay, snapshots, carrier, successors_of)


class MembershipParts:
    """The list of nodes, replica sets, moves and feature levels."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        disk_space: DiskSpace,
        values: Values,
        local_groups: LocalGroups,
        replication: ReplicationParts,
        storage: StorageParts,
        recovery: RecoveryParts,
        *,
        add_groups: Callable[[int], None],
        peer_lost: Callable[[NodeId], None],
        leader_changed: Callable[[Group], None],
    ) -> None:
        self.replica_sets = ReplicaSets(ctx, detector, recovery.backfill)
        self.announcements = Announcements(ctx, detector, disk_space, local_groups, self.replica_sets)
        self.roster = Roster(
            ctx, detector, recovery.peer_disks, storage.repairs, local_groups, self.announcements, add_groups, peer_lost
        )
        self.meta_sync = MetaSync(ctx, detector, replication.applier, self.roster)
        self.levels = FeatureLevels(ctx, replication.submitter, self.roster, recovery.peer_disks.has_met)
        self.loads = GroupLoads(ctx, lambda: values.counting)
        self.promised_copies = PromisedCopies(ctx, local_groups, recovery.backfill)
        self.migration = Migration(
            ctx,
            values,
            replication.applier,
            storage.snapshots,
            storage.repairs,
            local_groups,
            recovery.replay,
            recovery.identity,
            self.meta_sync,
            self.promised_copies,
            leader_changed,
        )


class ElectionParts:
    """Gossip, which nodes make progress, and leadership transfer."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        disk_space: DiskSpace,
        timekeeper: Timekeeper,
        local_groups: LocalGroups,
        recovery: RecoveryParts,
        roster: Roster,
    ) -> None:
        identity = recovery.identity
        self.gossip = GossipDriver(
            ctx, detector, timekeeper, disk_space, recovery.peer_disks, local_groups, identity, roster
        )
        self.progress = Progress(ctx, detector, lambda: local_groups.here)
        self.leadership = Leadership(ctx, detector, self.progress, disk_space, local_groups, identity, roster)
