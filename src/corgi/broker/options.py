"""What a node is told at its start; one frozen object."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from corgi.base import levels
from corgi.base.ids import GroupId, NodeId
from corgi.base.levels import Level
from corgi.base.limits import (
    APPLY_PER_TURN,
    FLIGHT_BYTES_MAX,
    GROUPS_DEFAULT,
    KEYS_BYTES_MAX,
    MIB,
    PRODUCER_IDLE_S,
    PROMISE_CHUNK_BYTES,
    RESTART_WORK_MAX,
    RISE_AFTER_S,
    SCRUB_BYTES_S,
    SCRUB_PAUSE_S,
    SPOOL_BYTES,
    SUSPICION_S,
    TAIL_BYTES_MAX,
    VALUE_BYTES_MAX,
    WINDOW_SLOTS,
)
from corgi.paxos.learner import FAR_SLOTS


@dataclass(frozen=True, slots=True)
class NodeOptions:
    """``cluster`` and ``incarnation`` are 16 bytes; ``boot`` grows with every start; times in seconds."""

    node: NodeId
    cluster: bytes
    incarnation: bytes
    boot: int
    members: tuple[NodeId, ...]  # all nodes
    groups: int = GROUPS_DEFAULT
    memory_groups: int = 0  # behind the others
    suspicion_s: float = SUSPICION_S
    recovering: bool = False
    memory_lost: str = ""  # names the power loss after which the memory groups have not recovered yet
    level: Level = levels.FIRST  # the feature level that is noted in its folder
    gone: tuple[NodeId, ...] = ()  # members for which a feature level does not wait
    rise_after_s: float = RISE_AFTER_S  # … but for so long for a change of mind
    addresses: Mapping[NodeId, tuple[str, int]] = field(default_factory=dict)
    reached: Mapping[NodeId, tuple[str, int]] = field(default_factory=dict)  # where nodes reach each other
    kafka: Mapping[str, Mapping[NodeId, tuple[str, int]]] = field(default_factory=dict)  # clients reach, by listener
    replace_after_s: float = 600.0  # a node that is away for so long is given up where others can take its place
    move_bytes_per_s: int = 32 * MIB  # of older values that this node copies of groups that move to it
    labels: Mapping[NodeId, str] = field(default_factory=dict)
    window_slots: int = WINDOW_SLOTS
    tail_bytes_max: int = TAIL_BYTES_MAX
    value_bytes_max: int = VALUE_BYTES_MAX  # where merging stops; a larger command makes a value of its own
    flight_bytes_max: int = FLIGHT_BYTES_MAX  # on their way and unanswered, above which senders wait
    apply_per_turn: int = APPLY_PER_TURN
    snapshot_segments: int = 2  # of log between two snapshots of a group, at least
    restart_work_max: int = RESTART_WORK_MAX  # values and commands left to the next start; sooner, if it would be more
    chunk_bytes: int = PROMISE_CHUNK_BYTES  # of values in one message that tells a peer of several slots, or one value
    far_slots: int = FAR_SLOTS  # a node that lags more would rather have a snapshot, if that is less
    rewrite_below: float = 0.25  # a segment in which a smaller part lives is emptied
    rewrite_bytes_per_s: int = 8 * MIB
    spool_bytes: int = SPOOL_BYTES
    trace_bytes: int = 16 * MIB  # of what consumer groups have done, in each Paxos group
    retention_interval_s: float = 1.0  # how often a leader looks what has become too old or too much
    producer_idle_s: float = PRODUCER_IDLE_S
    compaction_interval_s: float = 1.0  # how often a leader looks what is to be compacted
    compaction_bytes_per_s: int = 8 * MIB  # read for it
    compaction_bytes_min: int = 1 * MIB  # of a partition that compaction has not seen, before it begins
    compaction_keys_bytes_max: int = KEYS_BYTES_MAX
    scrub_bytes_s: int = SCRUB_BYTES_S  # of sealed segments, read to find damage; 0: never
    scrub_pause_s: float = SCRUB_PAUSE_S  # between two passes over them
    accept_lost_votes: bool = False  # the operator's word for a node that is alone in its cluster
    accept_lost_memory: bool = False  # ... for memory groups of which a majority has forgotten votes
    classic_join_delay_s: float = 0.25  # how long an empty group waits for more members than its first
    founders: tuple[NodeId, ...] = ()  # on which the Paxos groups lay at first; nobody: all members
    further_groups: int = 0  # behind the memory groups: made later, durable, and for topics of users only
    software: str = "corgi"
    process_id: int = 0  # told to who asks for the status; 0: not a process of its own

    @property
    def first_replicas(self) -> tuple[NodeId, ...]:
        """The replica set of a group that has not changed it."""
        return self.founders or self.members

    @property
    def all_groups(self) -> int:
        """The groups of all kinds."""
        return self.first_groups + self.further_groups

    @property
    def first_groups(self) -> int:
        """Those that the cluster began with, of both kinds."""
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
