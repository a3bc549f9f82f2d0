"""``corgi status``: one look at a cluster."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.cli.common import ClusterOption, connected, run
from corgi.cli.exits import Exit
from corgi.cli.feature_level import describe_level, survey_level
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.words import counted, lasted, printable, say, sized

if TYPE_CHECKING:
    from corgi.base.ids import NodeId
    from corgi.client.corgi import Corgi
    from corgi.client.messages import NodeDescription
    from corgi.client.nodes import Plan
    from corgi.wire.messages import GroupStatus, StatusReply

LINKS_S = 1.0  # for reaching the nodes that were not named
PLAN_S = 3.0  # it takes a majority; all else is told without one
POLL_S = 0.02
SPOOL = ("messages", "bytes", "full", "dropped_messages", "unreadable_bytes")
LAG_MAX = 1000  # slots; a node further behind is worth a word


def status(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Show nodes, groups, leaders and lag in one look.

    Exit code 0: all is well. 3: something is not, and it is named. 5: no node
    answers.

    Example: corgi status --cluster 10.0.0.1:7450

    JSON: {"cluster", "healthy", "problems": [text], "nodes": [{"node",
    "address", "label", "reachable", "voting", "software", "uptime_s", "pid", "holds", "leads",
    "lag", "disk_bytes", "live_bytes", "disk_full", "values_to_come",
    "groups_recovering", "memory_groups_in_doubt", "memory_log_bytes_held",
    "peers": [{"node", "connected", "silent_s", "clock_offset_ms"}],
    "spool": {"messages", "bytes", "full", "dropped_messages", "unreadable_bytes"},
    "counters": {}, "damage": {"found", "repaired", "missing", "lost",
    "lost_ranges": [{"topic_id", "partition", "first", "last"}]}}], "groups":
    [{"group", "leader", "chosen", "open_slots", "pending", "leadership_changes", "applied": {node: slot},
    "differing": [node], "replicas": [node], "missing", "live_bytes"}],
    "moves": as `corgi cluster plan` shows them, "paused",
    "feature_level": as `corgi cluster level` shows it}
    """

    async def work() -> dict[str, Any]:
        async with connected(cluster) as mq:
            nodes = await linked_nodes(mq)
            replies = await mq.status()
            known = survey_level(nodes, replies)["level"] >= levels.REPLICA_SETS
            return survey(mq.cluster, nodes, replies, await _plan(mq) if known and _decides(replies) else None)

    document = run(work())
    if output == "json":
        print_json(document)
    else:
        _show(document)
        if (level := document["feature_level"])["level"] < level["known"]:
            say(describe_level(level))
    return Exit.OK if document["healthy"] else Exit.UNHEALTHY


def survey(
    cluster: str, nodes: Sequence[NodeDescription], replies: list[StatusReply], plan: Plan | None = None
) -> dict[str, Any]:
    """Put together what each node says of itself; and what is wrong."""
    import msgspec

    by_node: dict[int, StatusReply] = {reply.node: reply for reply in replies}
    groups = _groups(nodes, replies, plan)
    told = [_node(node, by_node.get(node.node), groups) for node in nodes]
    problems = _problems(told) + _group_problems(told, groups, replies)
    problems += [
        f"nodes {', '.join(map(str, group['differing']))} differ in group {group['group']}: keep the folders, report it"
        for group in groups
        if group["differing"]
    ]
    return {
        "cluster": cluster,
        "healthy": not problems,
        "problems": problems,
        "nodes": told,
        "groups": groups,
        "moves": msgspec.to_builtins(plan.moves) if plan else [],
        "paused": any(reply.counters.get("moves_paused") for reply in replies),
        "feature_level": survey_level(nodes, replies),
    }


def _decides(replies: list[StatusReply]) -> bool:
    """A majority of the group that holds `__meta` answers."""
    answering = {reply.node for reply in replies}
    sets = [reply.groups[0].replicas for reply in replies]
    return any(2 * len(answering.intersection(nodes)) > len(nodes) for nodes in sets)


