"""What a promotion does with progress that its copies received before the results (ADR 61)."""

from collections.abc import Mapping, Sequence

from corgi.base.support.formatting import format_duration
from corgi.mirror.source import Place
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo
from corgi.wire.mirror_messages import MirrorInfo

TAKEN_BACK = "it was taken back, except for deleted messages and for consumer groups that already consume here"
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


def in_opening_order(topics: Sequence[TopicInfo], copies: Mapping[Place, MirrorInfo]) -> list[TopicInfo]:
    """Put the incomplete topics last, and those with early progress first.

    A promoted topic is no longer waited for. If the promotion is interrupted, a mirror would confirm the others.
    """
    early = early_topics(copies)
    incomplete = {name for (name, _), copy in copies.items() if copy.stopped or copy.end < copy.source_end}
    return sorted(topics, key=lambda info: (info.name in incomplete, info.name not in early))


async def others_warning(target: Target, others: Sequence[TopicInfo]) -> list[str]:
    """Return the warning about the topics that an incomplete promotion leaves, if any. Raises CorgiError."""
    found = await target.describe([(info, p) for info in others for p in range(len(info.groups))])
    early = {copy.topic for copy in found.values() if copy.early_ms >= 0}
    names = ", ".join(info.name for info in others if info.topic in early)
    effect = "no longer waits for the promoted topics; results that those lack are not published again"
    return [f"the progress of {names} {effect}"] if names else []
