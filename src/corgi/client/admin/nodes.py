"""``mq.nodes``: list, add, drain and remove nodes, and inspect replica moves."""

import asyncio
import hashlib
import time
from collections import Counter
from collections.abc import Sequence

import msgspec

from corgi.base import levels
from corgi.base.cluster.replica_sets import REPLICAS_MAX
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.limits import GROUPS_MAX, MOVED_VALUE_BYTES, NODES_MAX
from corgi.client.admin.stop_check import StopCheck, check_stop
from corgi.client.arguments import Duration, between, seconds
from corgi.client.topics.api import Topics
from corgi.client.transport.requests import ask_each_node, ask_for
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import write_call
from corgi.wire.messages import Status, StatusReply
from corgi.wire.node_messages import (
    ConfigureCluster,
    DrainNode,
    InviteNode,
    JoinCluster,
    JoinClusterReply,
    ListNodes,
    ListNodesReply,
    NodesReply,
    PauseMoves,
    RemoveNode,
    SetGroups,
    SetReplicas,
)
from corgi.wire.tls_messages import DescribeTls, DescribeTlsReply

INVITE_S = 3600.0
LINK_POLLS, LINK_POLL_S = 50, 0.02  # polling for a link to a node that a new client has only just discovered
START_POLLS, START_POLL_S = 100, 0.1  # polling for added Paxos groups to start


class ClusterNode(msgspec.Struct, frozen=True):
    """A node, as returned by ``mq.nodes.list``.

    Attributes:
        address: The address that it gives to clients.
        label: Its failure domain.
        leaving: Whether it is being drained.
        groups: The number of Paxos groups that it hosts.
        leads: The number of those that it leads.
        coming: The number of groups moving to it.
        going: The number of groups moving away from it.
        peer_address: The address at which other nodes reach it.
    """

    node: int
    address: str
    label: str
    connected: bool
    leaving: bool
    groups: int
    leads: int
    coming: int
    going: int
    peer_address: str = ""


class Move(msgspec.Struct, frozen=True):
    """A planned move of one replica of a Paxos group.

    Attributes:
        source: The node that gives up the replica, or None if a replica is added.
        target: The node that receives it, or None if a replica is removed.
        reason: "missing", "drain", "surplus", "label" or "balance".
        begun: Whether the move has started.
        bytes: The data still to be copied.
        why: The reason as a sentence, for display.
    """

    group: int
    source: int | None
    target: int | None
    reason: str
    begun: bool
    bytes: int
    why: str = ""


class LeaderTransfer(msgspec.Struct, frozen=True):
    """A planned change of a Paxos group's leader, from node ``source`` to node ``target``.

    Attributes:
        reason: "drain", "traffic", "move" or "balance".
        why: The reason as a sentence, for display.
    """

    group: int
    source: int
    target: int
    reason: str
    why: str


class NodeLoad(msgspec.Struct, frozen=True):
    """The load of a node.

    Attributes:
        groups: The number of Paxos groups that it hosts.
        leads: The number of those that it leads.
        traffic: The bytes per second that are written to the groups that it leads, averaged over five minutes.
        bytes: The live data of the groups that it hosts.
        peak_traffic: The sum of those groups' highest traffic in the last one to two days. Leaders are balanced by it.
        peak_bytes: The same for their data. Replicas are balanced by it.
    """

    node: int
    groups: int
    leads: int
    traffic: int
    bytes: int
    peak_traffic: int
    peak_bytes: int


class Placement(msgspec.Struct, frozen=True):
    """The placement of a Paxos group: its current ``nodes``, its ``goal``, and the desired number of ``replicas``.

    ``traffic`` is in bytes written per second, and ``bytes`` is the live data of one replica.
    """

    group: int
    nodes: tuple[int, ...]
    goal: tuple[int, ...]
    replicas: int
    traffic: int = 0
    bytes: int = 0


