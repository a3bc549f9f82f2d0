"""``ServiceHost``, the port through which services use their node. They see nothing else of it.

A service, such as topics or transactions, reads applied state and submits commands. It never changes that state
itself: the node tells it what was applied, and who leads. Time, timers and peers also come through this port. So the
same service runs on the network, in the simulator and in a unit test, and cannot depend on a node's internals.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

from corgi.base.cluster.command import Body, CommandKind
from corgi.base.cluster.replica_sets import ReplicaSet
from corgi.base.ids import Ballot, Elapsed, GroupId, LeaderEpoch, NodeId, Slot, TopicId
from corgi.base.levels import Level
from corgi.base.ports import Clock, Random
from corgi.broker.options import NodeOptions
from corgi.broker.service.changes import GroupChanges
from corgi.broker.service.driver import CoroutineDriver
from corgi.broker.service.fence import Fence
from corgi.broker.service.scopes import Scopes
from corgi.broker.service.steps import Steps
from corgi.core.state.machine import Machine
from corgi.core.state.metadata.catalog import Catalog
from corgi.core.state.outcomes import Outcome
from corgi.core.state.partitions.index import PartitionLog


class AppendReceiver(Protocol):
    """The receiver of the result for a batch that shares a command with others."""

    def appended(self, outcome: Outcome, at: int) -> None:
        """Receive the outcome; ``at`` is the batch's index in it. An outcome without appends applies to all batches."""
        ...


class Leadership(Protocol):
    """This node's view of who leads a Paxos group."""

    @property
    def leading(self) -> bool: ...

    @property
    def leader(self) -> NodeId: ...

    @property
    def ballot(self) -> Ballot: ...

    @property
    def replicas(self) -> tuple[NodeId, ...]: ...

    @property
    def open_slots(self) -> int: ...

    def route(self) -> NodeId: ...

    def prepare_fresh_ballot(self) -> None: ...


class Slots(Protocol):
    """This node's information about the values of a Paxos group."""

    def length(self, slot: Slot) -> int: ...

    def position(self, slot: Slot) -> int: ...


class Backlog(Protocol):
    """The backpressure of one Paxos group on publishers (``paxos_groups/backlog``)."""

    @property
    def limited_until(self) -> float:
        """0 while every batch is accepted."""
        ...

    def admits(self, topic: TopicId, size: int, now: float) -> bool: ...


class PaxosGroup(Protocol):
    """A Paxos group as services see it: its state and its leader."""

    @property
    def id(self) -> GroupId: ...

    @property
    def is_serving(self) -> bool:
        """Whether this node serves clients from its copy of the group. If not, ``machine`` may be empty."""
        ...

    @property
    def level(self) -> Level:
        """The lowest feature level at which a command that is submitted now can be applied."""
        ...

    @property
    def is_gated(self) -> bool:
        """Whether the group has yet to reach ``levels.SERVED``. Commands wait meanwhile (``replication/gate``)."""
        ...

    @property
    def epoch(self) -> LeaderEpoch:
        """The leader epoch, as applied here or as announced by the leader."""
        ...

    @property
    def has_every_write(self) -> bool:
        """Whether this node leads, and has applied every write that was acknowledged or given up so far.

        A deposed leader may believe so too, so only a fenced command may depend on this.
        """
        ...

    @property
    def newest_set(self) -> ReplicaSet: ...

    @property
    def machine(self) -> Machine: ...

    @property
    def replica(self) -> Leadership: ...

    @property
    def slots(self) -> Slots: ...

    @property
    def backlog(self) -> Backlog: ...


class Dates(Protocol):
    """The cluster's date, in ms since 1970. Use it only for what an outage must count towards (ADR 12)."""

    def date_ms(self) -> int | None:
        """Return the date, or None while this node does not know it."""
        ...

    def bounds_ms(self) -> tuple[float, float]:
        """Return the earliest and the latest possible date. They are equal while it is known, and may be infinite."""
        ...

    def confirmed_ms(self) -> int:
        """Return the date for timers and expiry: without unconfirmed forward steps, and 0 before the first date."""
        ...

    def deletion_ms(self) -> int:
        """Return the date for deleting stored messages. The time since the last run counts as a forward step too."""
        ...

    def steady_s(self) -> float:
        """Return for how long the date has been known without a step."""
        ...

    def unknown_s(self) -> float:
        """Return for how long the date has been unknown."""
        ...


class ServiceHost(Protocol):
    """The node as services use it. ``NodeContext``, ``Node`` and ``Submitter`` document the members."""

    @property
    def options(self) -> NodeOptions: ...

    @property
    def clock(self) -> Clock: ...

    @property
    def random(self) -> Random: ...

    @property
    def wall_ms(self) -> Callable[[], int]:
        """The time for stamping records. It is an estimate while the date is unknown, so it must decide nothing."""
        ...

    @property
    def timekeeper(self) -> Dates: ...

    @property
    def elapsed_ms(self) -> Callable[[GroupId], Elapsed]:
        """The present in a hosted Paxos group's elapsed time, which measures durations."""
        ...

    @property
    def groups(self) -> Sequence[PaxosGroup]: ...

    @property
    def changes(self) -> GroupChanges[PaxosGroup]: ...

    @property
    def meta(self) -> Catalog: ...

    @property
    def scopes(self) -> Scopes: ...

    @property
    def driver(self) -> CoroutineDriver: ...

    @property
    def steps(self) -> Steps: ...

    @property
    def stopping(self) -> bool: ...

    @property
    def turns_ended(self) -> int: ...

    def submit(
        self,
        group: GroupId,
        kind: CommandKind,
        body: Body,
        done: Callable[[Outcome], None],
        *,
        timeout_s: float,
        leader_ack: Callable[[], None] | None = None,
        frees_space: bool = False,
        fence: Fence = None,
        wait_s: float = 0.0,
    ) -> None: ...

    def barrier(
        self,
        group: GroupId,
        done: Callable[[Outcome], None],
        *,
        timeout_s: float,
        frees_space: bool = False,
        fence: Ballot | None = None,
    ) -> None: ...

    def append(
        self,
        group: GroupId,
        topic: TopicId,
        partition: int,
        batch: memoryview,
        receiver: AppendReceiver,
        *,
        timeout_s: float,
    ) -> None: ...

    def peer_status(self) -> list[tuple[NodeId, bool, float, float]]: ...

    def linked(self, peer: NodeId) -> bool: ...

    def is_answered(self, peer: NodeId, sent_at: float, group: GroupId) -> bool:
        """Return False while a request to the leader of ``group``, or its answer, may still be on the way."""
        ...

    def later(self, call: Callable[[], None]) -> None: ...

    def require_level(self, active: Level, needed: Level, feature: str) -> None: ...

    def count(self, name: str, by: int = 1) -> None: ...

    def note(self, name: str, group: GroupId, detail: str = "") -> None: ...


def log_in(group: PaxosGroup, topic: TopicId, partition: int) -> PartitionLog | None:
    """Return a partition's applied log, if its group is hosted here and has opened it."""
    return group.machine.partitions.get((topic, partition)) if group.is_serving else None


def replicas_of(group: PaxosGroup) -> tuple[NodeId, ...]:
    """Return the nodes that host a group, in order of leader preference; empty if not known yet."""
    if group.is_serving:
        return group.replica.replicas
    return group.newest_set.nodes or tuple(filter(None, group.replica.replicas))


def awaits_topics(host: ServiceHost) -> bool:
    """Return whether this node is still waiting for the topics. Without group 0, it gets them from a peer."""
    return not host.groups[0].is_serving and not host.meta.topics.end
