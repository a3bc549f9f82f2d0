"""Object storage in the health report, and the findings about it. Findings are (code, text)."""

from collections.abc import Iterable, Mapping
from typing import Any

from corgi.base.support.formatting import format_bytes

LAG_WARNING_S = 300.0
_FIELDS = {
    "local_bytes": "tiered_local_bytes",
    "remote_bytes": "tiered_remote_bytes",
    "lag_bytes": "upload_lag_bytes",
    "lag_s": "upload_lag_seconds",
    "objects_lost": "objects_lost",
    "displaced_groups": "object_store_displaced",
    "failing_moves": "object_moves_failing",
}


def object_report(counters: Mapping[str, float]) -> dict[str, Any] | None:
    """Summarize the partitions that a node leads. Return None if it does not use object storage."""
    report = {name: round(counters.get(counter, 0)) for name, counter in _FIELDS.items()}
    report["failing"] = bool(counters.get("object_store_failing"))
    return report if any(report.values()) else None


def object_problems(nodes: Iterable[Mapping[str, Any]]) -> list[tuple[str, str]]:
    """Report the nodes that miss objects, or whose store another copy of the cluster has taken."""
    found = []
    for node in nodes:
        report = node["object_storage"] or {}
        if report.get("objects_lost"):
            text = f"found {report['objects_lost']} missing or damaged objects, for which readers wait"
            found.append(("objects-lost", f"node {node['node']} {text}: see corgi store verify"))
        if report.get("displaced_groups"):
            text = "neither uploads nor deletes objects, because another copy of this cluster owns the store"
            remedy = "run corgi store take-over on the cluster that is in use, and stop or detach the copy"
            found.append(("object-store-displaced", f"node {node['node']} {text}: {remedy}"))
    return found


def object_warnings(nodes: Iterable[Mapping[str, Any]]) -> list[tuple[str, str]]:
    """Report the nodes whose store fails, or whose uploads are late. Their messages are safe on the disks."""
    found = []
    for node in nodes:
        report = node["object_storage"] or {}
        if report.get("failing"):
            text = "cannot use the object store, so uploads and replays wait: see corgi store status"
            found.append(("object-store-failing", f"node {node['node']} {text}"))
        elif report.get("lag_s", 0) >= LAG_WARNING_S:
            text = f"is {format_bytes(report['lag_bytes'])} and {report['lag_s']} s behind with uploads"
            remedy = "check the speed of the object store"
            if node["counters"].get("restore_paused_groups"):
                remedy = "they are paused until corgi backup resume"
            found.append(("uploads-lagging", f"node {node['node']} {text}: {remedy}"))
        if report.get("failing_moves"):
            text = "cannot move objects to their new location: see corgi store status"
            found.append(("object-move-failing", f"node {node['node']} {text}"))
    return found
