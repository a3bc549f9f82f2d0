"""The memory of a node in the health report, and the findings about it. Findings are (code, text)."""

from collections.abc import Iterable, Mapping
from typing import Any

from corgi.base.cluster.memory import USE_PREFIX
from corgi.base.support.formatting import format_bytes

_REMEDY = "delete data, shorten retention, add nodes, or raise the limit"


def memory_report(counters: Mapping[str, float]) -> dict[str, Any] | None:
    """Summarize the memory in a node's counters. Return None if the node reports none."""
    if "memory_resident_bytes" not in counters:
        return None
    sizes = {name: round(counters[f"memory_{name}"]) for name in ("resident_bytes", "used_bytes", "limit_bytes")}
    uses = {name.removeprefix(USE_PREFIX): round(n) for name, n in counters.items() if name.startswith(USE_PREFIX)}
    return {**sizes, "low": bool(counters["memory_low"]), "full": bool(counters["memory_full"]), "uses": uses}


def memory_problems(nodes: Iterable[Mapping[str, Any]]) -> list[tuple[str, str]]:
    """Report the nodes for which new data is refused."""
    return [
        ("memory-full", f"node {node['node']} is out of memory ({_usage(memory)}), so new data is refused: {_REMEDY}")
        for node in nodes
        if (memory := node["memory"]) and memory["full"]
    ]


def memory_warnings(nodes: Iterable[Mapping[str, Any]]) -> list[tuple[str, str]]:
    """Report the nodes that are near their limit, but still take new data."""
    return [
        ("memory-low", f"node {node['node']} is near its memory limit ({_usage(memory)}): {_REMEDY}")
        for node in nodes
        if (memory := node["memory"]) and memory["low"] and not memory["full"]
    ]


def _usage(memory: Mapping[str, Any]) -> str:
    usage = f"{format_bytes(memory['used_bytes'])} of {format_bytes(memory['limit_bytes'])}"
    shared = memory["used_bytes"] > memory["resident_bytes"]
    return f"{usage}, {format_bytes(memory['resident_bytes'])} of it by this node" if shared else usage
