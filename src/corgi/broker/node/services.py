"""Construction and registration of a node's services. A new service is added here and nowhere else."""

from functools import partial
from typing import Any, Protocol, override

from corgi.base.auth.access import Kind, Operation
from corgi.base.cluster.command import Buffer
from corgi.base.ids import NodeId, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.access.entries import Entry
from corgi.broker.consumers import queries as consumers
from corgi.broker.consumers.classic.commits import ClassicCommits
from corgi.broker.consumers.classic.groups import ClassicGroups
from corgi.broker.consumers.commits import Commits
from corgi.broker.consumers.consumer_members import ConsumerMembers
from corgi.broker.consumers.coordinator import Coordinator
from corgi.broker.consumers.expiry import GroupExpiry
from corgi.broker.consumers.group_configs import GroupConfigs
from corgi.broker.consumers.idle_groups import IdleGroups
from corgi.broker.consumers.idleness import IdlenessReader
from corgi.broker.consumers.pages import CursorPages
from corgi.broker.consumers.requests import GroupRequests
from corgi.broker.consumers.share_groups import ShareGroups
from corgi.broker.consumers.share_offsets import ShareOffsets
from corgi.broker.consumers.started_groups import StartedGroups
from corgi.broker.consumers.terms import Terms
from corgi.broker.consumers.waiting import waiting_query
from corgi.broker.delays.debouncing import Debouncing
from corgi.broker.delays.deduplication import (
    FIRSTS,
    HOLDER,
    PUBLISHED,
    REFUSING,
    UNIQUE_FIRST,
    UNIQUE_JOB,
    Deduplication,
)
from corgi.broker.delays.early import EarlyRelease
from corgi.broker.delays.release import Release
from corgi.broker.delays.replanning import Replanning
from corgi.broker.delays.requests import STARTED, TIMER, TIMERS, DelayRequests
from corgi.broker.delays.schedule_moves import SCHEDULE_COPIES, ScheduleMoves
from corgi.broker.delays.schedule_requests import SCHEDULES, ScheduleRequests
from corgi.broker.delays.scheduler import Scheduler
from corgi.broker.delays.splitting import Splitter
from corgi.broker.delays.timer_names import TimerNames
from corgi.broker.delays.together import PublishingTogether
from corgi.broker.election.liveness import LivenessChecks
from corgi.broker.key_index.first_values import FirstValues
from corgi.broker.key_index.lookups import KeyLookups
from corgi.broker.key_index.newest import NewestMessages
from corgi.broker.key_index.service import KeyIndexes
from corgi.broker.key_index.shadowed import find_shadowed, shadow_query
from corgi.broker.membership.moves import ReplicaMover
from corgi.broker.membership.requests import MembershipRequests
from corgi.broker.messages.fetch import Fetches
from corgi.broker.messages.job_reads import JobReads
from corgi.broker.messages.job_writes import JobWrites
from corgi.broker.messages.mirrors import Mirrors
from corgi.broker.messages.produce import Produces
from corgi.broker.messages.producer_expiry import ProducerExpiry
from corgi.broker.messages.producer_requests import ProducerRequests
from corgi.broker.messages.relayed_reads import RelayedReads, RelayedReadServer
from corgi.broker.messages.subscriptions import Subscriptions
from corgi.broker.node.parts import MembershipParts, RecoveryParts
from corgi.broker.node.supervised_peers import SupervisedPeers
from corgi.broker.node.supervisor import Supervisor
from corgi.broker.node_requests import NodeRequests
from corgi.broker.objects.requests import StoreRequests
from corgi.broker.objects.service import ObjectStorage
from corgi.broker.paxos_groups.object_reads import ObjectReads
from corgi.broker.paxos_groups.object_stores import ObjectStores
from corgi.broker.paxos_groups.values import Values
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.peers.memory_limit import MemoryLimit
from corgi.broker.queues.endings import Endings
from corgi.broker.queues.filtering.service import Filtering
from corgi.broker.queues.flows.leader import Tools
from corgi.broker.queues.flows.name_holders import NameHolders
from corgi.broker.queues.flows.names import JobNames
from corgi.broker.queues.flows.service import Flows
from corgi.broker.queues.flows.steps_topics import StepsTopics
from corgi.broker.queues.inspection import Inspection
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.lookup import Lookup
from corgi.broker.queues.management import Management
from corgi.broker.queues.outcomes.batch_ids import BatchIds
from corgi.broker.queues.outcomes.copies import JobCopies
from corgi.broker.queues.outcomes.notes import EndingNotes
from corgi.broker.queues.outcomes.own_inquiries import reports_of
from corgi.broker.queues.outcomes.service import JobOutcomes
from corgi.broker.queues.outcomes.sources import Readers
from corgi.broker.queues.outcomes.wake_ups import ENDED_BLOCKS, BatchWakeUps
from corgi.broker.queues.polls import Polls
from corgi.broker.queues.rate_shares import BACKLOGS, RateShares
from corgi.broker.queues.revocations import Revocations
from corgi.broker.queues.sessions import WorkerSessions
from corgi.broker.queues.settlement.dead_letters import DeadLetters
from corgi.broker.queues.settlement.expiry import Expiry
from corgi.broker.queues.settlement.leasing import Leasing
from corgi.broker.queues.settlement.limits import Limits
from corgi.broker.queues.settlement.overtaken import OvertakenGroups
from corgi.broker.queues.settlement.receipts import Receipts
from corgi.broker.queues.settlement.retention_holds import RetentionHolds
from corgi.broker.queues.settlement.settling import Settling
from corgi.broker.queues.shares.service import Shares
from corgi.broker.queues.steering.backoffs import Backoffs
from corgi.broker.queues.steering.batch_cancellation import BatchCancellations
from corgi.broker.queues.steering.bulk_cancellation import BulkCancellations
from corgi.broker.queues.steering.cancellation import Cancellations
from corgi.broker.queues.steering.job_lists import JobLists
from corgi.broker.queues.steering.joint_cancellation import JointCancellations
from corgi.broker.queues.steering.notice_checks import NoticeChecks
from corgi.broker.queues.storage.queue_files import QueueFiles
from corgi.broker.queues.takeovers import Takeovers
from corgi.broker.queues.top import HotQueues
from corgi.broker.queues.workers import continuing_jobs
from corgi.broker.service.answers import Answers, QueryKind
from corgi.broker.service.barriers import Barriers
from corgi.broker.service.boundaries import Boundaries
from corgi.broker.service.delivering import DeliveryService
from corgi.broker.service.end_notices import EndNotices
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.kept_jobs import KeptJobs
from corgi.broker.service.misplaced_keys import MisplacedKeyLog
from corgi.broker.service.new_producers import LOG_TIME, NewProducers
from corgi.broker.service.peer_handlers import PeerReceiver
from corgi.broker.service.producer_names import PRODUCER_NAME, ProducerNameLog
from corgi.broker.service.queries import Queries
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.sleeps import Sleeps
from corgi.broker.service.topic_sizes import SIZES, TopicSizes
from corgi.broker.spool.spools import Spools
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.topics.administration import Administration
from corgi.broker.topics.chunking import Chunking
from corgi.broker.topics.compaction import Compaction
from corgi.broker.topics.deletions import Deletions
from corgi.broker.topics.filters import GroupFilters
from corgi.broker.topics.metadata import MetadataQueries
from corgi.broker.topics.offloading import Offloading
from corgi.broker.topics.offsets import PLACES, OffsetQueries
from corgi.broker.topics.propagation import OPENED
from corgi.broker.topics.reclaiming import Reclaiming
from corgi.broker.topics.requests import TopicRequests
from corgi.broker.topics.retention import Retention
from corgi.broker.topics.stored_sizes import StoredSizes
from corgi.broker.topics.time_lookups import TimeLookups
from corgi.broker.trace.provenance import provenances
from corgi.broker.trace.service import Traces
from corgi.broker.trace.submitted_jobs import JobHistory
from corgi.broker.transactions import queries as transactions
from corgi.broker.transactions.requests import TransactionRequests
from corgi.broker.users.events import OwnEvents
from corgi.broker.users.guard import Guard
from corgi.broker.users.renewal_claims import ClaimTable, RenewalClaims
from corgi.broker.users.service import Users
from corgi.core.paxos.messages import PeerMessage
from corgi.wire.messages import StatusReply

