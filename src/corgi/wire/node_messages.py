"""Requests about the nodes of the cluster: who they are, who may join, and where groups lie; docs/protocol.md."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from corgi.base.ids import NodeId
from corgi.wire.messages import WireMessage

Place = tuple[str, int]  # host, port


class ListNodes(WireMessage, frozen=True, array_like=True, gc=False):
    """All nodes and where the groups lie, confirmed through the log."""

    TYPE: ClassVar[int] = 50
    timeout_ms: int = 10_000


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
    """Who votes in a group now, and who is to: the first prefers to lead. ``leader`` 0: unknown."""

    group: int
    leader: NodeId
    present: tuple[NodeId, ...]
    wanted: tuple[NodeId, ...]


class ListNodesReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 178
    error: int
    message: str = ""
    nodes: tuple[ClusterNode, ...] = ()
    groups: tuple[GroupPlace, ...] = ()


class InviteNode(WireMessage, frozen=True, array_like=True, gc=False):
    """Whoever knows the word with this SHA-256 (hex digits) may join as a node, once, within ``valid_ms``."""

    TYPE: ClassVar[int] = 51
    digest: str
    valid_ms: int
    timeout_ms: int = 10_000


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
    """Have a node hold nothing any more, or (``stay``) as much as others again."""

    TYPE: ClassVar[int] = 53
    node: NodeId
    stay: bool = False
    timeout_ms: int = 10_000


class RemoveNode(WireMessage, frozen=True, array_like=True, gc=False):
    """Forget a node that holds nothing. Its id is never given again."""

    TYPE: ClassVar[int] = 54
    node: NodeId
    timeout_ms: int = 10_000


class SetCopies(WireMessage, frozen=True, array_like=True, gc=False):
    """Have each group lie on so many nodes, or on all if there are fewer."""

    TYPE: ClassVar[int] = 55
    copies: int
    timeout_ms: int = 10_000


class NodesReply(WireMessage, frozen=True, array_like=True, gc=False):
    """Of InviteNode, DrainNode, RemoveNode and SetCopies."""

    TYPE: ClassVar[int] = 179
    error: int
    message: str = ""