class Plan(msgspec.Struct, frozen=True):
    """The pending replica moves.

    Attributes:
        replicas: The replication factor of groups that have none of their own.
        paused: Whether new moves are paused.
        bytes: The total data to copy.
        bytes_per_s: The bandwidth limit of each receiving node.
        seconds: The minimum duration at that rate.
        moves: The moves, most urgent first.
        groups: The placement of each Paxos group.
        transfers: The changes of leader.
        nodes: The present load of each node.
    """

    replicas: int
    paused: bool
    bytes: int
    bytes_per_s: int
    seconds: float
    moves: tuple[Move, ...]
    groups: tuple[Placement, ...]
    transfers: tuple[LeaderTransfer, ...] = ()
    nodes: tuple[NodeLoad, ...] = ()


class Nodes:
    """Administration of the cluster's nodes, available as ``mq.nodes``."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell

    async def list(self) -> tuple[ClusterNode, ...]:
        """Return all nodes, with the number of Paxos groups on each."""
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
                peer_address="{}:{}".format(*(one.peer or (one.host, one.port))),
            )
            for one in reply.nodes
        )

    async def plan(self, *, drain: Sequence[int] = ()) -> Plan:
        """Return the pending replica moves and their reasons, without changing anything.

        Args:
            drain: Plan as if these nodes were also being drained.

        Raises:
            CorgiError: "invalid-argument" if a node does not exist, or if no node would remain.
        """
        reply = await ask_for(self._shell, ListNodes(drain=tuple(map(_node, drain))), ListNodesReply)
        if strangers := set(drain) - {one.node for one in reply.nodes}:
            raise CorgiError("invalid-argument", f"there is no node {min(strangers)}", hint="see: corgi node list")
        if all(one.leaving or one.node in drain for one in reply.nodes):
            raise CorgiError("invalid-argument", "no node would remain", hint="drain fewer nodes")
        return _plan(reply, await ask_each_node(self._shell, Status(), StatusReply) if reply.moves else ())

    async def safe_to_stop(self, *nodes: int) -> StopCheck:
        """Check whether these nodes can be stopped together without making any data unavailable.

        Each of their Paxos groups must keep a majority of replicas that are reachable, voting and caught up. With TLS,
        the nodes must also be able to start and reconnect with their certificate files. The answer reserves nothing,
        so stop one set of nodes at a time.

        Raises:
            CorgiError: "invalid-argument" if no node is given, or if a node does not exist.
        """
        if not nodes:
            raise CorgiError("invalid-argument", "name at least one node", hint="see: corgi node list")
        stopping = set(map(_node, nodes))
        members = await self._linked_members()
        if strangers := stopping - members:
            raise CorgiError("invalid-argument", f"there is no node {min(strangers)}", hint="see: corgi node list")
        return check_stop(stopping, members, *await self._stop_facts(), time.time())

    async def stop_checks(self) -> dict[int, StopCheck]:
        """Return the result of `safe_to_stop` for each node on its own, from one round of requests."""
        members, facts = await self._linked_members(), await self._stop_facts()
        return {node: check_stop({node}, members, *facts, time.time()) for node in sorted(members)}

    async def _stop_facts(self) -> tuple[Sequence[StatusReply], Sequence[DescribeTlsReply]]:
        replies = await ask_each_node(self._shell, Status(), StatusReply)
        return replies, await self.tls() if any("tls_expires_at_s" in reply.counters for reply in replies) else ()

    async def _linked_members(self) -> set[int]:
        """Return the ids of all nodes, after a short wait for connections to them."""
        topics = Topics(self._shell)
        for _ in range(LINK_POLLS):
            if all(one.connected for one in await topics.nodes()):
                break
            await asyncio.sleep(LINK_POLL_S)
        return {one.node for one in await topics.nodes()}

    @write_call
    async def set_replicas(self, replicas: int) -> None:
        """Set the replication factor of the Paxos groups. Returns without waiting for the moves.

        Args:
            replicas: The number of nodes per group. If the cluster has fewer nodes, all of them are used.
        """
        await ask_for(self._shell, SetReplicas(between(replicas, "replicas", 1, REPLICAS_MAX - 1)), NodesReply)

    async def groups(self) -> int:
        """Return the number of Paxos groups that store ordinary topics."""
        await ask_for(self._shell, ListNodes(), ListNodesReply)  # one node at least is current afterwards
        replies = await ask_each_node(self._shell, Status(), StatusReply)
        if count := max((reply.counters.get("groups_ordinary", 0) for reply in replies), default=0):
            return round(count)
        raise CorgiError("unreachable", "no node has reported the number of Paxos groups")

    @write_call
    async def set_groups(self, groups: int) -> None:
        """Add Paxos groups for new topics and partitions, and wait up to 10 s for them to start.

        Existing partitions stay in their Paxos groups. This cannot be undone.

        Args:
            groups: The new total, without memory groups and those of topics with their own replication factor.

        Raises:
            CorgiError: "invalid-argument" if the cluster has more already, or if all kinds together would exceed 1,024.
                "no-quorum" if fewer nodes than the replication factor are reachable.
        """
        await ask_for(self._shell, SetGroups(between(groups, "groups", 1, GROUPS_MAX)), NodesReply)
        for _ in range(START_POLLS):
            replies = await ask_each_node(self._shell, Status(), StatusReply)
            if all(_has_started(reply, groups) for reply in replies):
                return
            await asyncio.sleep(START_POLL_S)

    async def settings(self) -> dict[str, int]:
        """Return the cluster settings, including those that have their default."""
        reply = await ask_for(self._shell, ListNodes(), ListNodesReply)
        return {key: int(value) for key, value in reply.settings.items()}

    @write_call
    async def configure(self, **settings: int | str | None) -> None:
        """Change cluster settings.

        Args:
            **settings: `retention_ms` and `retention_bytes` are the defaults of new topics.
                `transaction_timeout_max_ms` limits the transaction timeout of Kafka producers.
                `offset_expiry_ms` and `transactional_id_expiry_ms` say when idle
                consumer groups and transactional IDs are deleted. None selects a default.
        """
        changes = {key: None if value is None else str(value) for key, value in settings.items()}
        await ask_for(self._shell, ConfigureCluster(changes), NodesReply)

    @write_call
    async def pause(self) -> None:
        """Stop starting replica moves, including those that restore a missing replica. Moves in progress finish."""
        await ask_for(self._shell, PauseMoves(paused=True), NodesReply)

    @write_call
    async def resume(self) -> None:
        """Resume replica moves."""
        await ask_for(self._shell, PauseMoves(paused=False), NodesReply)

    @write_call
    async def invite(self, *, valid: Duration = INVITE_S, count: int = 1) -> str:
        """Create a join token for new nodes. The cluster stores only its hash.

        Args:
            valid: How long the token can be used.
            count: How many nodes can join with it.

        Returns:
            The token, for ``corgi server --join HOST:PORT --token TOKEN``.
        """
        return await self._invite(valid, between(count, "count", 1, NODES_MAX), NodeId(0))

    @write_call
    async def replace(self, node: int, *, valid: Duration = INVITE_S) -> str:
        """Create a join token for one node that replaces ``node``, which is then drained and removed.

        Args:
            node: The node to replace.
            valid: How long the token can be used.

        Returns:
            The token, for ``corgi server --join HOST:PORT --token TOKEN``.
        """
        return await self._invite(valid, 1, _node(node))

    async def _invite(self, valid: Duration, count: int, replaces: NodeId) -> str:
        word = self._shell.token() + self._shell.token()
        message = InviteNode(digest_of(word), int(seconds(valid, "valid") * 1000), count=count, replaces=replaces)
        await ask_for(self._shell, message, NodesReply)
        return word

    @write_call
    async def drain(self, node: int, *, cancel: bool = False, force: bool = False) -> None:
        """Move all replicas off a node, to decommission it. Returns without waiting for the moves.

        Args:
            node: The node to drain.
            cancel: Cancel the drain, so that the node hosts its share again.
            force: Drain even if fewer nodes than the replication factor would remain.

        Raises:
            CorgiError: "invalid-argument" if too few nodes would remain.
        """
        await ask_for(self._shell, DrainNode(_node(node), cancel, force=force), NodesReply)

    @write_call
    async def remove(self, node: int, *, force: bool = False) -> int | None:
        """Remove a drained node from the cluster.

        Args:
            node: The node to remove.
            force: Remove it even if its spool still holds messages.

        Returns:
            The bytes left in its spool, or None if the node does not respond.

        Raises:
            CorgiError: "invalid-argument" if the node still hosts replicas or has spooled messages.
        """
        spooled = await self._spooled(_node(node))
        if spooled and not force:
            text = f"{spooled} bytes of messages exist only in the spool of node {node}, waiting for a quorum"
            hint = "wait until corgi status shows an empty spool, or use --force to leave them in its data folder"
            raise CorgiError("invalid-argument", text, hint=hint)
        await ask_for(self._shell, RemoveNode(_node(node)), NodesReply)
        return spooled

    async def _spooled(self, node: NodeId) -> int | None:
        """Return the size of a node's spool.

        The node is asked directly, since it may be partitioned from the others.
        """
        routing = self._shell.core.routing
        for _ in range(LINK_POLLS):
            if node in routing.links:
                break
            await asyncio.sleep(LINK_POLL_S)
        replies = await ask_each_node(self._shell, Status(), StatusReply)
        return next((round(one.counters.get("spool_bytes", 0)) for one in replies if one.node == node), None)

    async def tls(self) -> tuple[DescribeTlsReply, ...]:
        """Return the TLS mode, certificate and plaintext connections of each connected node, ordered by node id."""
        replies = await ask_each_node(self._shell, DescribeTls(), DescribeTlsReply)
        return tuple(sorted(replies, key=lambda reply: reply.node))

    @write_call
    async def join(self, request: JoinCluster) -> JoinClusterReply:
        """Add an invited node to the cluster. ``corgi server --join`` calls this."""
        return await ask_for(self._shell, request, JoinClusterReply)


def digest_of(word: str) -> str:
    """Return the hash under which the cluster stores a join token."""
    return hashlib.sha256(word.encode()).hexdigest()


def _has_started(reply: StatusReply, groups: int) -> bool:
    """Return whether a node knows this many Paxos groups, and that all of them serve."""
    known = reply.counters.get("groups_ordinary", 0)
    return known >= groups and reply.counters.get("feature_level", 0) >= levels.SERVED


def _node(number: int) -> NodeId:
    return NodeId(between(number, "node", 1, 65535))


def _plan(reply: ListNodesReply, statuses: Sequence[StatusReply]) -> Plan:
    """Build the plan. Moves run one at a time per node and per group, so the longest such queue sets the duration."""
    live = {(one.node, group.group): (group.live_bytes, group.live_values) for one in statuses for group in one.groups}
    whole = {one.group: max(live.get((node, one.group), (0, 0)) for node in one.present) for one in reply.groups}
    moves = []
    lines: Counter[tuple[str, int]] = Counter()
    for move in reply.moves:
        come = live.get((move.target, move.group), (0, 0)) if move.target else whole[move.group]
        size, values = (max(0, wanted - has) for wanted, has in zip(whole[move.group], come, strict=True))
        moves.append(
            Move(move.group, move.source or None, move.target or None, move.reason, move.begun, size, move.why)
        )
        cost = size + values * MOVED_VALUE_BYTES
        lines.update({("node", move.target): cost, ("group", move.group): cost})
    rate = reply.move_bytes_per_s
    took_s = round(max(lines.values(), default=0) / rate, 1) if rate else 0.0
    groups = tuple(
        Placement(one.group, one.present, one.wanted, one.replicas, one.traffic, one.bytes) for one in reply.groups
    )
    transfers = tuple(LeaderTransfer(one.group, one.source, one.target, one.reason, one.why) for one in reply.transfers)
    nodes = tuple(_load(one.node, reply) for one in reply.nodes)
    total = sum(move.bytes for move in moves)
    return Plan(reply.replicas, reply.paused, total, rate, took_s, tuple(moves), groups, transfers, nodes)


def _load(node: NodeId, reply: ListNodesReply) -> NodeLoad:
    hosted = [group for group in reply.groups if node in group.present]
    led = [group for group in reply.groups if node == group.leader]
    return NodeLoad(
        node,
        len(hosted),
        len(led),
        traffic=sum(group.traffic for group in led),
        bytes=sum(group.bytes for group in hosted),
        peak_traffic=sum(group.peak_traffic for group in led),
        peak_bytes=sum(group.peak_bytes for group in hosted),
    )