# The kinds of queries that nodes send to each other.
KINDS: tuple[QueryKind[Any, Any], ...] = (
    *consumers.KINDS,
    *transactions.KINDS,
    PLACES,
    LOG_TIME,
    PRODUCER_NAME,
    TIMER,
    TIMERS,
    STARTED,
    PUBLISHED,
    REFUSING,
    FIRSTS,
    HOLDER,
    UNIQUE_FIRST,
    UNIQUE_JOB,
    SCHEDULES,
    SCHEDULE_COPIES,
    OPENED,
    BACKLOGS,
    ENDED_BLOCKS,
    SIZES,
)


class NodeParts(ServiceHost, Protocol):
    """The parts of a node that ``Services`` passes to individual services."""

    detector: FailureDetector
    disk_space: DiskSpace
    values: Values
    object_stores: ObjectStores
    membership: MembershipParts
    recovery: RecoveryParts
    incarnations: dict[NodeId, bytes]

    def send(self, peer: NodeId, message: PeerMessage, payload: Buffer = b"") -> None: ...

    @override
    def linked(self, peer: NodeId) -> bool: ...

    def heartbeat_soon(self, apart_s: float = 0.0) -> None: ...

    def status(self) -> StatusReply: ...


def _votes(node: NodeParts, member: NodeId) -> bool:
    """Return whether a member is known to vote. A peer whose disk is full is barred too, but only from leading."""
    if member == node.options.node:
        return node.recovery.identity.voting
    view = node.detector.peers.get(member)
    return view is not None and view.has_heartbeat and (view.full or not view.barred)


