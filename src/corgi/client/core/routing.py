"""The client's cached cluster metadata (nodes, leaders, topics), and the choice of node for each request.

Nodes report each leader with a term, and the highest term wins regardless of its source. The leader is only a
preference: every node accepts every write, so when the leader's link is down, requests go straight to the next node in
takeover order.
"""

from collections.abc import Iterable, Sequence
from typing import Protocol
from weakref import WeakSet
from zlib import crc32

from corgi.base import levels
from corgi.base.cluster.incarnation import history_id, same_history
from corgi.base.errors import UNKNOWN_PARTITION, UNKNOWN_TOPIC, CorgiError, reworded
from corgi.base.ids import NodeId, TopicId
from corgi.base.limits import GROUPS_MAX
from corgi.base.topics.partitioners import KeyedPartitions
from corgi.client.core.downlink import Downlink
from corgi.client.core.links import Address, Link
from corgi.wire.messages import GroupInfo, MetadataReply, TopicInfo

NO_NODE = NodeId(0)
NEAR_S = 0.002  # response times below this are treated as equal


def replaced_error(incarnation: str | None) -> CorgiError:
    """Return the error with which a client ends its work when it meets another history of its cluster."""
    what = f"the cluster was founded again, restored or recovered, and is now incarnation {incarnation or 'unknown'}"
    return CorgiError("cluster-replaced", what)


class TopicRoute:
    """The producer's view of a topic. It is replaced when the topic's metadata changes."""

    __slots__ = (
        "available", "batch_bytes_max", "groups", "info", "keyed", "name", "needs_key", "partitions", "priorities",
        "queues", "settings", "topic",
    )  # fmt: skip

    def __init__(self, info: TopicInfo) -> None:
        self.info = info
        self.name = info.name
        self.topic: TopicId = info.topic
        self.groups = info.groups
        self.partitions = len(info.groups)
        settings = self.settings = info.settings
        self.keyed = KeyedPartitions(self.partitions, settings.partitioner)
        self.queues = settings.queues
        self.available = settings.is_available
        self.needs_key = not settings.accepts_keyless if settings.queues else settings.compacted
        self.priorities = settings.priorities
        self.batch_bytes_max = settings.max_batch_bytes

    def keyless(self) -> CorgiError:
        """Return the error for a record without a key. A node would reject its whole batch."""
        what = "has queues" if self.queues else "is compacted by key"
        hint = f"give a key, or allow unordered jobs: corgi topic alter {self.name} --config keyless=true"
        text = f"the topic {self.name!r} {what}, so every record needs a key"
        return CorgiError("invalid-record", text, hint=hint if self.queues else "")

    def check_key_partition(self, key: bytes, partition: int) -> None:
        """Raise "invalid-record" if the topic has queues and ``partition`` is not the one that this key maps to."""
        if self.queues and self.keyed[key] != partition:
            where = f"in partition {self.keyed[key]} of {self.name!r}, not {partition}"
            text = f"the queue of the key {key[:40]!r} is {where}"
            raise CorgiError("invalid-record", text, hint="omit the partition")

    def is_colocated_with(self, other: TopicRoute) -> bool | None:
        """Return whether the two topics were declared to be colocated, or None if the cluster cannot tell.

        The anchor of a topic from before feature level 5, or of a mirror's copy, is a position that others can share.
        """
        if self.topic == other.topic:
            return True
        if not (self.info.family and other.info.family):
            return None
        if self.info.family != other.info.family:
            return False
        anchor, *_ = self.info.family
        return True if anchor >= GROUPS_MAX else None

    def newer_than(self, info: TopicInfo) -> bool:
        """Return whether ``info`` is stale. Topic ids only increase, and so do partition counts."""
        return info.topic < self.topic or (info.topic == self.topic and len(info.groups) < self.partitions)


class TopicWriter(Protocol):
    """An owner of sequence numbers."""

    def forget_topic(self, topic: TopicId) -> None:
        """Free the state of a topic that seems deleted. It may return, because a node's answer can be stale."""