async def _plan(mq: Corgi) -> Plan | None:
    import asyncio

    try:
        return await asyncio.wait_for(mq.nodes.plan(), PLAN_S)
    except (TimeoutError, CorgiError):
        return None


async def linked_nodes(mq: Corgi) -> Sequence[NodeDescription]:
    """All nodes, after giving the links a moment to come up."""
    import asyncio

    deadline = time.monotonic() + LINKS_S
    while True:
        nodes = await mq.topics.nodes()
        if all(node.connected for node in nodes) or time.monotonic() > deadline:
            return nodes
        await asyncio.sleep(POLL_S)


def _groups(nodes: Sequence[NodeDescription], replies: list[StatusReply], plan: Plan | None) -> list[dict[str, Any]]:
    """Per group: of what the nodes say, the leader of the highest term is believed."""
    groups: list[dict[str, Any]] = []
    wanted = {group.group: len(group.goal) for group in plan.groups} if plan else {}
    for number in sorted({status.group for reply in replies for status in reply.groups}):
        views = {reply.node: status for reply in replies for status in reply.groups if status.group == number}
        newest = max(views.values(), key=lambda view: view.term)
        led = views.get(newest.leader, newest)
        replicas = sorted(led.replicas or [node.node for node in nodes])
        held = {node: view for node, view in views.items() if node in replicas and view.role != "absent"}
        groups.append(
            {
                "group": number,
                "leader": newest.leader,
                "chosen": max(view.prefix for view in views.values()),
                "open_slots": led.open_slots,
                "pending": led.pending,
                "leadership_changes": max(view.leadership_changes for view in views.values()),
                "applied": {str(node): view.applied for node, view in held.items()},
                "differing": _differing(held),
                "replicas": replicas,
                "missing": max(0, wanted.get(number, len(replicas)) - len(held)),
                "live_bytes": max(view.live_bytes for view in views.values()),
            }
        )
    return groups


def _differing(views: Mapping[NodeId, GroupStatus]) -> list[NodeId]:
    """Nodes that have applied the same slots with other outcomes: never, unless there is a fault in Corgi."""
    digests: dict[int, dict[int, list[NodeId]]] = {}
    for node, view in views.items():
        if view.digest:
            digests.setdefault(view.applied, {}).setdefault(view.digest, []).append(node)
    return sorted(node for found in digests.values() if len(found) > 1 for nodes in found.values() for node in nodes)


