"""``mq.nodes``: which nodes the cluster has, who may join, who is to leave, and what moves between them."""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from collections.abc import Sequence

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.limits import MOVED_VALUE_BYTES, NODES_MAX
from corgi.base.replica_sets import REPLICAS_MAX
from corgi.client.arguments import Duration, between, seconds
from corgi.client.shell import Shell
from corgi.client.topics import ask_each_node, ask_for
from corgi.wire.messages import Status, StatusReply
from corgi.wire.node_messages import (
    DrainNode,
    InviteNode,
    JoinCluster,
    JoinClusterReply,
    ListNodes,
    ListNodesReply,
    NodesReply,
    PauseMoves,
    RemoveNode,
    SetReplicas,
)

INVITE_S = 3600.0
LINK_LOOKS, LINK_LOOK_S = 50, 0.02  # for the link to a node that a new client was not told of at first


class ClusterNode(msgspec.Struct, frozen=True):
    """One node. ``groups``: how many of the cluster's groups lie on it now, ``leads``: how many of them it leads,
    ``coming`` and ``going``: how many are on their way. ``leaving``: it is to hold nothing any more."""

    node: int
    address: str
    label: str
    connected: bool
    leaving: bool
    groups: int
    leads: int
    coming: int
    going: int


class Move(msgspec.Struct, frozen=True):
    """A replica of a Paxos group that is to go from node ``source`` (None: it is one more) to ``target`` (None: one
    less). ``reason``: "missing", "drain", "surplus", "label" or "balance". ``bytes`` are still to be copied."""

    group: int
    source: int | None
    target: int | None
    reason: str
    begun: bool
    bytes: int


class Placement(msgspec.Struct, frozen=True):
    """A Paxos group lies on ``nodes``, and will lie on ``goal``; ``replicas`` are wanted."""

    group: int
    nodes: tuple[int, ...]
    goal: tuple[int, ...]
    replicas: int


class Plan(msgspec.Struct, frozen=True):
    """What is to move, the most urgent first. ``seconds``: how long its ``bytes`` take at least, at ``bytes_per_s`` for
    each node that takes some. ``replicas`` are wanted of groups without a number of their own."""

    replicas: int
    paused: bool
    bytes: int
    bytes_per_s: int
    seconds: float
    moves: tuple[Move, ...]
    groups: tuple[Placement, ...]


