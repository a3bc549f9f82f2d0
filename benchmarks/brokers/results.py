"""The contents of the results file, and the rule for runs that disagree. It does no I/O.

"runs" has the last two runs against each peer, with every round. "earlier" has the medians and ratios of a comparison
with an older method, which the README quotes for the rows that no run has measured since.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

KEPT = 2
AGREEMENT = 1.20  # the larger of two runs' ratios, divided by the smaller

Run = Mapping[str, Any]
Results = Mapping[str, Any]


def with_run(results: Results, peer: str, run: Run) -> Results:
    """Add a run, or replace its earlier state. Keep the last finished run that measured the same thing beside it."""
    others = [
        other
        for other in results["runs"].get(peer, ())
        if other["finished"] and other["began"] != run["began"] and _subject(other) == _subject(run)
    ]
    return {**results, "runs": {**results["runs"], peer: [*others, run][-KEPT:]}}


def _subject(run: Run) -> tuple[Any, ...]:
    versions = {name: client["version"] for name, client in run["clients"].items()}
    machine = run["machine"]
    return versions, run["options"]["seconds"], run["options"]["synced"], machine["processor"], machine["cores"]


def agree(ratios: Sequence[float]) -> bool:
    """Return whether one figure may stand for the ratios of these runs."""
    return max(ratios) <= AGREEMENT * min(ratios)


def dumps(results: Results) -> str:
    """Return JSON that has each list of numbers on one line."""
    text = json.dumps(results, indent=1, ensure_ascii=False)
    return re.sub(r"\[[-+\d\s.,enul]+\]", lambda numbers: json.dumps(json.loads(numbers[0])), text) + "\n"
