"""The Kafka side of one node: the table of APIs, and the cluster as Kafka's clients know it.

Knows the node and its parts, and no connection. One object for all listeners of a node.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

from corgi.auth.security import OPEN, Security
from corgi.base.errors import CorgiError, InvariantError
from corgi.base.ids import FIRST_USER_TOPIC, GroupId, LeaderEpoch, NodeId, TopicId
from corgi.base.levels import Level
from corgi.base.limits import BATCH_BYTES_MAX, MIB
from corgi.broker.service.host import replicas_of
from corgi.broker.topics.metadata import META_GROUP
from corgi.kafka.api import AnyApi, AnyCall
from corgi.kafka.errors import Code
from corgi.kafka.response_cache import ResponseCache
from corgi.kafka.topic_config import TopicKeys
from corgi.state.settings import own_replicas
from corgi.state.topics import Topic

if TYPE_CHECKING:
    from corgi.broker.node import Node

REQUEST_BYTES_MAX = 32 * MIB
SURE_S = 0.1  # for so long a client is told without another look who was found to lead
NO_LEADER = NodeId(-1)
UUID_BYTES = 16
_ID_BYTES = 4

assert BATCH_BYTES_MAX < REQUEST_BYTES_MAX

Address = tuple[str, int]


@dataclass(frozen=True, slots=True)
class KafkaOptions:
    """``advertised``: by listener name, where clients reach each node (host, port). ``create_topics``: whether asking
    for a topic makes it, with ``partitions`` partitions. ``security``: who the clients are and what they may do."""

    advertised: Mapping[str, Mapping[NodeId, Address]] = field(default_factory=dict)
    create_topics: bool = True
    partitions: int = 3
    security: Security = OPEN


class Lead(NamedTuple):
    """Who leads a Paxos group. The epoch is that of the newest leader's record that is known here."""

    leader: NodeId
    epoch: LeaderEpoch


