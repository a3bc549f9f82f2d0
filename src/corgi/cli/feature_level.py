"""The feature level of a cluster, derived from the status replies of its nodes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from corgi.base import levels
from corgi.cli.terminal import format_duration

if TYPE_CHECKING:
    from corgi.client.messages import NodeDescription
    from corgi.wire.messages import StatusReply


def survey_level(nodes: Sequence[NodeDescription], replies: Sequence[StatusReply]) -> dict[str, Any]:
    """Combine the levels that the nodes report. Release 0.1.0 reports none and counts as level 1."""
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
    level = min((gauge(node) for node in by_node), default=levels.FIRST)
    rises = [reply.counters.get("feature_level_rises_in_s", -1.0) for reply in replies]
    soon = min((left for left in rises if left >= 0), default=None)
    awaited = [row["node"] for row in rows if row["known"] < known] if level < known else []
    return {"level": level, "known": known, "rises_in_s": soon, "awaited": awaited, "nodes": rows}


def describe_level(document: dict[str, Any]) -> str:
    """Describe the result of ``survey_level`` in one sentence."""
    level, known = document["level"], document["known"]
    if level == known:
        return f"the cluster uses feature level {level}"
    prefix = f"the cluster uses feature level {level}; level {known} "
    if document["awaited"]:
        names = ", ".join(map(str, document["awaited"]))
        return prefix + f"is waiting for node {names} to be upgraded and reachable"
    if document["rises_in_s"] is not None:
        delay = format_duration(document["rises_in_s"])
        return prefix + f"activates automatically in {delay}; to activate it now: corgi cluster level --raise"
    return prefix + "is being activated"