class Nodes:
    """``mq.nodes``."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell

    async def list(self) -> tuple[ClusterNode, ...]:
        """All nodes of the cluster, and what lies on them."""
        reply = await ask_for(self._shell, ListNodes(), ListNodesReply)
        places = [(set(place.present), set(place.wanted), place.leader) for place in reply.groups]
        return tuple(
            ClusterNode(
                one.node,
                f"{one.host}:{one.port}",
                one.label,
                one.connected,
                one.leaving,
                groups=sum(one.node in present for present, _, _ in places),
                leads=sum(one.node == leader for _, _, leader in places),
                coming=sum(one.node in wanted - present for present, wanted, _ in places),
                going=sum(one.node in present - wanted for present, wanted, _ in places),
            )
            for one in reply.nodes
        )

    async def plan(self, *, drain: Sequence[int] = ()) -> Plan:
        """What is to move and why; with ``drain``, if those nodes were drained too. Changes nothing."""
        reply = await ask_for(self._shell, ListNodes(drain=tuple(map(_node, drain))), ListNodesReply)
        if strangers := set(drain) - {one.node for one in reply.nodes}:
            raise CorgiError("invalid-argument", f"there is no node {min(strangers)}", hint="see: corgi node ls")
        if all(one.leaving or one.node in drain for one in reply.nodes):
            raise CorgiError("invalid-argument", "no node would stay", hint="drain fewer nodes")
        return _plan(reply, await ask_each_node(self._shell, Status(), StatusReply) if reply.moves else ())

    async def set_replicas(self, replicas: int) -> None:
        """Have each Paxos group lie on so many nodes, or on all if there are fewer; returns at once."""
        await ask_for(self._shell, SetReplicas(between(replicas, "replicas", 1, REPLICAS_MAX - 1)), NodesReply)

    async def pause(self) -> None:
        """Have no further move begin, not even for a replica that is missing. Those that have begun are finished."""
        await ask_for(self._shell, PauseMoves(paused=True), NodesReply)

    async def resume(self) -> None:
        """Have moves go on."""
        await ask_for(self._shell, PauseMoves(paused=False), NodesReply)

    async def invite(self, *, valid: Duration = INVITE_S, count: int = 1) -> str:
        """A word that lets ``count`` new nodes in: ``corgi server --join HOST:PORT --word WORD …``. The cluster keeps
        only its hash. ``valid``: for how long it may be used."""
        return await self._invite(valid, between(count, "count", 1, NODES_MAX), NodeId(0))

    async def replace(self, node: int, *, valid: Duration = INVITE_S) -> str:
        """A word that lets one new node in, in the place of ``node``: that one is drained and removed then."""
        return await self._invite(valid, 1, _node(node))

    async def _invite(self, valid: Duration, count: int, replaces: NodeId) -> str:
        word = self._shell.token() + self._shell.token()
        message = InviteNode(digest_of(word), int(seconds(valid, "valid") * 1000), count=count, replaces=replaces)
        await ask_for(self._shell, message, NodesReply)
        return word

    async def drain(self, node: int, *, stay: bool = False, force: bool = False) -> None:
        """Have everything that lies on a node move to others; returns at once. ``stay``: it holds its share again.
        Raises "invalid-argument" if fewer nodes would be left than replicas are wanted, unless by ``force``."""
        await ask_for(self._shell, DrainNode(_node(node), stay, force=force), NodesReply)

    async def remove(self, node: int, *, force: bool = False) -> int | None:
        """Forget a node on which nothing lies. Raises "invalid-argument" if something does, or, unless by ``force``, if
        messages wait in its spool. Returns the bytes that are left there; None if the node does not answer."""
        spooled = await self._spooled(_node(node))
        if spooled and not force:
            text = f"{spooled} bytes of messages wait for a majority in the spool of node {node}, and nowhere else"
            hint = "wait until corgi status no longer tells of them, or leave them in its data folder: --force"
            raise CorgiError("invalid-argument", text, hint=hint)
        await ask_for(self._shell, RemoveNode(_node(node)), NodesReply)
        return spooled

    async def _spooled(self, node: NodeId) -> int | None:
        """The node itself is asked: one that has spooled may be cut off from the others."""
        routing = self._shell.core.routing
        for _ in range(LINK_LOOKS):
            if node in routing.links:
                break
            await asyncio.sleep(LINK_LOOK_S)
        told = await ask_each_node(self._shell, Status(), StatusReply)
        return next((round(one.counters.get("spool_bytes", 0)) for one in told if one.node == node), None)

    async def join(self, request: JoinCluster) -> JoinClusterReply:
        """Let a node in that was invited: what ``corgi server --join`` asks for."""
        return await ask_for(self._shell, request, JoinClusterReply)


def digest_of(word: str) -> str:
    """What the cluster knows of a word."""
    return hashlib.sha256(word.encode()).hexdigest()


def _node(number: int) -> NodeId:
    return NodeId(between(number, "node", 1, 65535))


def _plan(reply: ListNodesReply, statuses: Sequence[StatusReply]) -> Plan:
    """A node takes one group at a time, and a group one node: the longest of these lines tells the time."""
    held = {(one.node, group.group): (group.live_bytes, group.live_values) for one in statuses for group in one.groups}
    whole = {one.group: max(held.get((node, one.group), (0, 0)) for node in one.present) for one in reply.groups}
    moves = []
    lines: Counter[tuple[str, int]] = Counter()
    for move in reply.moves:
        come = held.get((move.target, move.group), (0, 0)) if move.target else whole[move.group]
        size, values = (max(0, wanted - has) for wanted, has in zip(whole[move.group], come, strict=True))
        moves.append(Move(move.group, move.source or None, move.target or None, move.reason, move.begun, size))
        cost = size + values * MOVED_VALUE_BYTES
        lines.update({("node", move.target): cost, ("group", move.group): cost})
    rate = reply.move_bytes_per_s
    took_s = round(max(lines.values(), default=0) / rate, 1) if rate else 0.0
    groups = tuple(Placement(one.group, one.present, one.wanted, one.replicas) for one in reply.groups)
    return Plan(reply.replicas, reply.paused, sum(move.bytes for move in moves), rate, took_s, tuple(moves), groups)
