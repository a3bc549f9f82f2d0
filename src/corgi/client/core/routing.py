"""What the client believes of the cluster: nodes, leaders, topics; and where a request should go.

Nodes tell leaders with a term; the highest term wins, whoever told it. The believed leader is a preference
only: every node accepts every write, so when the leader's link is down the next in takeover order gets it
at once.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from zlib import crc32

from corgi.base.errors import UNKNOWN_PARTITION, UNKNOWN_TOPIC, CorgiError
from corgi.base.ids import NodeId, TopicId
from corgi.base.limits import BATCH_BYTES_DEFAULT
from corgi.base.murmur2 import KeyedPartitions
from corgi.client.core.links import Address, Link
from corgi.wire.messages import GroupInfo, MetadataReply, TopicInfo

NO_NODE = NodeId(0)
NEAR_S = 0.002  # a node that answers so soon is not worth a comparison
_MAX_BATCH_BYTES = "max_batch_bytes"
_CLEANUP = "cleanup"


class TopicRoute:
    """A topic as the producer needs it; replaced when the topic's metadata changes."""

    __slots__ = (
        "available", "batch_bytes_max", "groups", "info", "keyed", "name", "needs_key", "partitions", "queues", "topic",
    )  # fmt: skip

    def __init__(self, info: TopicInfo) -> None:
        self.info = info
        self.name = info.name
        self.topic: TopicId = info.topic
        self.groups = info.groups
        self.partitions = len(info.groups)
        self.keyed = KeyedPartitions(self.partitions)
        self.queues = info.config.get("queues") == "true"
        self.available = info.config.get("availability") == "available"
        self.needs_key = self.queues or "compact" in info.config.get(_CLEANUP, "")
        text = info.config.get(_MAX_BATCH_BYTES, "")
        self.batch_bytes_max = int(text) if text.isdecimal() else BATCH_BYTES_DEFAULT

    def keyless(self) -> CorgiError:
        """Why a record without a key is not for this topic; a node would refuse its whole batch."""
        what = "has queues" if self.queues else "is compacted by key"
        return CorgiError("invalid-record", f"the topic {self.name!r} {what}, and a record has no key")

    def check_place(self, key: bytes, partition: int) -> None:
        """Raises "invalid-record" for a partition in which nobody would look for the queue of this key."""
        if self.queues and self.keyed[key] != partition:
            where = f"in partition {self.keyed[key]} of {self.name!r}, not {partition}"
            text = f"the queue of the key {key[:40]!r} is {where}"
            raise CorgiError("invalid-record", text, hint="leave the partition out")

    def newer_than(self, info: TopicInfo) -> bool:
        """Is that what a node that lags says? Ids are given out in order, and partitions never become fewer."""
        return info.topic < self.topic or (info.topic == self.topic and len(info.groups) < self.partitions)


