"""The health report of a cluster, which ``corgi status``, the HTTP API and the console show.

The report is built from the status of each node, so it needs no quorum. The command line imports this module at
startup, so it imports the rest of the SDK only for types.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol
lazy import asyncio

lazy import msgspec

from corgi.base import levels
from corgi.base.cluster.stop_check import LAG_S_MAX, LAG_SLOTS_MAX
from corgi.base.errors import CorgiError
from corgi.base.limits import CERTIFICATE_WARNING_S
from corgi.base.support.formatting import format_bytes, format_duration, plural
from corgi.client.admin.clock_findings import clock_problems, clock_warnings
from corgi.client.admin.disk_findings import disk_warnings, full_disk_text, reserve_problems
from corgi.client.admin.internal_error_findings import internal_error_problems, internal_error_warnings
from corgi.client.admin.key_findings import misplaced_key_warnings
from corgi.client.admin.limit_findings import limit_warnings
from corgi.client.admin.memory_findings import memory_problems, memory_report, memory_warnings
from corgi.client.admin.object_findings import object_problems, object_report, object_warnings
from corgi.client.admin.progress_findings import nodes_out_of_files, progress_problems, progress_warnings
from corgi.client.admin.topic_findings import held_job_warnings, lagging_group_warnings, topic_warnings
lazy from corgi.base.ids import NodeId
lazy from corgi.client.admin.nodes import Nodes, Plan
lazy from corgi.client.messages import NodeDescription
lazy from corgi.client.topics.api import Topics
lazy from corgi.wire.messages import GroupStatus, StatusReply

LINKS_S = 1.0  # to connect to nodes that were not given as seeds
PLAN_S = 3.0  # the plan needs a majority; the rest of the report does not
POLL_S = 0.02
SPOOL = ("messages", "bytes", "full", "dropped_messages", "unreadable_bytes")
LATE_SHARE_MAX = 0.4  # a node whose event loop is late for this share of the time is short of CPU


class Finding(NamedTuple):
    """A problem or warning. The ``code`` is stable, and the ``text`` is not."""

    code: str
    text: str


class Cluster(Protocol):
    """The part of a client that the report is read from."""

    topics: Topics
    nodes: Nodes

    @property
    def cluster(self) -> str: ...
    async def status(self) -> list[StatusReply]: ...


async def check_health(mq: Cluster, *, links_s: float = LINKS_S) -> dict[str, Any]:
    """Query all nodes and return the report of ``survey``. Wait up to ``links_s`` for connections to them."""
    nodes = await linked_nodes(mq, links_s)
    replies = await mq.status()
    known = survey_level(nodes, replies)["level"] >= levels.SERVED
    if not (known and _meta_has_majority(replies)):
        return survey(mq.cluster, nodes, replies)
    plan = await _plan(mq)
    return survey(mq.cluster, nodes, replies, plan, plan_failed=plan is None)


def survey(
    cluster: str,
    nodes: Sequence[NodeDescription],
    replies: list[StatusReply],
    plan: Plan | None = None,
    *,
    plan_failed: bool = False,
) -> dict[str, Any]:
    """Combine the status replies of the nodes into one report with a list of problems.

    ``plan_failed``: the request for the plan has failed. Only the plan says how many replicas a Paxos group needs.
    """
    by_node: dict[int, StatusReply] = {reply.node: reply for reply in replies}
    groups = _groups(nodes, replies, plan)
    reports = [_node(node, by_node.get(node.node), groups) for node in nodes]
    problems = _founding_problems(reports, groups) + _problems(reports, by_node)
    problems += _group_problems(reports, groups, replies)
    if plan_failed:
        text = "the replica plan could not be read, so a replica may be missing: try again, or see corgi cluster plan"
        problems.append(Finding("replicas-unknown", text))
    level = survey_level(nodes, replies)
    noted = min((row["noted"] for row in level["nodes"]), default=levels.FIRST)
    if level["level"] == levels.FIRST < noted:  # a new cluster, or a node with a new disk that has applied nothing yet
        problems.append(Finding("starting", f"the cluster is starting: feature level {noted} is being activated"))
    elif level["level"] < levels.SERVED <= level["known"]:
        refusal = levels.not_served() if level["awaited"] else levels.outdated_cluster(level["level"])
        problems.append(Finding("starting", refusal.message))
    problems += [
        Finding(
            "replicas-diverged",
            f"nodes {', '.join(map(str, group['differing']))} diverged in Paxos group {group['group']}: "
            "keep their data folders and report this bug",
        )
        for group in groups
        if group["differing"]
    ]
    warnings = [warning for reply in replies for warning in _queue_warnings(reply) + _tls_warnings(reply)]
    warnings += [warning for reply in replies for warning in _provider_warnings(reply)]
    warnings += _restore_warnings(replies) + _cpu_warnings(replies) + _idle_warnings(replies, len(nodes))
    warnings += _freeze_warnings(replies) + _token_warnings(replies) + _replication_warnings(plan)
    problems += map(Finding._make, clock_problems(replies) + memory_problems(reports) + object_problems(reports))
    warnings += map(Finding._make, clock_warnings(replies) + memory_warnings(reports) + object_warnings(reports))
    problems += map(Finding._make, reserve_problems(replies))
    problems += map(Finding._make, progress_problems(replies))
    warnings += map(Finding._make, progress_warnings(replies))
    warnings += map(Finding._make, topic_warnings(replies) + held_job_warnings(replies) + disk_warnings(replies))
    warnings += map(Finding._make, misplaced_key_warnings(replies) + limit_warnings(replies))
    warnings += map(Finding._make, lagging_group_warnings(replies))
    problems += map(Finding._make, internal_error_problems(replies))
    warnings += map(Finding._make, internal_error_warnings(replies))
    return {
        "cluster": cluster,
        "healthy": not problems,
        "problems": [one.text for one in problems],
        "warnings": [one.text for one in warnings],
        "findings": [
            {"code": one.code, "severity": severity, "text": one.text}
            for severity, found in (("problem", problems), ("warning", warnings))
            for one in found
        ],
        "nodes": reports,
        "groups": groups,
        "moves": msgspec.to_builtins(plan.moves) if plan else [],
        "paused": any(reply.counters.get("moves_paused") for reply in replies),
        "feature_level": level,
    }


def survey_level(nodes: Sequence[NodeDescription], replies: Sequence[StatusReply]) -> dict[str, Any]:
    """Combine the levels that the nodes report."""
    by_node: dict[int, StatusReply] = {reply.node: reply for reply in replies}

    def gauge(node: int, name: str = "") -> int:
        return round(by_node[node].counters.get(f"feature_level{name}", levels.FIRST)) if node in by_node else 0

    rows: list[dict[str, Any]] = [
        {
            "node": node.node,
            "software": by_node[node.node].software if node.node in by_node else "",
            "known": gauge(node.node, "_known"),
            "noted": gauge(node.node, "_noted"),
        }
        for node in nodes
    ]
    known = max((row["known"] for row in rows), default=levels.FIRST)
    with_data = [reply.node for reply in replies if not _is_empty(reply)]
    level = min(map(gauge, with_data or by_node), default=levels.FIRST)
    rises = [reply.counters.get("feature_level_rises_in_s", -1.0) for reply in replies]
    soon = min((left for left in rises if left >= 0), default=None)
    awaited = [row["node"] for row in rows if row["known"] < known] if level < known else []
    return {"level": level, "known": known, "rises_in_s": soon, "awaited": awaited, "nodes": rows}


def _is_empty(reply: StatusReply) -> bool:
    """Return whether a node has a new disk, and has not recovered yet."""
    return bool(reply.counters.get("awaits_founding") or (reply.counters.get("disk_new") and not reply.voting))


def _meta_has_majority(replies: list[StatusReply]) -> bool:
    """Return whether a majority of the Paxos group that stores ``__meta`` replied, and has its data."""
    answering = {reply.node for reply in replies if not _is_empty(reply)}
    sets = [reply.groups[0].replicas for reply in replies]
    return any(2 * len(answering.intersection(nodes)) > len(nodes) for nodes in sets)


async def _plan(mq: Cluster) -> Plan | None:
    try:
        return await asyncio.wait_for(mq.nodes.plan(), PLAN_S)
    except TimeoutError, CorgiError:
        return None


async def linked_nodes(mq: Cluster, wait_s: float = LINKS_S) -> Sequence[NodeDescription]:
    """Return all nodes, after waiting up to ``wait_s`` for connections to them."""
    deadline = time.monotonic() + wait_s
    while True:
        nodes = await mq.topics.nodes()
        if all(node.connected for node in nodes) or time.monotonic() > deadline:
            return nodes
        await asyncio.sleep(POLL_S)


def _groups(nodes: Sequence[NodeDescription], replies: list[StatusReply], plan: Plan | None) -> list[dict[str, Any]]:
    """Summarize each Paxos group. If nodes disagree on the leader, the highest term wins."""
    groups: list[dict[str, Any]] = []
    empty = {reply.node for reply in replies if _is_empty(reply)}  # the others may still remember them as leaders
    wanted = {group.group: len(group.goal) for group in plan.groups} if plan else {}
    for number in sorted({status.group for reply in replies for status in reply.groups}):
        views = {reply.node: status for reply in replies for status in reply.groups if status.group == number}
        newest = max(views.values(), key=lambda view: view.term)
        led = newest if newest.leader in empty else views.get(newest.leader, newest)
        replicas = sorted(led.replicas or [node.node for node in nodes])
        hosted = {node: view for node, view in views.items() if node in replicas and view.role != "absent"}
        groups.append(
            {
                "group": number,
                "leader": 0 if newest.leader in empty else newest.leader,
                "chosen": max(view.prefix for view in views.values()),
                "open_slots": led.open_slots,
                "pending": led.pending,
                "leadership_changes": max(view.leadership_changes for view in views.values()),
                "applied": {str(node): view.applied for node, view in hosted.items()},
                "differing": _differing(hosted),
                "replicas": replicas,
                "missing": max(0, wanted.get(number, len(replicas)) - len(hosted)),
                "live_bytes": max(view.live_bytes for view in views.values()),
            }
        )
    return groups


def _differing(views: Mapping[NodeId, GroupStatus]) -> list[NodeId]:
    """Return the nodes whose state differs at the same applied slot. Any such node indicates a bug."""
    digests: dict[int, dict[int, list[NodeId]]] = {}
    for node, view in views.items():
        if view.digest:
            digests.setdefault(view.applied, {}).setdefault(view.digest, []).append(node)
    return sorted(node for found in digests.values() if len(found) > 1 for nodes in found.values() for node in nodes)


def _node(node: NodeDescription, reply: StatusReply | None, groups: list[dict[str, Any]]) -> dict[str, Any]:
    me = str(node.node)
    hosted = [group for group in groups if node.node in group["replicas"]]
    return {
        "node": node.node,
        "address": f"{node.host}:{node.port}",
        "label": node.label,
        "reachable": reply is not None,
        "voting": reply is not None and reply.voting,
        "software": reply.software if reply else "",
        "uptime_s": round(reply.uptime_s, 1) if reply else 0.0,
        "pid": round(reply.counters.get("process_id", 0)) if reply else None,
        "holds": [group["group"] for group in hosted],
        "leads": [group["group"] for group in groups if group["leader"] == node.node],
        "lag": max((group["chosen"] - group["applied"].get(me, 0) for group in hosted), default=0) if reply else None,
        "lag_bytes": round(reply.counters.get("replica_lag_bytes", 0)) if reply else None,
        "lag_s": round(reply.counters.get("replica_lag_s", 0.0), 3) if reply else None,
        "disk_bytes": round(reply.counters.get("log_bytes_held", 0)) if reply else None,
        "live_bytes": round(reply.counters.get("log_live_bytes", 0)) if reply else None,
        "disk_full": bool(reply and reply.counters.get("disk_full")),
        "memory": memory_report(reply.counters) if reply else None,
        "object_storage": object_report(reply.counters) if reply else None,
        "values_to_come": _count_without_moves(reply.counters, "values_to_come") if reply else 0,
        "peers": [
            {"node": peer, "connected": up, "silent_s": round(silent_s, 3), "clock_offset_ms": round(offset_ms, 1)}
            for peer, up, silent_s, offset_ms in (reply.peers if reply else ())
        ],
        "counters": reply.counters if reply else {},
        "groups_recovering": sum(group.role == "recovering" for group in reply.groups) if reply else 0,
        "memory_groups_in_doubt": round(reply.counters.get("memory_groups_in_doubt", 0)) if reply else 0,
        "memory_log_bytes_held": round(reply.counters.get("memory_log_bytes_held", 0)) if reply else 0,
        "damage": _damage(reply),
        "spool": {name: round(reply.counters.get(f"spool_{name}", 0)) if reply else 0 for name in SPOOL},
    }


def _count_without_moves(counters: Mapping[str, float], name: str) -> int:
    """Return a value count without the Paxos groups still moving to the node, which nothing depends on yet."""
    return max(0, round(counters.get(name, 0) - counters.get("values_moving", 0)))


def _damage(reply: StatusReply | None) -> dict[str, Any]:
    """Summarize the corruption that a node has found and repaired."""
    counters = reply.counters if reply else {}
    return {
        "found": int(sum(counters.get(name, 0) for name in ("damaged_records", "log_holes", "scrub_damaged"))),
        "repaired": int(counters.get("repaired_values", 0)),
        "missing": _count_without_moves(counters, "values_missing"),
        "lost": int(counters.get("values_lost", 0)),
        "lost_ranges": [
            {"topic_id": topic, "partition": partition, "first": first, "last": last}
            for topic, partition, first, last in (reply.lost if reply else ())
        ],
    }


def _founding_problems(nodes: list[dict[str, Any]], groups: list[dict[str, Any]]) -> list[Finding]:
    """Report nodes without an incarnation, and a majority of new disks, which cannot recover on its own."""
    problems = []
    if waiting := [str(node["node"]) for node in nodes if node["counters"].get("awaits_founding")]:
        text = f"node {', '.join(waiting)} has no data, and waits for the other members: its log says for which"
        problems.append(Finding("awaiting-members", text))
    new = {node["node"] for node in nodes if node["counters"].get("disk_new")}
    if any(node["reachable"] and str(node["node"]) not in waiting for node in nodes):  # the cluster has a history
        new.update(map(int, waiting))
    if lost := [str(g["group"]) for g in groups if 2 * len(new.intersection(g["replicas"])) >= len(g["replicas"])]:
        text = f"Paxos group {', '.join(lost)} has lost too many disks to recover: see corgi cluster recover --help"
        problems.append(Finding("majority-lost", text))
    away = {node["node"] for node in nodes if not node["reachable"]}
    blocked = [g for g in groups if new.intersection(g["replicas"]) and str(g["group"]) not in lost]
    blocked = [g for g in blocked if 2 * len((new | away).intersection(g["replicas"])) >= len(g["replicas"])]
    if blocked:  # a joined node does not start without its data, so its lost disk looks like an outage
        numbers = ", ".join(str(group["group"]) for group in blocked)
        needed = ", ".join(map(str, sorted(away.intersection(node for group in blocked for node in group["replicas"]))))
        text = (
            f"Paxos group {numbers} has too few replicas with data to recover a new disk: start node {needed}. If "
            "that data is lost too, see corgi cluster recover --help"
        )
        problems.append(Finding("no-majority", text))
    return problems


def _problems(nodes: list[dict[str, Any]], replies: Mapping[int, StatusReply]) -> list[Finding]:
    out_of_files = nodes_out_of_files(list(replies.values()))
    problems: list[Finding] = []
    for node in nodes:
        name = f"node {node['node']}"
        if not node["reachable"]:
            problems.append(Finding("node-unreachable", f"{name} at {node['address']} is unreachable"))
            continue
        if node["values_to_come"]:
            problems.append(
                Finding(
                    "node-incomplete",
                    f"{name} is incomplete: it is still fetching {node['values_to_come']} values from peers",
                )
            )
        if not node["voting"]:
            problems.append(
                Finding("node-recovering", f"{name} does not vote{_recovery_scope(node)}: it is recovering")
            )
        if node["memory_log_bytes_held"]:
            problems.append(
                Finding(
                    "memory-log-held",
                    f"{name} cannot free {format_bytes(node['memory_log_bytes_held'])} of its log, and the amount "
                    "grows, because it lost data of topics with durability memory. Before its disk fills up, start the "
                    "missing nodes, or restart this node once with --accept-loss memory",
                )
            )
        if node["disk_full"] and node["node"] not in out_of_files:  # which also keeps it from creating a segment
            problems.append(Finding("disk-full", full_disk_text(replies[node["node"]])))
        problems += _spool_problems(name, node["spool"])
        if tables := round(node["counters"].get("queue_retry_tables_full", 0)):
            problems.append(
                Finding(
                    "retry-table-full",
                    f"{name} has {plural(tables, 'full retry table')}, so attempts of further messages are not "
                    "counted: fix the failing handlers, or purge or reset their queues. The node's log names the "
                    "consumer groups",
                )
            )
        damage = node["damage"]
        if damage["lost"]:
            problems.append(
                Finding("values-lost", f"{name} cannot read {damage['lost']} values, and no other node can")
            )
        for lost in damage["lost_ranges"]:
            where = f"topic {lost['topic_id']} partition {lost['partition']}"
            problems.append(
                Finding("offsets-lost", f"{name} lost offsets {lost['first']} to {lost['last']} of {where}")
            )
        if node["lag_s"] > LAG_S_MAX:
            lag = f"{format_bytes(node['lag_bytes'])}, which need about {format_duration(node['lag_s'])}"
            problems.append(Finding("node-lagging", f"{name} lags by {lag}"))
        elif node["lag"] > LAG_SLOTS_MAX:
            problems.append(Finding("node-lagging", f"{name} lags by {node['lag']} slots in a Paxos group"))
    return problems


def _group_problems(
    nodes: list[dict[str, Any]], groups: list[dict[str, Any]], replies: list[StatusReply]
) -> list[Finding]:
    def highest(name: str) -> int:
        return round(max((reply.counters.get(name, 0) for reply in replies), default=0))

    problems: list[Finding] = []
    end = len(groups) - highest("groups_further")
    memory = groups[end - highest("memory_groups") : end]
    if not highest("memory_topics"):  # unused memory groups are not a problem
        groups, memory = [group for group in groups if group not in memory], []
    reachable = {node["node"] for node in nodes if node["reachable"]}
    if cause := _memory_stall_cause(nodes, memory):
        text = (
            f"topics with durability memory are unavailable: {cause}. Start the missing nodes, or accept the loss by "
            "restarting each recovering node once with --accept-loss memory"
        )
        problems.append(Finding("memory-topics-unavailable", text))
    leaderless = [str(group["group"]) for group in groups if group["leader"] not in reachable]
    if leaderless:
        problems.append(Finding("no-leader", f"no leader is known for Paxos group {', '.join(leaderless)}"))
    short = [str(group["group"]) for group in groups if group["missing"] and len(group["replicas"]) < len(nodes)]
    if short:  # for a Paxos group on all nodes, the unreachable nodes are already reported
        problems.append(Finding("replica-missing", f"a replica is missing in Paxos group {', '.join(short)}"))
    return problems + _without_majority([group for group in groups if len(group["replicas"]) < len(nodes)], reachable)


def _memory_stall_cause(nodes: list[dict[str, Any]], memory_groups: list[dict[str, Any]]) -> str:
    """Return why a memory group cannot continue without its nodes in doubt, or "" if each one can."""
    reachable = {node["node"] for node in nodes if node["reachable"]}
    doubtful = {node["node"] for node in nodes if node["memory_groups_in_doubt"] and not node["voting"]}
    undecided = {node["node"] for node in nodes if node["counters"].get("memory_groups_undecided")}
    for group in memory_groups:
        replicas = set(group["replicas"])
        if not replicas & doubtful:
            continue
        if 2 * len(replicas & (reachable - doubtful)) <= len(replicas):
            return "too few nodes are sure of their votes"
        if replicas & undecided and group["leader"] not in reachable:
            return "a vote is corrupt, and no node that is sure of its votes has another copy"
    return ""


def _without_majority(groups: list[dict[str, Any]], reachable: set[int]) -> list[Finding]:
    """Describe which unreachable nodes must return for which Paxos groups to regain a majority."""
    needs: dict[tuple[int, str], list[str]] = {}
    for group in groups:
        away = [str(node) for node in group["replicas"] if node not in reachable]
        if (count := len(away) - (len(group["replicas"]) - 1) // 2) > 0:
            needs.setdefault((count, ", ".join(away)), []).append(str(group["group"]))
    return [
        Finding(
            "no-majority",
            f"Paxos group {', '.join(numbers)} has no majority and is unavailable: start {count} of the nodes {away}",
        )
        for (count, away), numbers in needs.items()
    ]


def _cpu_warnings(replies: Iterable[StatusReply]) -> list[Finding]:
    return [
        Finding(
            "short-of-cpu",
            f"node {reply.node} is short of CPU: it was late for {share:.0%} of the last seconds. Raise its CPU "
            "limit, move other programs away, or add nodes; a disk that blocks writes has the same effect",
        )
        for reply in replies
        if (share := reply.counters.get("loop_late_share", 0.0)) >= LATE_SHARE_MAX
    ]


def _idle_warnings(replies: Iterable[StatusReply], nodes: int) -> list[Finding]:
    """Report nodes that cannot lead, because there are too few Paxos groups."""
    idle = round(min((reply.counters.get("nodes_idle", 0) for reply in replies), default=0))
    text = (
        f"there are too few Paxos groups for {nodes} nodes, which leaves at least {plural(idle, 'node')} without one "
        f"to lead. Add groups for new topics and partitions: corgi cluster groups {2 * nodes}"
    )
    return [Finding("nodes-idle", text)] if idle else []


def _freeze_warnings(replies: Iterable[StatusReply]) -> list[Finding]:
    count = round(max((reply.counters.get("frozen_topics", 0) for reply in replies), default=0))
    text = f"a promotion in another cluster has frozen {plural(count, 'topic')}: corgi mirror status"
    return [Finding("topics-frozen", text)] if count else []


def _restore_warnings(replies: Iterable[StatusReply]) -> list[Finding]:
    paused = any(reply.counters.get("restore_paused_groups") for reply in replies)
    text = "retention, timers and uploads are paused after a restore: corgi backup resume"
    return [Finding("paused-after-restore", text)] if paused else []


def _token_warnings(replies: Sequence[StatusReply]) -> list[Finding]:
    refused = [
        plural(count, noun)
        for noun, counter in (("token", "tokens_unconfirmed"), ("password", "passwords_unconfirmed"))
        if (count := round(max((reply.counters.get(counter, 0) for reply in replies), default=0)))
    ]
    text = (
        f"since a restore or a recovery, the cluster refuses {' and '.join(refused)}: check corgi user list and "
        "corgi token list, and run corgi token confirm"
    )
    return [Finding("tokens-unconfirmed", text)] if refused else []


def _replication_warnings(plan: Plan | None) -> list[Finding]:
    """Report Paxos groups that lack a replica, and have no node to put it on. A single node is taken as intended."""
    short = sum(1 < len(group.goal) < group.replicas for group in plan.groups) if plan else 0
    text = f"there are too few nodes to fully replicate {plural(short, 'Paxos group')}: add one with corgi node invite"
    return [Finding("too-few-nodes", text)] if short else []


def _tls_warnings(reply: StatusReply) -> list[Finding]:
    warnings = []
    left_s = reply.counters.get("tls_expires_at_s", math.inf) - time.time()
    if left_s < CERTIFICATE_WARNING_S:
        when = f"expires in {format_duration(left_s)}" if left_s > 0 else "has expired"
        warnings.append(
            Finding("certificate-expiring", f"the certificate of node {reply.node} {when}: corgi cluster tls renew")
        )
    if reply.counters.get("tls_files_rejected"):
        warnings.append(
            Finding(
                "certificate-rejected",
                f"node {reply.node} rejected its changed certificate files: see corgi cluster tls",
            )
        )
    return warnings


def _provider_warnings(reply: StatusReply) -> list[Finding]:
    if not reply.counters.get("identity_providers_failing"):
        return []
    text = f"node {reply.node} cannot fetch an identity provider's keys, so it refuses tokens of new keys: see its log"
    return [Finding("provider-keys-unavailable", text)]


def _queue_warnings(reply: StatusReply) -> list[Finding]:
    """Report the problems in queue topics since the node started."""
    warnings = []
    if lost := round(reply.counters.get("queue_messages_lost_to_retention", 0)):
        warnings.append(
            Finding(
                "unhandled-messages-deleted",
                f"retention on node {reply.node} has deleted {plural(lost, 'unhandled message')}: add workers, raise "
                "the retention, or set queue_dead_letters=true. The node's log names the topics",
            )
        )
    if rebuilds := round(reply.counters.get("queue_state_rebuilds", 0)):
        warnings.append(
            Finding(
                "queue-state-rebuilt",
                f"node {reply.node} has rebuilt queue state after {plural(rebuilds, 'internal error')}: "
                "please report the queue-state-rebuilt lines of its log",
            )
        )
    return warnings


def _spool_problems(name: str, spool: dict[str, int]) -> list[Finding]:
    size, unreadable = format_bytes(spool["bytes"]), format_bytes(spool["unreadable_bytes"])
    texts = {
        "bytes": f"holds {plural(spool['messages'], 'message')} ({size}) until there is a majority",
        "full": "is full: restore a majority, add disk space, or raise spool_bytes",
        "unreadable_bytes": f"had {unreadable} of torn or corrupt data: see the node's log",
    }
    codes = {"bytes": "spool-in-use", "full": "spool-full", "unreadable_bytes": "spool-damaged"}
    return [Finding(codes[key], f"the spool of {name} {text}") for key, text in texts.items() if spool[key]]


def _recovery_scope(node: dict[str, Any]) -> str:
    doubtful = node["memory_groups_in_doubt"]
    return " for topics with durability memory" if doubtful and doubtful == node["groups_recovering"] else ""
