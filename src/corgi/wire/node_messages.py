"""Requests for cluster membership and replica placement. See the protocol reference."""

from typing import Any, ClassVar, override

import msgspec

from corgi.base.cluster.replica_sets import REPLICAS_MAX
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId
from corgi.base.limits import GROUPS_MAX, NODES_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.node_bounds import HOST_MAX, LISTENERS_MAX, VALID_MS_MAX
from corgi.wire.ranges import TIMEOUT_MS_MAX, check_range, check_text

HostPort = tuple[str, int]  # host, port


class ListNodes(WireRequest, frozen=True, array_like=True, gc=False):
    """Lists the nodes and the placement of groups, linearizably. ``drain`` plans as if those nodes were leaving."""

    TYPE: ClassVar[int] = 50
    timeout_ms: int = 10_000
    drain: tuple[NodeId, ...] = ()

    @override
    def check(self) -> None:
        check_range("nodes to drain", len(self.drain), 0, NODES_MAX)
        _check_timeout(self)


class ClusterNode(WireMessage, frozen=True, array_like=True, gc=False):
    """``recorded`` is False while the node is known only from configuration, which lasts until the first join."""

    node: NodeId
    host: str
    port: int
    label: str
    connected: bool
    leaving: bool
    recorded: bool
    peer: HostPort | None = None


class GroupPlace(WireMessage, frozen=True, array_like=True, gc=False):
    """A group's current and target voters, with the preferred leader first. ``leader`` is 0 if unknown."""

    group: int
    leader: NodeId
    present: tuple[NodeId, ...]
    wanted: tuple[NodeId, ...]
    replicas: int
    traffic: int = 0
    bytes: int = 0
    peak_traffic: int = 0
    peak_bytes: int = 0


class ReplicaMove(WireMessage, frozen=True, array_like=True, gc=False):
    """A replica move from ``source`` (0 if one is added) to ``target`` (0 if one is removed)."""

    group: GroupId
    source: NodeId
    target: NodeId
    reason: str
    begun: bool
    why: str = ""


class ListNodesReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 178
    error: int
    message: str = ""
    nodes: tuple[ClusterNode, ...] = ()
    groups: tuple[GroupPlace, ...] = ()
    moves: tuple[ReplicaMove, ...] = ()
    replicas: int = 0
    paused: bool = False
    move_bytes_per_s: int = 0
    settings: dict[str, str] = msgspec.field(default_factory=dict)
    transfers: tuple[ReplicaMove, ...] = ()


class InviteNode(WireRequest, frozen=True, array_like=True, gc=False):
    """Registers a join token by its SHA-256 in hex, valid for ``count`` joins within ``valid_ms``.

    The node ``replaces`` is drained and removed once the new one has joined.
    """

    TYPE: ClassVar[int] = 51
    digest: str
    valid_ms: int
    timeout_ms: int = 10_000
    count: int = 1
    replaces: NodeId = NodeId(0)

    @override
    def check(self) -> None:
        if len(self.digest) != 64 or not set(self.digest) <= set("0123456789abcdef"):
            raise CorgiError("invalid-argument", "the digest of a join token must be a SHA-256 of 64 hex digits")
        check_range("valid_ms", self.valid_ms, 1, VALID_MS_MAX)
        check_range("replaces", self.replaces, 0, 65535)
        check_range("count", self.count, 1, 1 if self.replaces else NODES_MAX)
        _check_timeout(self)


class JoinCluster(WireRequest, frozen=True, array_like=True, gc=False):
    """Adds a node to the cluster.

    Attributes:
        word: The join token.
        incarnation: Identifies the disk. A repeat with the same disk, token and certificate gets the same node id.
        place: The address for other nodes.
        advertised: The address for native clients.
        kafka: The address for Kafka clients, by listener.
    """

    TYPE: ClassVar[int] = 52
    word: str
    incarnation: bytes
    place: HostPort
    advertised: HostPort
    label: str = ""
    kafka: dict[str, HostPort] = msgspec.field(default_factory=dict)
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        for host, port in (self.place, self.advertised, *self.kafka.values()):
            check_range("port", port, 1, 65535)
            check_range("the length of a host name", len(host), 1, HOST_MAX)
        check_range("listeners", len(self.kafka), 0, LISTENERS_MAX)
        check_range("the length of an incarnation", len(self.incarnation), 16, 16)
        for text in (self.word, self.label, *self.kafka):
            check_text("a name", text)
        _check_timeout(self)


