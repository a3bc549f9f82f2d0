"""The Kafka state of one node: the API table, and the cluster as Kafka clients see it.

It knows the node and its services, but no connection. All listeners of a node share one object.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import NamedTuple, Protocol

from corgi.base.ids import FIRST_USER_TOPIC, GroupId, LeaderEpoch, NodeId, TopicId
from corgi.base.levels import Level
from corgi.base.limits import LARGE_BATCH_BYTES_MAX, MIB
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.fetch_sessions import FetchSessions
from corgi.broker.kafka.read_replicas import ROUTE_VALID_S, ReadReplicas
from corgi.broker.kafka.response_cache import ResponseCache
from corgi.broker.kafka.topic_config import TopicKeys
from corgi.broker.service.host import replicas_of
from corgi.broker.topics.metadata import META_GROUP
from corgi.core.state.metadata.topics import Topic
lazy from corgi.broker.node.node import Node

REQUEST_BYTES_MAX = 32 * MIB
NO_LEADER = NodeId(-1)
UUID_BYTES = 16
_ID_BYTES = 4

assert LARGE_BATCH_BYTES_MAX < REQUEST_BYTES_MAX

Address = tuple[str, int]


@dataclass(frozen=True, slots=True)
class KafkaOptions:
    """Options of the Kafka listeners.

    Attributes:
        advertised: The (host, port) of each node, by listener name.
        create_topics: Whether a metadata request creates a missing topic, with ``partitions`` partitions.
    """

    advertised: Mapping[str, Mapping[NodeId, Address]] = field(default_factory=dict)
    create_topics: bool = True
    partitions: int = 3


LISTED_DEAD_S = 2.0  # how long a dead node stays in the list of brokers
CUT_OFF_S = 30.0  # how long a node that has lost its majority names only other nodes as leaders
TURN_S = 2.0  # how long it then names each replica
LOST_TOGETHER_S = 2.0  # peers that fell silent within this time were lost to the same fault


class Lead(NamedTuple):
    """The leader of a Paxos group, with the newest leader epoch that this node knows."""

    leader: NodeId
    epoch: LeaderEpoch


class AdvertisedApi(Protocol):
    """A row of the API table (``kafka.api.Api``), as far as ApiVersions needs it."""

    @property
    def advertised(self) -> tuple[int, int]: ...


class KafkaContext:
    """The state that all sessions share."""

    def __init__(self, node: Node, options: KafkaOptions, apis: Mapping[int, AdvertisedApi]) -> None:
        self.node = node
        self.services = node.services
        self.options = options
        self.apis = apis
        self.authority = node.services.users.authority
        # Keyed by (user, listener, version, one leader, request), and by (version, one leader, topic, topic version,
        # operations).
        self.metadata: ResponseCache[tuple[str, str, int, NodeId | None, bytes]] = ResponseCache()
        self.topics: ResponseCache[tuple[int, NodeId | None, TopicId, int, int]] = ResponseCache()
        self.fetch_sessions = FetchSessions(node, node.services.fetches.watchlists)
        self.read_replicas = ReadReplicas(node)
        self._without_majority: frozenset[GroupId] = frozenset()
        self._majorities_checked_at = float("-inf")
        self._topic_keys = cache(TopicKeys)
        supervisor = node.services.supervisor
        self.connection_scope = supervisor.request_scope("of a Kafka client")  # until the request is decoded
        self.api_scope = cache(lambda name: supervisor.request_scope(f"Kafka {name}"))

    # -- the cluster ----------------------------------------------------------------------------------------------

    @property
    def cluster_id(self) -> str:
        return self.node.options.cluster.hex()

    def brokers(self, listener: str) -> dict[NodeId, Address]:
        """Return each node's address for clients of this listener."""
        recorded = self.node.meta.nodes.view.nodes
        advertised = {node: record.kafka[listener] for node, record in recorded.items() if listener in record.kafka}
        reported = self.node.options.kafka.get(listener, {})  # by the peers themselves
        known = {**self.options.advertised.get(listener, {}), **reported, **advertised}
        return {node: at for node, at in known.items() if node in (*self.node.options.members, self.node.options.node)}

    def brokers_alive(self, listener: str) -> dict[NodeId, Address]:
        """Return the addresses of live nodes, and of those that have just died.

        A node that sees no majority may be the one cut off, so it returns all.
        """
        alive = self.alive()
        if 2 * len(alive) <= len(self.node.options.members):
            return self.brokers(listener)
        listed = alive | self.just_died()
        return {node: address for node, address in self.brokers(listener).items() if node in listed}

    def just_died(self) -> frozenset[NodeId]:
        """Return the peers whose connections broke in the last LISTED_DEAD_S. They stay listed, for librdkafka:

        1. One response names a partition's new leader and omits the old one.
        2. The client starts to move the partition, and also to remove the old broker.
        3. The removal cancels the move, and leaves the partition without a leader.
        4. The client asks again only at its next scan, up to a second later.
        """
        since = self.node.clock.now() - LISTED_DEAD_S
        peers = self.node.detector.peers
        return frozenset([peer for peer, view in peers.items() if not view.connected and view.heard_at > since])

    def alive(self) -> frozenset[NodeId]:
        """Return this node and the peers heard from recently. A crash is noticed at once, and a hang by its silence."""
        detector = self.node.detector
        return frozenset((self.node.options.node, *filter(detector.serves_clients, detector.peers)))

    def order(self, group: GroupId) -> tuple[NodeId, ...]:
        """Return the replicas of a Paxos group, the preferred leader first."""
        return replicas_of(self.node.groups[group])

    def replication(self, group: GroupId = META_GROUP) -> int:
        """Return a Paxos group's replica count, ignoring moves in progress. Most topics have that of group 0."""
        place = self.node.meta.nodes.view.places.get(group)
        return len(self.order(group) if place is None else place.nodes)

    def topic_keys(self, config: Mapping[str, str]) -> TopicKeys:
        """Return the Kafka configuration keys of a topic with these settings."""
        return self._topic_keys(ParsedSettings.of(config).replicas or self.replication())

    def lead(self, group: GroupId, alive: frozenset[NodeId]) -> Lead:
        """Return the node that clients should use as the leader of a Paxos group.

        If this node reaches no majority of the replicas, that majority may be working without it. Any replica serves
        clients, and corrects their metadata, so it names one that it does not reach. They may instead have crashed,
        which looks the same. So after CUT_OFF_S it names all replicas in turn, and what it still has can be read.
        """
        if self.has_majority(group, alive):
            return self.reachable_lead(group, alive)
        at, replicas = self.node.groups[group], self.order(group)
        if not self.is_cut_off(group, alive):
            return Lead(replicas[int(self.node.clock.now() / TURN_S) % len(replicas)], at.epoch)
        beyond = self._lost_last([node for node in replicas if node not in alive])
        return Lead(at.replica.leader if at.replica.leader in beyond else beyond[0], at.epoch)

    def _lost_last(self, lost: list[NodeId]) -> list[NodeId]:
        """Return the nodes that fell silent last, and together. One that fell silent earlier has probably crashed."""
        peers = self.node.detector.peers
        heard_at = {node: peers[node].heard_at for node in lost if node in peers}
        since = max(heard_at.values(), default=0.0) - LOST_TOGETHER_S
        return [node for node, at in heard_at.items() if at >= since] or lost

    def has_majority(self, group: GroupId, alive: frozenset[NodeId]) -> bool:
        """Return whether most replicas of a Paxos group seem alive, or none are known yet."""
        replicas = self.order(group)
        return not replicas or 2 * len(alive.intersection(replicas)) > len(replicas)

    def is_cut_off(self, group: GroupId, alive: frozenset[NodeId]) -> bool:
        """Return whether this node has lost the majority of a Paxos group lately, or sees that its links are bad."""
        if self.has_majority(group, alive):
            return False
        peers, since = self.node.detector.peers, self.node.clock.now() - CUT_OFF_S
        lost = [peers[node] for node in self.order(group) if node not in alive and node in peers]
        return any(view.heard_at > since for view in lost) or self.node.election.progress.strands_clients

    def groups_without_majority(self) -> frozenset[GroupId]:
        """Return the Paxos groups of which this node reached no majority, at most ROUTE_VALID_S ago."""
        now = self.node.clock.now()
        if now - self._majorities_checked_at >= ROUTE_VALID_S:
            self._majorities_checked_at = now
            alive = self.alive()
            groups = () if len(alive) > len(self.node.detector.peers) else self.node.groups
            self._without_majority = frozenset([one.id for one in groups if not self.has_majority(one.id, alive)])
        return self._without_majority

    def reachable_lead(self, group: GroupId, alive: frozenset[NodeId]) -> Lead:
        """Return the leader, or the replica that will take over; any replica accepts writes.

        If no replica seems alive, this node may be the one cut off, so it still names one. It returns NO_LEADER only
        for a group whose replicas it does not know yet.
        """
        at, replicas = self.node.groups[group], self.order(group)
        leader = at.replica.leader
        if leader not in alive or leader not in replicas:
            leader = min(replicas, key=lambda node: node not in alive, default=NO_LEADER)
        return Lead(leader, at.epoch)

    def controller(self) -> NodeId:
        """Return the node for admin requests. Any node can serve them, but the leader of group 0 is fastest."""
        alive = self.alive()
        leader = self.lead(META_GROUP, alive).leader
        return leader if leader in alive else self.node.options.node

    def hosted_elsewhere(self, group: GroupId) -> bool:
        """Return whether a client must be redirected: this node does not host the Paxos group, and a live one does."""
        return not self.node.groups[group].is_serving and not self.alive().isdisjoint(self.order(group))

    @property
    def level(self) -> Level:
        """The feature level that applies to topic metadata."""
        return self.node.meta.level

    # -- topics ---------------------------------------------------------------------------------------------------

    def topic(self, name: str) -> Topic | None:
        """Return the user topic with this name."""
        return self.services.router.topics.by_name.get(name)

    def topic_with(self, name: str, partition: int) -> Topic | None:
        """Return the topic with this name, if it has this partition."""
        topic = self.topic(name)
        return topic if topic is not None and 0 <= partition < topic.partitions else None

    def epoch_fault(self, group: GroupId, epoch: int) -> Code:
        """Check a client's leader epoch for a Paxos group, and return the error code. -1 skips the check."""
        if not self.node.groups[group].is_serving:
            return Code.NOT_LEADER_OR_FOLLOWER
        present = self.node.groups[group].epoch
        if epoch < 0 or epoch == present:
            return Code.NONE
        return Code.FENCED_LEADER_EPOCH if epoch < present else Code.UNKNOWN_LEADER_EPOCH

    def uuid_of(self, topic: TopicId) -> bytes:
        """Return Kafka's id for a topic. It is unique, because Corgi never reuses a topic id."""
        return self.node.options.cluster[: UUID_BYTES - _ID_BYTES] + topic.to_bytes(_ID_BYTES)

    def topic_of(self, uuid: bytes) -> Topic | None:
        """Return the topic with this Kafka id."""
        if uuid[: UUID_BYTES - _ID_BYTES] != self.node.options.cluster[: UUID_BYTES - _ID_BYTES]:
            return None
        topic = TopicId(int.from_bytes(uuid[UUID_BYTES - _ID_BYTES :]))
        return self.services.router.topics.by_id.get(topic) if topic >= FIRST_USER_TOPIC else None
