"""What a promotion does with progress that its copies received before the results (ADR 61)."""

from __future__ import annotations

from collections.abc import Mapping

from corgi.base.formatting import format_duration
from corgi.mirror.source import Place
from corgi.wire.mirror_messages import MirrorInfo

TAKEN_BACK = "it was taken back, except for deleted messages and for consumer groups that have committed here"
KEPT = "it was kept, so those results are not published again"


def early_topics(copies: Mapping[Place, MirrorInfo]) -> dict[str, int]:
    """Return the topics that have early progress, with the age of the oldest in milliseconds."""
    ages_ms: dict[str, int] = {}
    for (name, _), copy in sorted(copies.items()):
        if copy.early_ms >= 0:
            ages_ms[name] = max(copy.early_ms, ages_ms.get(name, 0))
    return ages_ms


def early_warning(name: str, age_ms: int, *, is_kept: bool) -> str:
    """Return the warning about a promoted topic's early progress."""
    progress = f"the progress of {name} in the last {format_duration(age_ms / 1000)}"
    return f"{progress} may have results that were not copied; {KEPT if is_kept else TAKEN_BACK}"
