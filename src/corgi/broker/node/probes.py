"""A node's own answers to the readiness and safe-to-stop probes, from its state and its peers' last heartbeats.

The answers are served without authentication, so they name only node ids and Paxos groups.
"""

import math
from collections.abc import Sequence

from corgi.base import levels
from corgi.base.cluster.impairments import Cause, why_blocked
from corgi.base.cluster.stop_check import (
    CATCHING_UP,
    LAG_S_MAX,
    LAG_SLOTS_MAX,
    UNREACHABLE,
    certificate_blockers,
    stop_blockers,
)
from corgi.base.ids import GroupId, NodeId
from corgi.base.support.formatting import format_bytes, format_duration
from corgi.broker.node.node import Node
from corgi.broker.paxos_groups.group import Group
from corgi.broker.peers.failure_detector import NEVER


def unready_reasons(node: Node) -> list[str]:
    """Return why the node should not receive clients yet, or nothing if it is ready.

    One group with a majority is enough. Otherwise a partial outage would take healthy nodes out of service.
    """
    if node.stopping:
        return ["the node is stopping"]
    if node.counters.get("awaits_founding"):
        return ["the node is waiting for the other members, to found the cluster or to rejoin it"]
    if node.services.users.lacks_administrator:  # it may be about to exit, so a rolling restart must not continue
        return ["the node is waiting for the user directory"]
    if blocked := why_blocked(node.options.node, node.election.progress.vitals.impairments):
        return [f"the node {blocked}"]
    groups = _groups_in_use(node)
    if not _has_majority(node, groups):
        return ["the node cannot reach a majority"]
    if not node.recovery.identity.voting:
        return ["the node is recovering from its peers and does not vote yet"]
    if node.membership.levels.founding:
        return ["the new cluster is activating its feature level"]
    if node.meta.level < levels.SERVED or any(
        group.is_gated and not node.options.is_memory(group.id) for group in groups
    ):
        return [f"the cluster rises to feature level {levels.SERVED} once all members are connected"]
    lag = node.election.progress.lag
    lag.refresh(node.clock.now())
    if lag.seconds > LAG_S_MAX:
        return [f"the node is catching up: {format_bytes(lag.bytes)} need about {format_duration(lag.seconds)}"]
    lacking = node.recovery.backfill.lacking()
    behind = [g.id for g in groups if g.id in lacking or _newest(node, g) - g.machine.applied > LAG_SLOTS_MAX]
    if behind:
        return [f"the node is catching up in Paxos group {', '.join(map(str, behind))}"]
    if not lag.has_started:
        return ["the node is catching up with what it has missed"]
    return _reasons_after_start(node, groups)


def _reasons_after_start(node: Node, groups: Sequence[Group]) -> list[str]:
    """Return why others may not reach a node that has just started. Once it is ready, the next node may be stopped.

    1. The node starts with a new IP address, and DNS caches still have the old one.
    2. It dials one peer, and so has a majority. The other peer and the clients cannot dial it.
    3. The first peer is stopped, which leaves no majority.

    A node that leads needs no warm-up, because clients have no other choice, as when all nodes have started together.
    """
    unmet = {peer for peer, view in node.detector.peers.items() if view.heartbeat_at == NEVER}
    for group in groups:
        replicas = group.replica.replicas
        for peer in sorted(unmet.intersection(replicas)):
            if any(_reports_link(node, witness, peer) for witness in replicas):
                return [f"the node has no link yet to node {peer}, which other nodes reach"]
    left_s = node.election.progress.warm_at - node.clock.now()
    if left_s > 0 and not any(group.replica.leading for group in groups):
        return [f"the node is warming up for another {left_s:.0f} s (warm_up_ms)"]
    return []


def _reports_link(node: Node, witness: NodeId, peer: NodeId) -> bool:
    """Return whether ``witness`` is a live peer whose link to its neighbour ``peer`` works."""
    if not node.detector.linked(witness):
        return False
    vitals = node.detector.peers[witness].vitals
    return vitals is not None and all(impairment.peer != peer for impairment in vitals.impairments)


def unsafe_to_stop_reasons(node: Node) -> list[str]:
    """Return why stopping this node would make a Paxos group unavailable, or why it could not start again."""
    groups = _groups_in_use(node)
    newest = {group.id: _newest(node, group) for group in groups}

    def trouble(peer: int, group: int) -> str:
        return _trouble(node, NodeId(peer), GroupId(group), newest[GroupId(group)])

    own = node.options.node
    replicas: dict[int, Sequence[int]] = {group.id: group.replica.replicas for group in groups}
    reasons = stop_blockers({own}, replicas, trouble, node.election.progress.impairments())
    left_s = node.counters.get("tls_expires_at_s", math.inf) - node.wall_ms() / 1000
    return reasons + certificate_blockers(own, left_s, rejected=bool(node.counters.get("tls_files_rejected")))


def groups_served(node: Node) -> dict[GroupId, bool]:
    """Return for each group in use whether this node leads it and reaches a majority. A cut-off leader stays leader."""
    return {group.id: group.replica.leading and _has_majority(node, [group]) for group in _groups_in_use(node)}


def lacks_majority(node: Node) -> bool:
    """Return whether any group in use cannot reach a majority from this node."""
    return not all(_has_majority(node, [group]) for group in _groups_in_use(node))


def _groups_in_use(node: Node) -> list[Group]:
    """Return the groups in which this node votes. Memory groups count only if there is a memory topic."""
    is_memory = node.options.is_memory
    memory_used = any(is_memory(topic.first) for topic in node.meta.topics.by_id.values())
    voting = [group for group in node.groups if group.is_serving or group.stopped_at]
    return [group for group in voting if memory_used or not is_memory(group.id)]


def _has_majority(node: Node, groups: Sequence[Group]) -> bool:
    linked = set(filter(node.detector.linked, node.detector.peers))
    linked -= {
        impairment.peer
        for impairment in node.election.progress.vitals.impairments
        if impairment.cause == Cause.LINK_SILENT
    }
    if not groups:
        return bool(linked)
    sets = (group.replica.replicas for group in groups)
    return any(2 * (1 + len(linked.intersection(nodes))) > len(nodes) for nodes in sets)


def _newest(node: Node, group: Group) -> int:
    """Return the highest slot that any replica has reported as chosen."""
    views = (node.detector.peers.get(peer) for peer in group.replica.replicas)
    reported = [view.leads[group.id].prefix for view in views if view is not None and group.id in view.leads]
    return max([group.replica.prefix, *reported])


def _trouble(node: Node, peer: NodeId, group: GroupId, newest: int) -> str:
    view = node.detector.peers.get(peer)
    if view is None or not view.has_heartbeat:
        return UNREACHABLE
    if not node.detector.linked(peer) and view.avoided is not Cause.LINK_STALLED:  # that link ends with this node
        return UNREACHABLE
    if view.full or (view.memory_barred if node.options.is_memory(group) else view.barred):
        return "is stopping, recovering or out of disk space"
    if view.vitals is not None and not 0 <= view.vitals.lag_ms <= 1000 * LAG_S_MAX:
        return CATCHING_UP
    lead = view.leads.get(group)
    if lead is None or lead.learner or group in view.lacking or newest - lead.prefix > LAG_SLOTS_MAX:
        return CATCHING_UP
    return ""
