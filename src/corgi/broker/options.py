"""The options of a node, as one frozen object."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from corgi.base import levels
from corgi.base.ids import GroupId, NodeId
from corgi.base.levels import Level
from corgi.base.limits import (
    APPLY_PER_TURN,
    CLOCK_HOLD_S,
    FLIGHT_BYTES_MAX,
    GROUPS_DEFAULT,
    IDLE_AFTER_S,
    KEYS_BYTES_MAX,
    MIB,
    PRODUCER_IDLE_S,
    PROMISE_CHUNK_BYTES,
    RESTART_WORK_MAX,
    RISE_AFTER_S,
    SCRUB_BYTES_S,
    SCRUB_PAUSE_S,
    SMALL_BYTES,
    SPOOL_BYTES,
    SUSPICION_S,
    TAIL_BYTES_MAX,
    VALUE_BYTES_MAX,
    WINDOW_SLOTS,
)
from corgi.core.paxos.learner import FAR_SLOTS


@dataclass(frozen=True, slots=True)
class NodeOptions:
    """``cluster`` and ``incarnation`` have 16 bytes. ``boot`` grows with every start. Times are in seconds."""

    node: NodeId
    cluster: bytes
    incarnation: bytes
    boot: int
    members: tuple[NodeId, ...]  # all nodes
    groups: int = GROUPS_DEFAULT
    memory_groups: int = 0  # numbered after the durable groups
    suspicion_s: float = SUSPICION_S
    warm_up_s: float = 0.0  # for how long after its start clients may be unable to reach the node
    idle_after_s: float = IDLE_AFTER_S
    recovering: bool = False
    memory_lost: str = ""  # the name of a power loss from which the memory groups have not recovered yet
    level: Level = levels.FIRST  # the feature level recorded in the data folder
    gone: tuple[NodeId, ...] = ()  # members that this feature level does not wait for
    rise_after_s: float = RISE_AFTER_S  # how long a downgrade stays possible before the level is raised automatically
    addresses: Mapping[NodeId, tuple[str, int]] = field(default_factory=dict)
    reached: Mapping[NodeId, tuple[str, int]] = field(default_factory=dict)  # the addresses between nodes
    # the addresses for Kafka clients, by listener
    kafka: Mapping[str, Mapping[NodeId, tuple[str, int]]] = field(default_factory=dict)
    replace_after_s: float = 600.0  # after this much downtime, a node's replicas move to other nodes if possible
    move_bytes_per_s: int = 32 * MIB  # rate limit for copying the older values of groups that move here
    load_smoothing_s: float = 300.0  # the time constant of a Paxos group's average traffic
    imbalance_traffic_min: int = 1 * MIB  # per second; smaller differences between nodes move no leader
    imbalance_bytes_min: int = 1024 * MIB  # smaller differences between nodes move no replica
    labels: Mapping[NodeId, str] = field(default_factory=dict)
    certificate_names: Mapping[NodeId, str] = field(default_factory=dict)  # of members without the default name
    joins_need_certificate: bool = False
    window_slots: int = WINDOW_SLOTS
    tail_bytes_max: int = TAIL_BYTES_MAX
    value_bytes_max: int = VALUE_BYTES_MAX  # merging stops here; a larger command becomes a value of its own
    flight_bytes_max: int = FLIGHT_BYTES_MAX  # senders wait while more than this is unanswered
    small_bytes: int = SMALL_BYTES  # smaller values and messages never wait for flow control
    apply_per_turn: int = APPLY_PER_TURN
    snapshot_segments: int = 2  # the minimum amount of log between two snapshots of a group
    restart_work_max: int = RESTART_WORK_MAX  # snapshots are taken earlier if a restart would have more work than this
    chunk_bytes: int = PROMISE_CHUNK_BYTES  # per message with the values of several slots, unless one is larger
    far_slots: int = FAR_SLOTS  # a node that lags further prefers a snapshot, if that is smaller
    rewrite_below: float = 0.6  # a segment with a smaller live fraction is rewritten
    rewrite_bytes_per_s: int = 8 * MIB
    spool_bytes: int = SPOOL_BYTES
    trace_bytes: int = 16 * MIB  # retention of consumer groups' trace records, per Paxos group
    retention_interval_s: float = 1.0  # how often a leader checks retention by age and size
    clock_hold_s: float = CLOCK_HOLD_S  # how long a forward step of the date must last before it is acted on
    producer_idle_s: float = PRODUCER_IDLE_S
    compaction_interval_s: float = 1.0  # how often a leader checks for partitions to compact
    compaction_bytes_per_s: int = 8 * MIB  # read rate
    compaction_bytes_min: int = 1 * MIB  # uncompacted bytes in a partition before compaction starts
    compaction_keys_bytes_max: int = KEYS_BYTES_MAX
    chunking_bytes: int = 1 * MIB  # the batches of one chunk; 0 makes no chunks
    chunking_batches_min: int = 64  # of a chunk that is not full
    chunking_after_s: float = 30.0  # how long batches wait that are not tiny, or that may be deleted soon
    chunking_bytes_per_s: int = 8 * MIB  # unless the backlog grows; small batches count extra
    object_store: str = ""  # this node's own setting of the location
    object_hold_s: float = 6 * 3600.0  # after its start, a node deletes only the objects that it has uploaded
    object_bytes: int = 8 * MIB  # an object is full with this many bytes of batches
    offload_bytes_per_s: int = 32 * MIB  # unless the backlog grows
    scrub_bytes_s: int = SCRUB_BYTES_S  # read rate for verifying sealed segments; 0 disables scrubbing
    scrub_pause_s: float = SCRUB_PAUSE_S  # between two passes
    accept_lost_votes: bool = False  # the operator lets a single-node cluster continue after losing votes
    accept_lost_memory: bool = False  # the same for memory groups in which a majority has lost votes
    accept_lost_values: bool = False  # the operator lets a vote replace a lost value that has no checksum
    classic_join_delay_s: float = 0.25  # how long an empty consumer group waits for further members
    founders: tuple[NodeId, ...] = ()  # the original replica set of the Paxos groups; empty means all members
    further_groups: int = 0  # durable groups for user topics, added later and numbered after the memory groups
    cluster_incarnation: str | None = None  # None until it is known; "" in a cluster of an earlier release
    original_history: bool = True  # see ``Incarnation.is_original``
    restored: bool = False  # the history is known to have begun with a backup of another cluster
    software: str = "corgi"
    process_id: int = 0  # reported in the status; 0 if the node has no process of its own

    @property
    def first_replicas(self) -> tuple[NodeId, ...]:
        """The replica set of a group that has never changed it."""
        return self.founders or self.members

    @property
    def all_groups(self) -> int:
        """The number of groups of all kinds."""
        return self.first_groups + self.further_groups

    @property
    def first_groups(self) -> int:
        """The number of groups that the cluster started with, durable and memory."""
        return self.groups + self.memory_groups

    @property
    def durable(self) -> tuple[GroupId, ...]:
        """The groups whose votes are synced."""
        return tuple(map(GroupId, (*range(self.groups), *range(self.first_groups, self.all_groups))))

    @property
    def memory(self) -> tuple[GroupId, ...]:
        """The memory groups."""
        return tuple(map(GroupId, range(self.groups, self.first_groups)))

    def is_memory(self, group: int) -> bool:
        return self.groups <= group < self.groups + self.memory_groups
