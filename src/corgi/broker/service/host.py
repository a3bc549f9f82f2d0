"""The port through which services see the node that they are parts of: nothing else of it concerns them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from corgi.base.command import Buffer, CommandKind
from corgi.base.ids import Ballot, GroupId, LeaderEpoch, NodeId, Slot, TopicId
from corgi.base.levels import Level
from corgi.base.ports import Clock, Random
from corgi.base.replica_sets import ReplicaSet
from corgi.broker.options import NodeOptions
from corgi.broker.service.steps import Steps
from corgi.state.catalog import Catalog
from corgi.state.index import PartitionLog
from corgi.state.machine import Machine
from corgi.state.outcomes import Outcome


class Taker(Protocol):
    """Who wants to know what became of a batch that shares a command with others."""

    def appended(self, outcome: Outcome, at: int) -> None:
        """Of the batch at this place in the command; an outcome without appends is that of all."""
        ...


class Leadership(Protocol):
    """Who leads a Paxos group, as this node knows."""

    @property
    def leading(self) -> bool: ...

    @property
    def leader(self) -> NodeId: ...

    @property
    def ballot(self) -> Ballot: ...

    @property
    def replicas(self) -> tuple[NodeId, ...]: ...

    def route(self) -> NodeId: ...


class Slots(Protocol):
    """What this node knows of the values of a Paxos group."""

    def length(self, slot: Slot) -> int: ...


class PaxosGroup(Protocol):
    """One Paxos group as services see it: its state, and who leads it."""

    @property
    def id(self) -> GroupId: ...

    @property
    def held(self) -> bool:
        """Whether it lies on this node. Else its state is empty here."""
        ...

    @property
    def level(self) -> Level:
        """Its feature level, wherever it lies."""
        ...

    @property
    def epoch(self) -> LeaderEpoch:
        """Its leader epoch: as applied here, or as its leader has told."""
        ...

    @property
    def newest_set(self) -> ReplicaSet: ...

    @property
    def machine(self) -> Machine: ...

    @property
    def replica(self) -> Leadership: ...

    @property
    def slots(self) -> Slots: ...


class ServiceHost(Protocol):
    """A node as its services need it. The members are described where they are: ``corgi.broker.node``."""

    @property
    def options(self) -> NodeOptions: ...

    @property
    def clock(self) -> Clock: ...

    @property
    def random(self) -> Random: ...

    @property
    def wall_ms(self) -> Callable[[], int]: ...

    @property
    def groups(self) -> Sequence[PaxosGroup]: ...

    @property
    def meta(self) -> Catalog: ...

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
        body: Buffer,
        done: Callable[[Outcome], None],
        *,
        timeout_s: float,
        leader_ack: Callable[[], None] | None = None,
        makes_room: bool = False,
    ) -> None: ...

    def append(
        self, group: GroupId, topic: TopicId, partition: int, batch: memoryview, taker: Taker, *, timeout_s: float
    ) -> None: ...

    def peer_status(self) -> list[tuple[NodeId, bool, float, float]]: ...

    def later(self, call: Callable[[], None]) -> None: ...

    def count(self, name: str, by: int = 1) -> None: ...

    def note(self, name: str, group: GroupId, detail: str = "") -> None: ...


def log_in(group: PaxosGroup, topic: TopicId, partition: int) -> PartitionLog | None:
    """The applied log of a partition, if its group lies on this node and has opened it."""
    return group.machine.partitions.get((topic, partition)) if group.held else None


def replicas_of(group: PaxosGroup) -> tuple[NodeId, ...]:
    """On whom a group lies, in the order in which they lead it; nobody while this node has yet to hear."""
    if group.held:
        return group.replica.replicas
    return group.newest_set.nodes or tuple(filter(None, group.replica.replicas))


def awaits_topics(host: ServiceHost) -> bool:
    """A node without group 0 knows no topic after a start, until another one has told it."""
    return not host.groups[0].held and not host.meta.topics.end