class KnownNode(WireMessage, frozen=True, array_like=True, gc=False):
    """A node's addresses: for other nodes, for native clients, and for Kafka clients by listener.

    ``name`` is the name in its certificate, or empty for the default.
    """

    node: NodeId
    place: HostPort
    advertised: HostPort
    label: str = ""
    kafka: dict[str, HostPort] = msgspec.field(default_factory=dict)
    name: str = ""


class JoinClusterReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The cluster facts that a node needs before its first start. ``founders`` first hosted the groups."""

    TYPE: ClassVar[int] = 180
    error: int
    message: str = ""
    cluster: str = ""
    node: NodeId = NodeId(0)
    groups: int = 0
    memory_groups: int = 0
    founders: tuple[NodeId, ...] = ()
    members: tuple[KnownNode, ...] = ()
    incarnation: str = ""


class DrainNode(WireRequest, frozen=True, array_like=True, gc=False):
    """Moves all replicas off a node. ``stay`` cancels the drain; ``force`` allows under-replicated groups."""

    TYPE: ClassVar[int] = 53
    REPLY_TYPE: ClassVar[int] = 179  # NodesReply
    node: NodeId
    stay: bool = False
    timeout_ms: int = 10_000
    force: bool = False

    @override
    def check(self) -> None:
        _check_node(self)


class RemoveNode(WireRequest, frozen=True, array_like=True, gc=False):
    """Removes a node that hosts no replicas. Its id is never reused."""

    TYPE: ClassVar[int] = 54
    REPLY_TYPE: ClassVar[int] = 179  # NodesReply
    node: NodeId
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        _check_node(self)


class SetReplicas(WireRequest, frozen=True, array_like=True, gc=False):
    """Sets the replication factor. If the cluster has fewer nodes, all of them are used."""

    TYPE: ClassVar[int] = 55
    REPLY_TYPE: ClassVar[int] = 179  # NodesReply
    replicas: int
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        check_range("replicas", self.replicas, 1, REPLICAS_MAX - 1)
        _check_timeout(self)


class SetGroups(WireRequest, frozen=True, array_like=True, gc=False):
    """Adds Paxos groups, until ``groups`` of them store ordinary topics."""

    TYPE: ClassVar[int] = 81
    REPLY_TYPE: ClassVar[int] = 179  # NodesReply
    groups: int
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        check_range("groups", self.groups, 1, GROUPS_MAX)
        _check_timeout(self)


class PauseMoves(WireRequest, frozen=True, array_like=True, gc=False):
    """Pauses or resumes the start of replica moves."""

    TYPE: ClassVar[int] = 56
    REPLY_TYPE: ClassVar[int] = 179  # NodesReply
    paused: bool
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        _check_timeout(self)


class ConfigureCluster(WireRequest, frozen=True, array_like=True, gc=False):
    """Changes cluster settings. None selects a setting's default."""

    TYPE: ClassVar[int] = 80
    REPLY_TYPE: ClassVar[int] = 179  # NodesReply
    changes: dict[str, str | None]
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        _check_timeout(self)


class NodesReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The response to InviteNode, DrainNode, RemoveNode, SetReplicas, SetGroups, PauseMoves and ConfigureCluster."""

    TYPE: ClassVar[int] = 179
    error: int
    message: str = ""


def _check_timeout(message: Any) -> None:
    check_range("timeout_ms", message.timeout_ms, 1, TIMEOUT_MS_MAX)


def _check_node(message: Any) -> None:
    check_range("node", message.node, 1, 65535)
    _check_timeout(message)
