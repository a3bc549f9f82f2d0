"""Events from the nodes' log files. All processes of a run share one monotonic clock."""

import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

LEADING = "leading"


def leaderships(logs: Iterable[Path]) -> list[tuple[int, int, float]]:
    """Return (Paxos group, node, monotonic seconds) for each time that a node became leader, sorted by time."""
    found = [
        (int(event["group"]), int(event["node"]), float(event["monotonic_s"]))
        for log in logs
        for event in _events(log, LEADING)
    ]
    return sorted(found, key=lambda entry: entry[2])


def has_event(log: Path, name: str, *, since: float) -> bool:
    """Return whether the node logged the event at or after ``since`` (monotonic seconds)."""
    return any(float(event["monotonic_s"]) >= since for event in _events(log, name))


def _events(log: Path, name: str) -> Iterator[dict[str, Any]]:
    for line in log.read_text(encoding="utf-8", errors="replace").splitlines():
        if line.startswith("{") and name in line:
            try:
                event = json.loads(line)
            except ValueError:  # the node was killed while it wrote this line
                continue
            if event.get("event") == name:
                yield event
