"""Requests about the nodes of the cluster: who they are, who may join, and where groups lie; docs/protocol.md."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from corgi.base.ids import GroupId, NodeId
from corgi.wire.messages import WireMessage

Place = tuple[str, int]  # host, port


class ListNodes(WireMessage, frozen=True, array_like=True, gc=False):
    """All nodes and where the groups lie, confirmed through the log. ``drain``: as if these nodes were to leave."""

    TYPE: ClassVar[int] = 50
    timeout_ms: int = 10_000
    drain: tuple[NodeId, ...] = ()


class ClusterNode(WireMessage, frozen=True, array_like=True, gc=False):
    """``recorded``: it joined, or others did; before that the configuration alone tells of nodes."""

    node: NodeId
    host: str
    port: int
    label: str
    connected: bool
    leaving: bool
    recorded: bool


class GroupPlace(WireMessage, frozen=True, array_like=True, gc=False):
    """Who votes in a group now, and who is to in the end: the first prefers to lead. ``leader`` 0: unknown."""

    group: int
    leader: NodeId
    present: tuple[NodeId, ...]
    wanted: tuple[NodeId, ...]
    replicas: int


class ReplicaMove(WireMessage, frozen=True, array_like=True, gc=False):
    """A replica that is to go from ``source`` (0: it is one more) to ``target`` (0: it is one less)."""

    group: GroupId
    source: NodeId
    target: NodeId
    reason: str
    begun: bool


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


class InviteNode(WireMessage, frozen=True, array_like=True, gc=False):
    """Whoever knows the word with this SHA-256 (hex digits) may join as a node, ``count`` times, within ``valid_ms``.
    ``replaces``: the node that is drained and removed when one has."""

    TYPE: ClassVar[int] = 51
    digest: str
    valid_ms: int
    timeout_ms: int = 10_000
    count: int = 1
    replaces: NodeId = NodeId(0)


class JoinCluster(WireMessage, frozen=True, array_like=True, gc=False):
    """Become a node: reached at ``place`` by the others, at ``advertised`` by clients, at ``kafka`` by Kafka's,
    listener by listener. ``incarnation`` names the disk; the same one may ask again and is given the same id."""

    TYPE: ClassVar[int] = 52
    word: str
    incarnation: bytes
    place: Place
    advertised: Place
    label: str = ""
    kafka: dict[str, Place] = msgspec.field(default_factory=dict)
    timeout_ms: int = 10_000


class KnownNode(WireMessage, frozen=True, array_like=True, gc=False):
    """Where a node is reached by the others, by clients, and by Kafka's, listener by listener."""

    node: NodeId
    place: Place
    advertised: Place
    label: str = ""
    kafka: dict[str, Place] = msgspec.field(default_factory=dict)


class JoinClusterReply(WireMessage, frozen=True, array_like=True, gc=False):
    """What a node has to know before its first start. ``founders``: on whom the groups lay at first."""

    TYPE: ClassVar[int] = 180
    error: int
    message: str = ""
    cluster: str = ""
    node: NodeId = NodeId(0)
    groups: int = 0
    memory_groups: int = 0
    founders: tuple[NodeId, ...] = ()
    members: tuple[KnownNode, ...] = ()


class DrainNode(WireMessage, frozen=True, array_like=True, gc=False):
    """Have a node hold nothing any more, or (``stay``) as much as others again. ``force``: also if groups have fewer
    replicas then than are wanted."""

    TYPE: ClassVar[int] = 53
    node: NodeId
    stay: bool = False
    timeout_ms: int = 10_000
    force: bool = False


class RemoveNode(WireMessage, frozen=True, array_like=True, gc=False):
    """Forget a node that holds nothing. Its id is never given again."""

    TYPE: ClassVar[int] = 54
    node: NodeId
    timeout_ms: int = 10_000


class SetReplicas(WireMessage, frozen=True, array_like=True, gc=False):
    """Have each group lie on so many nodes, or on all if there are fewer."""

    TYPE: ClassVar[int] = 55
    replicas: int
    timeout_ms: int = 10_000


class PauseMoves(WireMessage, frozen=True, array_like=True, gc=False):
    """Have no further move begin, or (not ``paused``) have them go on."""

    TYPE: ClassVar[int] = 56
    paused: bool
    timeout_ms: int = 10_000


class NodesReply(WireMessage, frozen=True, array_like=True, gc=False):
    """Of InviteNode, DrainNode, RemoveNode, SetReplicas and PauseMoves."""

    TYPE: ClassVar[int] = 179
    error: int
    message: str = ""