class Routing:
    """Facts from metadata, pushes and links; answers which link a group's request should take."""

    def __init__(self) -> None:
        self.cluster = ""
        self.addresses: dict[NodeId, Address] = {}
        self.leaders: list[NodeId] = []  # per group
        self.homes = 1  # the first groups, which keep the records of names
        self._version = 0  # of the addresses
        self.terms: list[int] = []
        self.replicas: list[tuple[NodeId, ...]] = []
        self.topics: dict[str, TopicRoute] = {}
        self.links: dict[NodeId, Link] = {}  # those that are up
        self.unreachable: set[NodeId] = set()  # their link broke, or could not be made
        self.suspected: dict[NodeId, float] = {}  # up, but said nothing for unusually long; since when
        self.answered_s: dict[NodeId, float] = {}  # how long the first answer of each link took

    def learn(self, reply: MetadataReply) -> list[str]:
        """Take in an answer; returns the names of topics that changed or appeared."""
        self.cluster = reply.cluster
        if reply.version >= self._version:
            self._version = reply.version
            self.addresses = {node.node: Address(node.host, node.port) for node in reply.nodes}
        self.homes = max(1, len(reply.groups) - reply.memory_groups)
        for group, info in enumerate(reply.groups):
            self._learn_group(group, info)
        return [info.name for info in reply.topics if self.learn_topic(info)]

    def learn_topic(self, info: TopicInfo) -> bool:
        """True if the topic is new or different from what was known. One that is missing is forgotten.

        A node that cannot find out for now whether it is there changes nothing of what is known. A topic that is not
        open is being made, or grows: some of its partitions refuse for a moment, the others work.
        """
        if info.error:
            return info.error == UNKNOWN_TOPIC and self.topics.pop(info.name, None) is not None
        known = self.topics.get(info.name)
        if known is not None and (known.info == info or known.newer_than(info)):
            return False
        self.topics[info.name] = TopicRoute(info)
        return True

    def lags(self, number: int, name: str, topic: int, partition: int) -> bool:
        """Does a node say with this error that it has not heard of a partition yet that the cluster told us of?"""
        route = self.topics.get(name)
        if number not in (UNKNOWN_TOPIC, UNKNOWN_PARTITION) or route is None:
            return False
        return route.topic == topic and 0 <= partition < route.partitions

    def leader_changed(self, group: int, leader: NodeId, term: int) -> bool:
        """True if that is news."""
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

    def replaced(self, group: int, node: NodeId, term: int) -> bool:
        """Return whether a reachable node other than ``node`` has become the group's leader after ``term``."""
        return self.term(group) > term and node != self.leaders[group] and self.leaders[group] in self.links

    def group_of(self, topic: str, partition: int) -> int:
        """The Paxos group of a partition; 0 while it is not known."""
        route = self.topics.get(topic)
        return int(route.groups[partition]) if route is not None and partition < route.partitions else 0

    def home(self, name: str) -> int:
        """The Paxos group that keeps the record of a consumer group or of a transactional name."""
        return crc32(name.encode()) % self.homes

    def preferred(self, group: int) -> NodeId:
        """The node that should get this group's requests now; NO_NODE if no link is up."""
        leader = self.leaders[group] if group < len(self.leaders) else NO_NODE
        if leader in self.links and not self._suspects(leader):
            return leader
        for suspected in (False, True):
            for node in self._order(group):
                if node in self.links and (suspected or not self._suspects(node)):
                    return node
        return NO_NODE

    def coordinator(self, groups: Sequence[int]) -> NodeId:
        """The node that should get a request which takes two rounds in each of these groups; NO_NODE if no link is up.

        A round in a group that another node leads is two trips between nodes instead of one. So the best is who leads
        all of them, or who is near; but nobody who leads nothing at all, for he may be cut off from the others.
        The first group keeps the record, which only its replicas read without asking.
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

    def no_majority(self, group: int, fate: str) -> CorgiError | None:
        """Why nothing came of a request to this group, where this client reaches no majority of its nodes either."""
        replicas = self.replicas[group] if group < len(self.replicas) else ()
        reached = sum([node in self.links and not self._suspects(node) for node in replicas])
        if not reached or reached > len(replicas) // 2:
            return None
        return CorgiError("no-quorum", f"only {reached} of {len(replicas)} nodes can be reached; {fate}")

    def avoids(self, group: int) -> bool:
        """Has this group lost its majority, as far as the links tell, while another one has not?"""
        if not self.unreachable or group >= len(self.replicas):
            return False
        return self._is_lost(self.replicas[group]) and not all(map(self._is_lost, self.replicas))

    def _is_lost(self, replicas: Sequence[NodeId]) -> bool:
        return 2 * len(self.unreachable.intersection(replicas)) >= len(replicas)

    def other_than(self, group: int, avoided: Iterable[NodeId]) -> NodeId:
        """A node with a link that is none of ``avoided``, in takeover order; any with a link if there is none."""
        avoided = set(avoided)
        for node in self._order(group):
            if node in self.links and node not in avoided:
                return node
        return self.preferred(group)

    def _suspects(self, node: NodeId) -> bool:
        """Until it says anything. As a story: (1) a node falls silent and is suspected; (2) it is well again, but leads
        nothing, so it is asked nothing; (3) the leader is cut off from the others, and the node takes over; (4) who
        still suspected it would go on asking the old leader, which answers pings and nothing else."""
        since = self.suspected.get(node)
        if since is not None and self.links[node].heard_at() > since:
            del self.suspected[node]
            return False
        return since is not None

    def _order(self, group: int) -> list[NodeId]:
        """Leader, then the others as they take over, then nodes that only relay."""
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
