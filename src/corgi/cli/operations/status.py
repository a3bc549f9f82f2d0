"""``corgi status``: the health of a cluster, its nodes and its Paxos groups."""

from typing import Any

from corgi.base.cluster.memory import USES
from corgi.base.limits import MIB
from corgi.cli.connection import ClusterOption, call
from corgi.cli.exit_codes import Exit
from corgi.cli.operations.feature_level import describe_level
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import format_bytes, format_duration, plural, printable, say
from corgi.client.admin.health import check_health

SHOWN_BYTES_MIN = MIB  # smaller uses of memory appear only in the JSON output


def status(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Show the health of the nodes and Paxos groups.

    The exit code is 0 if the cluster is healthy, 3 if there are problems (they
    are listed), and 5 if no node is reachable.

    Example: corgi status --cluster 10.0.0.1:7450

    JSON: {"cluster", "healthy", "problems": [text], "warnings": [text],
    "nodes": [{"node", "address", "label", "reachable", "voting", "software", "uptime_s", "pid",
    "holds", "leads", "lag", "lag_bytes", "lag_s", "disk_bytes", "live_bytes", "disk_full",
    "memory": null or {"resident_bytes", "used_bytes", "limit_bytes", "low",
    "full", "uses": {use: bytes}}, "object_storage": null or {"local_bytes",
    "remote_bytes", "lag_bytes", "lag_s", "objects_lost", "displaced_groups",
    "failing_moves", "failing"},
    "values_to_come", "groups_recovering", "memory_groups_in_doubt",
    "memory_log_bytes_held", "peers": [{"node", "connected", "silent_s",
    "clock_offset_ms"}], "spool": {"messages", "bytes", "full",
    "dropped_messages", "unreadable_bytes"}, "counters": {}, "damage": {"found",
    "repaired", "missing", "lost", "lost_ranges": [{"topic_id", "partition",
    "first", "last"}]}}], "groups": [{"group", "leader", "chosen", "open_slots",
    "pending", "leadership_changes", "applied": {node: slot}, "differing":
    [node], "replicas": [node], "missing", "live_bytes"}], "moves": as in corgi
    cluster plan, "paused", "feature_level": as in corgi cluster level}
    """
    document = call(cluster, check_health)
    if output == "json":
        print_json(document)
    else:
        _show(document)
        if (level := document["feature_level"])["level"] < level["known"]:
            say(describe_level(level))
    return Exit.OK if document["healthy"] else Exit.UNHEALTHY


def _lag(node: dict[str, Any]) -> str:
    """Describe a node's lag."""
    if node["lag"] is None:
        return "-"
    if node["lag_bytes"]:
        return f"{format_bytes(node['lag_bytes'])}, {format_duration(node['lag_s'])}"
    return plural(node["lag"], "slot") if node["lag"] else "0"


def _show(document: dict[str, Any]) -> None:
    rows = []
    for node in document["nodes"]:
        state = "unreachable" if not node["reachable"] else "up" if node["voting"] else "not voting"
        leads = ",".join(map(str, node["leads"])) if node["leads"] and node["reachable"] else "-"
        sizes = [format_bytes(node["disk_bytes"]), format_bytes(node["live_bytes"])]
        identity = (node["node"], node["address"], node["label"], node["software"].removeprefix("corgi ") or "-")
        rows.append((*identity, state, format_duration(node["uptime_s"]), leads, _lag(node), *sizes))
    columns = (">node", "address", "label", "release", "state", ">uptime", "leads groups", ">lag", ">log", ">live")
    print_table(columns, rows)
    print()
    _show_memory([node for node in document["nodes"] if node["memory"]])
    _show_object_storage([node for node in document["nodes"] if node["object_storage"]])
    groups = [
        (
            *(g["group"], g["leader"] or "?", g["chosen"], g["open_slots"], g["pending"], g["leadership_changes"]),
            *(format_bytes(g["live_bytes"]), _format_replicas(g, document["moves"])),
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
    print_table((">group", ">leader", ">chosen", ">open", ">pending", ">leader changes", ">live", "on nodes"), groups)
    if moves := document["moves"]:
        size = format_bytes(sum(move["bytes"] for move in moves))
        say(f"{plural(len(moves), 'move')} remaining, {size}: corgi cluster plan")
    if document["paused"]:
        say("moves are paused, and missing replicas are not replaced: corgi cluster resume")
    for node in document["nodes"]:
        if dropped := node["spool"]["dropped_messages"]:
            say(f"node {node['node']} has dropped {plural(dropped, 'spooled message')}: see its log for the reason")
    for warning in document["warnings"]:
        say(f"warning: {warning}")
    for problem in document["problems"]:
        say(f"problem: {printable(problem)}")
    if document["healthy"]:
        say(f"cluster {document['cluster']} is healthy")


def _show_memory(nodes: list[dict[str, Any]]) -> None:
    """Print one row for each node, with its largest uses of memory."""
    rows = []
    for node in nodes:
        memory = node["memory"]
        uses = sorted(memory["uses"].items(), key=lambda use: -use[1])
        largest = [f"{USES.get(use, use)} {format_bytes(size)}" for use, size in uses if size >= SHOWN_BYTES_MIN]
        free_bytes = max(memory["limit_bytes"] - memory["used_bytes"], 0)
        sizes = map(format_bytes, (memory["resident_bytes"], memory["limit_bytes"], free_bytes))
        rows.append((node["node"], *sizes, ", ".join(largest)))
    if rows:
        print_table((">node", ">memory", ">limit", ">free", "used for"), rows)
        print()


def _show_object_storage(nodes: list[dict[str, Any]]) -> None:
    """Print one row for each node, about the partitions that it leads."""
    rows = []
    for node in nodes:
        report = node["object_storage"]
        sizes = [format_bytes(report[name]) for name in ("local_bytes", "remote_bytes", "lag_bytes")]
        rows.append((node["node"], *sizes, format_duration(report["lag_s"]) if report["lag_s"] else "-"))
    if rows:
        print_table((">leader", ">on disk", ">in object storage", ">to upload", ">late by"), rows)
        print()


def _format_replicas(group: dict[str, Any], moves: list[dict[str, Any]]) -> str:
    """Format a replica set with its moves in progress, such as ``1,2,3 +4 -3 (1 missing)``."""
    words = [",".join(map(str, group["replicas"]))]
    for move in moves:
        if move["group"] == group["group"] and move["begun"]:
            words += [f"{sign}{node}" for sign, node in (("+", move["target"]), ("-", move["source"])) if node]
    return " ".join(words) + (f" ({group['missing']} missing)" if group["missing"] else "")
