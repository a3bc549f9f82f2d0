"""Whether, and for which topics, a mirror may copy job state.

A topic that denies it may have follow-ups among its timers, so every cut is incomplete (``mirror.cuts``). A standby
that has never had job state gets none for any topic, because a promotion would then insist on verifying it (ADR 45).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

from corgi.base.errors import CorgiError
from corgi.base.job_state import GroupControls
from corgi.base.levels import STANDBY_OWN_GROUPS
from corgi.mirror.job_feed import Numbered
from corgi.mirror.plan import Selection
from corgi.mirror.source import JobSource, SourceTopic
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo

Pair: TypeAlias = tuple[SourceTopic, TopicInfo]


async def has_copied_jobs(target: Target, topics: Sequence[Pair]) -> bool:
    """Return whether a mirror has ever copied the job state of one of these queues. Raises CorgiError."""
    queues = [copy for _, copy in topics if copy.settings.queues]
    found = await target.describe([(copy, number) for copy in queues for number in range(len(copy.groups))])
    return any(one.jobs_behind_ms >= 0 for one in found.values())


async def denied_topics(source: JobSource, target: Target, topics: Sequence[Pair]) -> dict[str, str]:
    """Return the error message for each topic whose job state either cluster denies. Raises any other CorgiError."""
    denied = {}
    for topic, copy in topics:
        try:
            await source.job_feed(topic.leaders[0].lane).check_access([(source.topic_id(topic), 0)])
            await target.job_feed(copy.groups[0]).check_access([(copy.topic, 0)])
        except CorgiError as error:
            if error.code != "permission-denied":
                raise
            denied[topic.name] = error.message
    return denied


async def check_levels(source: JobSource, target: Target) -> None:
    """Raise CorgiError "unsupported-version" unless both clusters can copy job state."""
    await source.job_feed(0).check_level("reading it in the source")
    await target.job_feed(0).check_level("storing it in this cluster")


async def check_own_groups(target: Target, partitions: Sequence[tuple[TopicInfo, int]], selection: Selection) -> None:
    """Raise CorgiError "unsupported-version" if a first copy of job state would replace the target's own progress.

    Release 0.4.0 let workers consume a copy. Only from STANDBY_OWN_GROUPS does the target protect their progress.
    """
    if await target.job_feed(0).has_level(STANDBY_OWN_GROUPS):
        return
    found = await target.describe(partitions)
    untouched: dict[int, list[Numbered]] = {}
    for copy, number in partitions:
        if (info := found.get((copy.topic, number))) is not None and not info.jobs_round:
            untouched.setdefault(copy.groups[number], []).append((copy.topic, number))
    for group, places in untouched.items():
        pages = [page async for page in target.job_feed(group).read(places, places, confirm=True)]
        names = {item.group for page in pages for _, _, item in page.changes if isinstance(item, GroupControls)}
        if own := sorted(filter(selection.has_group, names)):
            what = f"the consumer group {own[0]} has progress of its own in this cluster"
            raise CorgiError("unsupported-version", f"{what}, and keeping it needs feature level {STANDBY_OWN_GROUPS}")