class KafkaContext:
    """Everything that sessions share."""

    def __init__(self, node: Node, options: KafkaOptions, apis: Mapping[int, AnyApi]) -> None:
        self.node = node
        self.services = node.services
        self.options = options
        self.apis = apis
        self.access = options.security.access
        # by user, listener, version and request; by version, topic, its version, operations
        self.metadata: ResponseCache[tuple[str, str, int, bytes]] = ResponseCache()
        self.topics: ResponseCache[tuple[int, TopicId, int, int]] = ResponseCache()
        self._topic_keys = cache(TopicKeys)

    # -- the cluster ----------------------------------------------------------------------------------------------

    @property
    def cluster_id(self) -> str:
        return self.node.options.cluster.hex()

    def brokers(self, listener: str) -> dict[NodeId, Address]:
        """Where every node is reached by clients of this listener."""
        recorded = self.node.meta.nodes.view.nodes
        told = {node: record.kafka[listener] for node, record in recorded.items() if listener in record.kafka}
        known = {**self.options.advertised.get(listener, {}), **told}
        return {node: at for node, at in known.items() if node in (*self.node.options.members, self.node.options.node)}

    def brokers_alive(self, listener: str) -> dict[NodeId, Address]:
        """Those that clients should turn to. Whoever hears no majority may be cut off itself, and names all."""
        alive = self.alive()
        if 2 * len(alive) <= len(self.node.options.members):
            return self.brokers(listener)
        return {node: address for node, address in self.brokers(listener).items() if node in alive}

    def alive(self) -> frozenset[NodeId]:
        """Nodes that this one has heard of lately, and itself: of a dead one the first is told soon, of a stuck one the
        silence."""
        detector = self.node.detector
        return frozenset((self.node.options.node, *filter(detector.linked, detector.peers)))

    def order(self, group: GroupId) -> tuple[NodeId, ...]:
        """The replicas of a Paxos group, the preferred leader first."""
        return replicas_of(self.node.groups[group])

    def replication(self, group: GroupId = META_GROUP) -> int:
        """On how many nodes a Paxos group lies while it does not move; those of most topics are as group 0."""
        place = self.node.meta.nodes.view.places.get(group)
        return len(self.order(group) if place is None else place.nodes)

    def topic_keys(self, config: Mapping[str, str]) -> TopicKeys:
        """Kafka's keys of a topic with these settings."""
        return self._topic_keys(own_replicas(config) or self.replication())

    def lead(self, group: GroupId, alive: frozenset[NodeId]) -> Lead:
        """Who leads, or who takes over: any replica may write. If none seems to live, this node may be the one that
        is cut off: it names one all the same, and NO_LEADER only of a group whose replicas it has yet to hear of."""
        at, replicas = self.node.groups[group], self.order(group)
        leader = at.replica.leader
        if leader not in alive or leader not in replicas:
            leader = min(replicas, key=lambda node: node not in alive, default=NO_LEADER)
        return Lead(leader, at.epoch)

    def when_sure(self, call: AnyCall, then: Callable[[], None]) -> None:
        """Call ``then`` when the leaders that this node knows are known to live, now that the client asks for them. One
        that was told so just now is told from what is known, without waiting again."""
        session, now = call.session, self.node.clock.now()

        def sure() -> None:
            session.sure_at = self.node.clock.now()
            try:
                then()
            except InvariantError:
                raise
            except CorgiError as error:
                call.close(error)

        if now - session.sure_at < SURE_S:
            then()
        else:
            alive = self.alive()
            leaders = {self.lead(group.id, alive).leader for group in self.node.groups}
            self.services.liveness.wait(session, leaders & alive, sure)

    def controller(self) -> NodeId:
        """Whom administrators ask. Any node can do it; the leader of group 0 does it fastest."""
        alive = self.alive()
        leader = self.lead(META_GROUP, alive).leader
        return leader if leader in alive else self.node.options.node

    def lies_elsewhere(self, group: GroupId) -> bool:
        """Whether a client has to be sent on: the Paxos group does not lie here, and one of its replicas lives."""
        return not self.node.groups[group].held and not self.alive().isdisjoint(self.order(group))

    @property
    def level(self) -> Level:
        """The feature level of what is decided about topics."""
        return self.node.meta.level

    # -- topics ---------------------------------------------------------------------------------------------------

    def topic(self, name: str) -> Topic | None:
        """A topic of users by its name."""
        return self.services.router.topics.by_name.get(name)

    def having(self, name: str, partition: int) -> Topic | None:
        """The topic of this name, if it has this partition."""
        topic = self.topic(name)
        return topic if topic is not None and 0 <= partition < topic.partitions else None

    def epoch_fault(self, group: GroupId, epoch: int) -> Code:
        """What a client is told that takes ``epoch`` for the present leader epoch of a Paxos group; -1: no opinion."""
        if not self.node.groups[group].held:
            return Code.NOT_LEADER_OR_FOLLOWER
        present = self.node.groups[group].epoch
        if epoch < 0 or epoch == present:
            return Code.NONE
        return Code.FENCED_LEADER_EPOCH if epoch < present else Code.UNKNOWN_LEADER_EPOCH

    def uuid_of(self, topic: TopicId) -> bytes:
        """Kafka's id of a topic: never that of another one, as Corgi's own is never used again."""
        return self.node.options.cluster[: UUID_BYTES - _ID_BYTES] + topic.to_bytes(_ID_BYTES)

    def topic_of(self, uuid: bytes) -> Topic | None:
        """The topic with this id of Kafka's."""
        if uuid[: UUID_BYTES - _ID_BYTES] != self.node.options.cluster[: UUID_BYTES - _ID_BYTES]:
            return None
        topic = TopicId(int.from_bytes(uuid[UUID_BYTES - _ID_BYTES :]))
        return self.services.router.topics.by_id.get(topic) if topic >= FIRST_USER_TOPIC else None