def _node(node: NodeDescription, reply: StatusReply | None, groups: list[dict[str, Any]]) -> dict[str, Any]:
    me = str(node.node)
    held = [group for group in groups if node.node in group["replicas"]]
    return {
        "node": node.node,
        "address": f"{node.host}:{node.port}",
        "label": node.label,
        "reachable": reply is not None,
        "voting": reply is not None and reply.voting,
        "software": reply.software if reply else "",
        "uptime_s": round(reply.uptime_s, 1) if reply else 0.0,
        "pid": round(reply.counters.get("process_id", 0)) if reply else None,
        "holds": [group["group"] for group in held],
        "leads": [group["group"] for group in groups if group["leader"] == node.node],
        "lag": max((group["chosen"] - group["applied"].get(me, 0) for group in held), default=0) if reply else None,
        "disk_bytes": round(reply.counters.get("log_bytes_held", 0)) if reply else None,
        "live_bytes": round(reply.counters.get("log_live_bytes", 0)) if reply else None,
        "disk_full": bool(reply and reply.counters.get("disk_full")),
        "values_to_come": _of_replicas(reply.counters, "values_to_come") if reply else 0,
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


def _of_replicas(counters: Mapping[str, float], name: str) -> int:
    """A count of values without those of groups that are moving to the node: nobody relies on these yet."""
    return max(0, round(counters.get(name, 0) - counters.get("values_moving", 0)))


def _damage(reply: StatusReply | None) -> dict[str, Any]:
    """What the node found wrong with its stored messages, and what became of it."""
    counters = reply.counters if reply else {}
    return {
        "found": int(sum(counters.get(name, 0) for name in ("damaged_records", "log_holes", "scrub_damaged"))),
        "repaired": int(counters.get("repaired_values", 0)),
        "missing": _of_replicas(counters, "values_missing"),
        "lost": int(counters.get("values_lost", 0)),
        "lost_ranges": [
            {"topic_id": topic, "partition": partition, "first": first, "last": last}
            for topic, partition, first, last in (reply.lost if reply else ())
        ],
    }


def _problems(nodes: list[dict[str, Any]]) -> list[str]:
    problems: list[str] = []
    for node in nodes:
        name = f"node {node['node']}"
        if not node["reachable"]:
            problems.append(f"{name} at {node['address']} does not answer")
            continue
        if node["values_to_come"]:
            problems.append(f"{name} is incomplete: {node['values_to_come']} values are still to come from the others")
        if not node["voting"]:
            problems.append(f"{name} does not vote{_where(node)}: it recovers")
        if node["memory_log_bytes_held"]:
            problems.append(
                f"{name} holds {sized(node['memory_log_bytes_held'])} of its log, and ever more, for topics with "
                "durability memory of which something is lost here. Start the nodes that are gone, or this one once "
                "with --accept-loss memory, before its disk is full"
            )
        if node["disk_full"]:
            problems.append(f"the disk of {name} is full: shorten retention, delete topics, or give it room")
        problems += _of_spool(name, node["spool"])
        damage = node["damage"]
        if damage["lost"]:
            problems.append(f"{name} cannot read {damage['lost']} values, and no other node can")
        for lost in damage["lost_ranges"]:
            where = f"topic {lost['topic_id']} partition {lost['partition']}"
            problems.append(f"{name} lost offsets {lost['first']} to {lost['last']} of {where}")
        if node["lag"] > LAG_MAX:
            problems.append(f"{name} is {node['lag']} slots behind in a group")
        cut = [str(peer["node"]) for peer in node["peers"] if not peer["connected"]]
        gone = {str(other["node"]) for other in nodes if not other["reachable"]}
        problems.extend(f"{name} has no link to node {peer}" for peer in cut if peer not in gone)
    return problems


def _group_problems(nodes: list[dict[str, Any]], groups: list[dict[str, Any]], replies: list[StatusReply]) -> list[str]:
    def most(name: str) -> int:
        return round(max((reply.counters.get(name, 0) for reply in replies), default=0))

    problems: list[str] = []
    end = len(groups) - most("groups_further")
    memory = groups[end - most("memory_groups") : end]
    if not most("memory_topics"):  # nothing waits for those
        groups = [group for group in groups if group not in memory]
    reachable = {node["node"] for node in nodes if node["reachable"]}
    doubtful = {node["node"] for node in nodes if node["memory_groups_in_doubt"] and not node["voting"]}
    sets = [set(group["replicas"]) for group in memory]
    if any(found & doubtful and 2 * len(found & (reachable - doubtful)) <= len(found) for found in sets):
        problems.append(
            "topics with durability memory stand still: too few nodes know for sure what they voted for. Start those "
            "that are gone, or, to go on without what is lost, each that recovers once with --accept-loss memory"
        )
    leaderless = [str(group["group"]) for group in groups if group["leader"] not in reachable]
    if leaderless:
        problems.append(f"no leader is known for group {', '.join(leaderless)}")
    short = [str(group["group"]) for group in groups if group["missing"] and len(group["replicas"]) < len(nodes)]
    if short:  # of a group that lies everywhere, the nodes that do not answer tell it all
        problems.append(f"a replica is missing of group {', '.join(short)}")
    return problems + _without_majority([group for group in groups if len(group["replicas"]) < len(nodes)], reachable)


def _without_majority(groups: list[dict[str, Any]], reachable: set[int]) -> list[str]:
    """Which of the nodes that are away have to come back, for which groups."""
    needs: dict[tuple[int, str], list[str]] = {}
    for group in groups:
        away = [str(node) for node in group["replicas"] if node not in reachable]
        if (count := len(away) - (len(group["replicas"]) - 1) // 2) > 0:
            needs.setdefault((count, ", ".join(away)), []).append(str(group["group"]))
    return [
        f"partitions in group {', '.join(numbers)} stand still without a majority: start {count} of the nodes {away}"
        for (count, away), numbers in needs.items()
    ]


def _of_spool(name: str, spool: dict[str, int]) -> list[str]:
    told = {
        "bytes": f"holds {counted(spool['messages'], 'message')} ({sized(spool['bytes'])}) until there is a majority",
        "full": "is full: bring a majority back, or give it room (its disk, spool_bytes)",
        "unreadable_bytes": f"had {sized(spool['unreadable_bytes'])} that were torn or damaged: see the node's log",
    }
    return [f"the spool of {name} {text}" for key, text in told.items() if spool[key]]


def _where(node: dict[str, Any]) -> str:
    doubtful = node["memory_groups_in_doubt"]
    return " in groups of topics with durability memory" if doubtful and doubtful == node["groups_recovering"] else ""


def _show(document: dict[str, Any]) -> None:
    rows = []
    for node in document["nodes"]:
        state = "unreachable" if not node["reachable"] else "up" if node["voting"] else "not voting"
        leads = ",".join(map(str, node["leads"])) if node["leads"] and node["reachable"] else "-"
        lag = "-" if node["lag"] is None else node["lag"]
        sizes = [sized(node["disk_bytes"]), sized(node["live_bytes"])]
        rows.append((node["node"], node["address"], node["label"], state, lasted(node["uptime_s"]), leads, lag, *sizes))
    print_table((">node", "address", "label", "state", ">up for", "leads groups", ">lag", ">log", ">live"), rows)
    print()
    groups = [
        (
            *(g["group"], g["leader"] or "?", g["chosen"], g["open_slots"], g["pending"], g["leadership_changes"]),
            *(sized(g["live_bytes"]), _lies(g, document["moves"])),
        )
        for g in document["groups"]
    ]
    found = [
        (n["node"], n["damage"]["found"], n["damage"]["repaired"], n["damage"]["missing"], n["damage"]["lost"])
        for n in document["nodes"]
        if n["damage"]["found"] or n["damage"]["missing"]
    ]
    if found:
        print_table((">node", ">damage found", ">repaired", ">missing", ">lost"), found)
        print()
    print_table(
        (">group", ">leader", ">chosen", ">open", ">pending", ">changes of leader", ">live", "on nodes"), groups
    )
    if moves := document["moves"]:
        say(f"{counted(len(moves), 'move')} to go, {sized(sum(move['bytes'] for move in moves))}: corgi cluster plan")
    if document["paused"]:
        say("moves are paused, and missing replicas are not replaced: corgi cluster resume")
    for node in document["nodes"]:
        if dropped := node["spool"]["dropped_messages"]:
            say(f"node {node['node']} has dropped {counted(dropped, 'spooled message')}: its log tells why")
    for problem in document["problems"]:
        say(f"problem: {printable(problem)}")
    if document["healthy"]:
        say(f"cluster {document['cluster']} is well")


def _lies(group: dict[str, Any], moves: list[dict[str, Any]]) -> str:
    """1,2,3 +4 -3 (1 missing)."""
    words = [",".join(map(str, group["replicas"]))]
    for move in moves:
        if move["group"] == group["group"] and move["begun"]:
            words += [f"{sign}{node}" for sign, node in (("+", move["target"]), ("-", move["source"])) if node]
    return " ".join(words) + (f" ({group['missing']} missing)" if group["missing"] else "")