class Services:
    """The services by name, for each other and for the protocols. ``registered`` lists all of them in call order."""

    def __init__(self, node: NodeParts) -> None:
        self.host: ServiceHost = node
        self.memory = MemoryLimit(node.detector, node.note)
        self.router = PartitionRouter(node, self.memory)
        self.barriers = Barriers(node)
        self.sleeps = Sleeps(node)
        self.users = Users(node, node.send, partial(_votes, node))
        self._claims = ClaimTable(node)
        self._idleness = IdlenessReader(node)
        shadows = shadow_query(lambda: self.key_indexes)
        self.answers = Answers(
            node, node.send, (*KINDS, self._claims.kind, self._idleness.kind, shadows, waiting_query(node))
        )
        self.queries = Queries(node, node.send, self.answers)
        self.misplaced_keys = MisplacedKeyLog(node)
        self.topic_sizes = TopicSizes(node, self.queries)
        self.router.check_size = self.topic_sizes.check
        self.producer_names = ProducerNameLog(node, self.queries)
        producers = NewProducers(node, self.queries)
        self.administration = Administration(node, self.queries, self.sleeps, node.options.memory_groups)
        self.compaction = Compaction(node, node.values.read)
        self.compaction.is_full = self.topic_sizes.is_full
        self.compaction.find_shadowed = partial(find_shadowed, self.queries, shadows)
        self.kept_jobs = KeptJobs()
        self.reclaiming = Reclaiming(node, self.sleeps, node.values.read, self.kept_jobs)
        self.chunking = Chunking(
            node,
            node.values.read_many,
            provenances,
            lambda log: self.compaction.is_at_work(log) or self.reclaiming.is_at_work(log),
            lambda group: not any(map(node.disk_space.is_full, group.replica.replicas)),
        )
        self.compaction.is_chunked = self.chunking.is_copying
        self.object_storage = ObjectStorage(node, node.object_stores, node.values, node.detector.store_reach)
        self.offloading = Offloading(
            node, self.sleeps, self.object_storage, node.values, provenances, self.chunking.is_copying
        )
        self.liveness = LivenessChecks(node, node.detector, node.heartbeat_soon)
        object_reads = ObjectReads(node.values.objects, node.clock)
        self.delivering = DeliveryService(node, node.values.read, node.values.read_cached, object_reads)
        self.produces = Produces(node, self.router)
        self.spools = Spools(node, self.router)
        self.fetches = Fetches(node, self.router, self.barriers, self.delivering.polls)
        self.subscriptions = Subscriptions(node, self.router, self.barriers, self.delivering.pushes)
        self.metadata = MetadataQueries(node, self.administration, self.barriers)
        self.transactions = TransactionRequests(
            node, self.router, self.queries, producers, self.producer_names, lambda: node.disk_space.restricted
        )
        self.terms = Terms(node, self.queries)
        configs = GroupConfigs(node, self.queries, self.sleeps)
        self.group_configs = configs
        self.share_groups = ShareGroups(node, self.terms, configs)
        self.coordinator = Coordinator(node, self.queries, self.terms, self.share_groups)
        self.administration.when_opened = self.coordinator.topics_changed
        self.started_groups = StartedGroups(node, self.queries)
        self.classic = ClassicGroups(node, self.terms, self.share_groups)
        self.classic_commits = ClassicCommits(node, self.router, self.queries, self.terms, self.classic)
        self.consumer_members = ConsumerMembers(node, self.terms, configs)
        self.share_offsets = ShareOffsets(node, self.router, self.queries, self.share_groups, configs)
        self.filters = GroupFilters(node, self.administration)
        self.groups = GroupRequests(
            node,
            self.router,
            self.queries,
            self.delivering.pushes,
            self.terms,
            self.coordinator,
            self.classic,
            self.share_groups,
            self.filters,
            self.sleeps,
        )
        self.idle_groups = IdleGroups(
            node, self.queries, self._idleness, self.terms, self.groups.deletions, self.filters
        )
        self.key_indexes = KeyIndexes(node, self.delivering)
        self.queue_files = QueueFiles(node, self.key_indexes, self.delivering)
        self.led_partitions = LedPartitions(node, self.router, self.delivering, self.key_indexes, self.queue_files)
        lookup = Lookup(node, node.values.read, self.led_partitions.opened)
        letters = DeadLetters(node, node.values.read, self.administration)
        self.end_notices = EndNotices(node, node.values.read, self.led_partitions.opened)
        self.revocations = Revocations(node)
        endings = Endings(node, self.led_partitions, self.revocations, self.end_notices, letters)
        self.boundaries = Boundaries(node, node.values.read)
        holds = RetentionHolds(node, self.led_partitions, lambda: node.disk_space.restricted)
        self.limits = Limits(
            node,
            self.router,
            self.led_partitions,
            endings,
            node.timekeeper.deletion_ms,
            self.boundaries,
            holds,
        )
        self.retention = Retention(
            node,
            node.timekeeper.deletion_ms,
            self.boundaries,
            lambda group, log, start: self.flows.hold_results(group, log, holds.hold(group, log, start)),
            node.disk_space.history_limits,
        )
        self.expiry = Expiry(node, self.led_partitions, endings)
        self.rate_shares = RateShares(node, self.led_partitions, self.queries)
        self.hot_queues = HotQueues(node, self.led_partitions, lookup)
        self.leasing = Leasing(node, self.led_partitions, letters)
        self.queues = WorkerSessions(node, self.led_partitions, self.revocations, self.leasing)
        receipts = Receipts(node, self.leasing)
        self.settling = Settling(
            node,
            self.router,
            self.led_partitions,
            receipts,
            letters,
            endings,
            self.queues.heard,
            self._audit,
        )
        self.polls = Polls(node, self.led_partitions, self.leasing)
        self.time_lookups = TimeLookups(node, self.delivering.values)
        self.relayed_reads = RelayedReads(node, node.send, node.linked)
        relay_server = RelayedReadServer(
            node, node.send, self.router, self.barriers, self.fetches, self.time_lookups.find
        )
        self.shares = Shares(
            node, self.led_partitions, configs.share_settings, configs.load, self.leasing, self.time_lookups.find,
            self.groups.changes.latest_start,
        )  # fmt: skip
        offsets = OffsetQueries(node, self.router, self.queries, self.barriers, self.time_lookups)
        self.movers = ReplicaMover(
            node,
            node.membership.replica_sets.change,
            node.linked,
            lambda peer: node.disk_space.is_full(peer) or peer in self.memory.full_nodes,
            lambda: self.spools.gauges()["spool_bytes"] > 0,
            node.membership.loads,
        )
        self.node_requests = NodeRequests(node.status, node.membership.levels.raise_now)
        membership = MembershipRequests(node, self.barriers, self.movers, node.incarnations)
        self.administration.check_memory = self.memory.check
        self.administration.groups_for = membership.groups_for
        self.administration.load_of = node.membership.loads.of
        self.administration.preferred_leader = node.membership.roster.preferred_of
        self.traces = Traces(
            node, self.router, self.barriers, self.producer_names, node.values.read, node.values.in_memory,
            self._holders, self._has_takers, self._continuing,
            self.key_indexes.search,
        )  # fmt: skip
        history = JobHistory(node, self.traces.indexes, node.values.read)
        readers = Readers(lookup, NewestMessages(self.key_indexes, self.delivering), history)
        copies = JobCopies(node, readers)
        steps = StepsTopics(node, self.administration)
        reports = partial(reports_of, node, self.led_partitions, self.revocations, readers)
        holders = NameHolders(node, reports, readers.history)
        flow_tools = Tools(
            node, self.led_partitions, self.sleeps, readers.results, lookup, endings, steps, reports, holders
        )
        self.flows = Flows(flow_tools, self.router, node.values.read)
        cancellations = Cancellations(node, self.led_partitions, endings, copies.messages_of)
        self.scheduler = Scheduler(node, self.users, ScheduleMoves(node, self.queries))
        schedules = ScheduleRequests(node, self.router, self.queries, self.users)
        self.replanning = Replanning(node)
        self.timer_names = TimerNames(node, node.values.read)
        self.deduplication = Deduplication(node, self.router, self.queries, self.timer_names)
        self.key_lookups = KeyLookups(node, self.router, self.key_indexes, self.delivering)
        self.mirrors = Mirrors(
            node, self.router, self.barriers, self.led_partitions.in_flight, self.transactions.prepared.waiting_since
        )
        self.splitter = Splitter(node, self.delivering)
        self.release = Release(node, self.delivering.values, self.scheduler, self.splitter)
        self.supervisor = Supervisor(
            node,
            {
                "corgi.broker.consumers": (self.terms,),
                "corgi.broker.delays": (self.release, self.scheduler),
                "corgi.broker.objects": (self.object_storage,),
                "corgi.broker.queues": (self.led_partitions,),
                "corgi.broker.transactions": (self.transactions,),
            },
        )
        self.peer_receivers: tuple[PeerReceiver, ...] = (
            SupervisedPeers(self.answers, self.supervisor.request_scope("query")),
            SupervisedPeers(self.queries, self.supervisor.service_scope(self.queries)),
            SupervisedPeers(relay_server, self.supervisor.request_scope("relayed read")),
            SupervisedPeers(self.relayed_reads, self.supervisor.service_scope(self.relayed_reads)),
            SupervisedPeers(self.users.copy, self.supervisor.service_scope(self.users)),
        )
        self.periodic: tuple[Service, ...] = (self.replanning, self.retention, self.compaction)  # see ``maintenance``
        self.registered: tuple[Service, ...] = (
            self.metadata,
            self.router,
            self.barriers,
            self.sleeps,
            self.queries,
            self.topic_sizes,
            self.liveness,
            self.delivering,
            self.subscriptions,
            self.fetches,
            self.relayed_reads,
            self.produces,
            self.spools,
            self.mirrors,
            JobReads(node, self.barriers, self.delivering.values, self.users.why_suspended, self.kept_jobs),
            JobWrites(node, self.router, self.users),
            offsets,
            StoredSizes(node, self.barriers),
            self.time_lookups,
            Deletions(node, self.router, offsets),
            self.administration,
            TopicRequests(self.administration),
            self.filters,
            self.reclaiming,
            self.chunking,
            self.object_storage,
            StoreRequests(node, self.object_storage),
            self.offloading,
            ProducerExpiry(node),
            self.transactions,
            self.terms,
            self.classic,
            self.coordinator,
            self.groups,
            self.idle_groups,
            self.started_groups,
            GroupExpiry(
                node,
                self.queries,
                self.terms,
                self.groups.changes,
                self.groups.deletions,
                self.groups.resets,
                self.idle_groups,
            ),
            Commits(node, self.router),
            CursorPages(node, self.router, self.queries),
            self.traces,
            self.key_indexes,
            self.key_lookups,
            FirstValues(node, self.router, self.key_indexes),
            self.queue_files,
            self.led_partitions,
            self.queues,
            self.settling,
            self.leasing,
            self.polls,
            Inspection(node, self.led_partitions, self.key_indexes),
            self.revocations,
            Management(node, self.led_partitions, self.revocations, endings, self.end_notices),
            JobLists(node, self.led_partitions),
            cancellations,
            JobOutcomes(
                node,
                self.led_partitions,
                self.barriers,
                self.sleeps,
                readers,
                copies,
                cancellations.cancel,
                JointCancellations(node, self.led_partitions, endings, copies),
                self.revocations,
                self.flows,
            ),
            self.flows,
            JobNames(flow_tools, self.flows, self.router),
            EndingNotes(node, self.led_partitions),
            BatchIds(node, self.led_partitions, readers.results),
            BatchWakeUps(node, self.led_partitions, self.sleeps, self.queries, readers.results),
            BulkCancellations(node, self.led_partitions, endings, self.end_notices, node.values.read),
            BatchCancellations(node, self.led_partitions, endings, copies, node.values.read),
            NoticeChecks(node, lambda: node.disk_space.restricted),
            Backoffs(node, self.led_partitions, self.flows),
            OvertakenGroups(node, self.router, self.led_partitions, endings),
            Filtering(node, self.led_partitions, self.sleeps),
            self.limits,
            self.hot_queues,
            self.shares,
            self.share_groups,
            DelayRequests(node, self.router, self.queries, self.end_notices),
            self.release,
            self.splitter,
            EarlyRelease(node, self.router, self.delivering),
            self.deduplication,
            PublishingTogether(node, self.router, self.queries, self.end_notices, self.timer_names),
            Debouncing(node, self.router, self.queries, self.timer_names, node.values.read),
            schedules,
            Takeovers(node, self.led_partitions, self.queues, schedules, _may_write, self._audit),
            self.scheduler,
            ProducerRequests(node, producers, self.producer_names),
            self.node_requests,
            membership,
            self.movers,
            OwnEvents(node, self.router, self.barriers, self.delivering.polls, self.users.authority),
            RenewalClaims(self.users.authority, self.queries, self._claims),
            self.users,
        )

    def _audit(self, client: ClientSession, entry: Entry) -> None:
        if isinstance(client, Guard):
            self.users.changes.audit(client.caller, entry)

    def _holders(self, topic: TopicId, partition: int, offset: int) -> list[tuple[str, str]]:
        """Return each consumer group and worker that has the message in flight, if this node leads its partition."""
        led = self.led_partitions.partitions.get((topic, partition))
        works = {} if led is None else led.works
        return [(name, worker) for name, work in works.items() if (worker := work.holder_of(offset))]

    def _has_takers(self, topic: TopicId, partition: int, group: str) -> bool:
        """Return whether a consumer group polls a partition that this node leads, or has timed leases there."""
        led = self.led_partitions.partitions.get((topic, partition))
        work = None if led is None else led.works.get(group)
        return work is not None and bool(work.pooled or work.shares or work.timed.leases)

    def _continuing(self, topic: TopicId, partition: int, group: str) -> set[int]:
        """Return the jobs that run although a consumer group has acknowledged them, if this node leads them."""
        led = self.led_partitions.partitions.get((topic, partition))
        work = None if led is None else led.works.get(group)
        return set() if work is None else set(continuing_jobs(work))


def _may_write(client: ClientSession, topic: str) -> bool:
    return not isinstance(client, Guard) or client.caller.may(Operation.WRITE, Kind.TOPIC, topic)
