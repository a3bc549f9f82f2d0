"""Object storage in the health report, and the findings about it. Findings are (code, text)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from corgi.base.formatting import format_bytes

LAG_WARNING_S = 300.0
_FIELDS = {
    "local_bytes": "tiered_local_bytes",
    "remote_bytes": "tiered_remote_bytes",
    "lag_bytes": "upload_lag_bytes",
    "lag_s": "upload_lag_seconds",
    "objects_lost": "objects_lost",
}


def object_report(counters: Mapping[str, float]) -> dict[str, Any] | None:
    """Summarize the partitions that a node leads. Return None if it does not use object storage."""
    report = {name: round(counters.get(counter, 0)) for name, counter in _FIELDS.items()}
    report["failing"] = bool(counters.get("object_store_failing"))
    return report if any(report.values()) else None


def object_problems(nodes: Iterable[Mapping[str, Any]]) -> list[tuple[str, str]]:
    """Report the nodes that could not read an object."""
    remedy = "its log names them; put them back from a copy of the store, or restore a backup"
    return [
        ("objects-lost", f"node {node['node']} found {report['objects_lost']} missing or damaged objects: {remedy}")
        for node in nodes
        if (report := node["object_storage"]) and report["objects_lost"]
    ]


def object_warnings(nodes: Iterable[Mapping[str, Any]]) -> list[tuple[str, str]]:
    """Report the nodes whose store fails, or whose uploads are late. Their messages are safe on the disks."""
    found = []
    for node in nodes:
        report = node["object_storage"] or {}
        if report.get("failing"):
            text = "cannot use the object store, so old messages stay on the disks and replays wait: see its log"
            found.append(("object-store-failing", f"node {node['node']} {text}"))
        elif report.get("lag_s", 0) >= LAG_WARNING_S:
            text = f"is {format_bytes(report['lag_bytes'])} and {report['lag_s']} s behind with uploads"
            found.append(("uploads-lagging", f"node {node['node']} {text}: check the speed of the object store"))
    return found