class Routing:
    """The routing table, built from metadata responses, pushes and link events."""

    def __init__(self) -> None:
        self.cluster = ""
        self.incarnation: str | None = None  # None until a node has reported it
        self.level = 0  # the highest feature level that a node has reported
        self.addresses: dict[NodeId, Address] = {}
        self.leaders: list[NodeId] = []  # per group
        self.homes = 1  # number of leading Paxos groups that store consumer group and transaction records
        self._version = 0  # version of ``addresses``
        self.terms: list[int] = []
        self.replicas: list[tuple[NodeId, ...]] = []
        self.topics: dict[str, TopicRoute] = {}
        self.links: dict[NodeId, Link] = {}  # open links
        self.link_failure: CorgiError | None = None  # why a login or handshake has failed since the last link
        self.unreachable: set[NodeId] = set()  # nodes whose link broke or could not be opened
        self.suspected: dict[NodeId, float] = {}  # connected but unusually silent nodes, and since when
        self.answered_s: dict[NodeId, float] = {}  # the first response time on each link
        self.downlink = Downlink()
        self._writers: dict[TopicId, WeakSet[TopicWriter]] = {}  # of known topics

    def is_foreign(self, incarnation: str | None) -> bool:
        """Return whether a node that reports this incarnation has another history than the one in use."""
        return (
            incarnation is not None and self.incarnation is not None and not same_history(incarnation, self.incarnation)
        )

    @property
    def history(self) -> str:
        """The history to which offsets, sequences and leases belong, or "" while that is unknown."""
        return "" if self.incarnation is None else history_id(self.cluster, self.incarnation)

    def check_history(self, history: str) -> None:
        """Raise "cluster-replaced" if the client has left a ``history`` that it was in before."""
        if history and history != self.history:
            raise replaced_error(self.incarnation)

    def learn_incarnation(self, incarnation: str | None) -> None:
        """Record an incarnation that is not foreign."""
        if incarnation is not None:
            self.incarnation = self.incarnation or incarnation

    def forget(self) -> None:
        """Discard everything that was learned from the cluster's history."""
        self.incarnation, self.level, self._version = None, 0, 0
        self.leaders, self.terms, self.replicas = [], [], []
        for route in list(self.topics.values()):
            self._drop_topic(route)

    @property
    def is_cluster_outdated(self) -> bool:
        """Whether nodes of the previous release serve at a feature level that this client does not support."""
        return levels.FIRST < self.level < levels.SERVED

    @property
    def has_cursor_pages(self) -> bool:
        """Whether a consumer can store all its parked keys. Until level 12: only the oldest ones are stored."""
        return self.level >= levels.CURSOR_PAGES

    def check_level(self, level: int) -> None:
        """Note a level that a node has reported. Raises CorgiError "unsupported-version" for an outdated cluster."""
        self.level = max(self.level, level)
        if self.is_cluster_outdated:
            raise levels.outdated_cluster(self.level)

    def learn(self, reply: MetadataReply) -> list[str]:
        """Apply a metadata response. Return the names of new or changed topics."""
        self.cluster = reply.cluster
        self.learn_incarnation(reply.incarnation)
        self.level = max(self.level, reply.level)
        if reply.version >= self._version:
            self._version = reply.version
            self.addresses = {node.node: Address(node.host, node.port) for node in reply.nodes}
        self.homes = max(1, len(reply.groups) - reply.memory_groups)
        for group, info in enumerate(reply.groups):
            self._learn_group(group, info)
        return [info.name for info in reply.topics if self.learn_topic(info)]

    def learn_topic(self, info: TopicInfo) -> bool:
        """Apply one topic's metadata. Return True if the topic is new, changed or deleted.

        Any error other than "unknown-topic" leaves the cached entry unchanged. A topic that is not open is being
        created or expanded: some of its partitions reject requests briefly, and the others work. An outdated cluster
        gets no routes, so that every use of a topic looks it up and is refused.
        """
        if self.is_cluster_outdated:
            return False
        known = self.topics.get(info.name)
        if info.error:
            if known is None or info.error != UNKNOWN_TOPIC:
                return False
            self._drop_topic(known)
            return True
        if known is not None and (known.info == info or known.newer_than(info)):
            return False
        if known is not None and known.topic != info.topic:
            self._drop_topic(known)
        self.topics[info.name] = TopicRoute(info)
        return True

    def add_writer(self, topic: TopicId, writer: TopicWriter) -> bool:
        """Have a writer notified when a topic is no longer known. Return False if that is so already."""
        if topic not in self._writers:
            if all(route.topic != topic for route in self.topics.values()):
                return False
            self._writers[topic] = WeakSet()
        self._writers[topic].add(writer)
        return True

    def _drop_topic(self, route: TopicRoute) -> None:
        del self.topics[route.name]
        for writer in self._writers.pop(route.topic, ()):
            writer.forget_topic(route.topic)

    def two_phase_obstacle(self, topics: Sequence[TopicRoute]) -> str:
        """Return why these topics cannot take part in a two-phase transaction, or ""."""
        if any(route.info.settings.in_memory for route in topics):
            return "a topic with durability=memory cannot take part in a two-phase commit"
        return ""

    def lags(self, number: int, name: str, topic: int, partition: int) -> bool:
        """Return whether error ``number`` means that the node does not yet know a partition that we do."""
        route = self.topics.get(name)
        if number not in (UNKNOWN_TOPIC, UNKNOWN_PARTITION) or route is None:
            return False
        return route.topic == topic and 0 <= partition < route.partitions

    def leader_changed(self, group: int, leader: NodeId, term: int) -> bool:
        """Apply a leader report. Return True if the leader changed."""
        if group >= len(self.terms) or term < self.terms[group]:
            return False
        if term == self.terms[group] and (self.leaders[group] or not leader):
            return False
        self.terms[group] = term
        changed = self.leaders[group] != leader
        self.leaders[group] = leader
        return changed

    def term(self, group: int) -> int:
        """Return the newest known term of a Paxos group, or 0."""
        return self.terms[group] if group < len(self.terms) else 0

    def leads(self, node: NodeId, group: int) -> bool:
        """Return whether ``node`` is the known leader of a Paxos group."""
        return group < len(self.leaders) and self.leaders[group] == node

    def is_worth_waiting_for(self, node: NodeId, group: int) -> bool:
        """Return whether no other node could serve a Paxos group better: it leads, or is the only way to the leader."""
        try:
            leader = self.leaders[group]
        except IndexError:
            return False
        return leader == node or (leader != NO_NODE and len(self.links) == 1 and node in self.links)

    def replaced(self, group: int, node: NodeId, term: int) -> bool:
        """Return whether a reachable node other than ``node`` has become the group's leader after ``term``."""
        return self.term(group) > term and node != self.leaders[group] and self.leaders[group] in self.links

    def group_of(self, topic: str, partition: int) -> int:
        """Return the Paxos group of a partition, or 0 if unknown."""
        route = self.topics.get(topic)
        return int(route.groups[partition]) if route is not None and partition < route.partitions else 0

    def home(self, name: str) -> int:
        """Return the Paxos group that stores the record of a consumer group or transactional name."""
        return crc32(name.encode()) % self.homes

    def preferred(self, group: int) -> NodeId:
        """Return the best node for this group's requests, or NO_NODE if no link is up."""
        leader = self.leaders[group] if group < len(self.leaders) else NO_NODE
        if leader in self.links and not self._suspects(leader):
            return leader
        for suspected in (False, True):
            for node in self._order(group):
                if node in self.links and (suspected or not self._suspects(node)):
                    return node
        return NO_NODE

    def coordinator(self, groups: Sequence[int]) -> NodeId:
        """Return the best node for a request that takes two rounds in each of ``groups``, or NO_NODE if no link is up.

        A round in a group led by another node costs two trips between nodes instead of one. The best choice therefore
        leads all the groups or is nearby. A node that leads nothing is avoided, since it may be partitioned. The first
        group stores the record, which only its replicas can read locally.
        """
        leaders = [self.leaders[group] for group in groups if group < len(self.leaders)]
        holders = self.replicas[groups[0]] if groups[0] < len(self.replicas) else ()
        usable = [node for node in holders if node in self.links and node in self.leaders and not self._suspects(node)]
        if not leaders or not usable:
            return self.preferred(groups[0])
        far_s = max(NEAR_S, max([self.answered_s.get(node, 0.0) for node in usable]) / 2)

        def cost(node: NodeId) -> tuple[int, int, bool, int]:
            led = leaders.count(node)
            trips = (self.answered_s.get(node, 0.0) > far_s) + (2 if led == len(leaders) else 4)
            return trips, -led, node != leaders[0], node

        return min(usable, key=cost)

    def with_link_failure(self, error: CorgiError) -> CorgiError:
        """Add the cause to an error if the client has no link because it is refused. The code stays the same."""
        if self.links or self.link_failure is None or self.link_failure.message in error.message:
            return error
        return reworded(error, f"{self.link_failure.message}; {error.message}", hint=self.link_failure.hint)

    def no_majority(self, group: int, fate: str) -> CorgiError | None:
        """Return a "no-quorum" error to explain a failure, if this client reaches only a minority of the replicas."""
        replicas = self.replicas[group] if group < len(self.replicas) else ()
        reached = sum([node in self.links and not self._suspects(node) for node in replicas])
        if not reached or reached > len(replicas) // 2:
            return None
        return CorgiError("no-quorum", f"only {reached} of {len(replicas)} nodes can be reached; {fate}")

    def avoids(self, group: int) -> bool:
        """Return whether this group seems to have lost its majority while another group has not."""
        if not self.unreachable or group >= len(self.replicas):
            return False
        return self._is_lost(self.replicas[group]) and not all(map(self._is_lost, self.replicas))

    def _is_lost(self, replicas: Sequence[NodeId]) -> bool:
        return 2 * len(self.unreachable.intersection(replicas)) >= len(replicas)

    def other_than(self, group: int, avoided: Iterable[NodeId]) -> NodeId:
        """Return the first linked node in takeover order that is not in ``avoided``, or else any linked node."""
        avoided = set(avoided)
        for node in self._order(group):
            if node in self.links and node not in avoided:
                return node
        return self.preferred(group)

    def _suspects(self, node: NodeId) -> bool:
        """Return whether ``node`` is suspected. Any traffic from it clears the suspicion, because otherwise:

        1. A node goes silent and is suspected.
        2. It recovers, but leads nothing, so it receives no requests.
        3. The leader is partitioned from the other nodes, and this node takes over.
        4. The client keeps using the old leader, which answers only pings.
        """
        since = self.suspected.get(node)
        if since is not None and self.links[node].heard_at() > since:
            del self.suspected[node]
            return False
        return since is not None

    def _order(self, group: int) -> list[NodeId]:
        """Return the leader, then the other replicas in takeover order, then nodes that can only relay."""
        if group >= len(self.leaders):
            return sorted(self.links)
        leader = self.leaders[group]
        replicas = self.replicas[group]
        order = [leader] if leader else []
        order += [node for node in replicas if node != leader]
        order += [node for node in sorted(self.links) if node not in replicas and node != leader]
        return order

    def _learn_group(self, group: int, info: GroupInfo) -> None:
        if group == len(self.leaders):
            self.leaders.append(info.leader)
            self.terms.append(info.term)
            self.replicas.append(info.replicas)
            return
        if info.term >= self.terms[group]:  # each ballot has one replica set
            self.replicas[group] = info.replicas
        self.leader_changed(group, info.leader, info.term)


def choose_partition(route: TopicRoute, key: bytes | None, partition: int | None, chance: float) -> int:
    """Return the partition of a message that is sent in a request of its own. ``chance`` is between 0 and 1."""
    if key is None and route.needs_key:
        raise route.keyless()
    if partition is None:
        partition = int(chance * route.partitions) if key is None else route.keyed[key]
    if partition >= route.partitions:
        raise CorgiError("unknown-partition", f"{route.name} has partitions 0 to {route.partitions - 1}")
    if key is not None:
        route.check_key_partition(key, partition)
    return partition
