"""Waiting for the messages that committed offsets depend on.

A committed offset must not reach the copy before the results of the messages below it:

1. A consumer handles an old message by publishing a result to another topic, and commits.
2. The offset is copied, and the source is lost before the result is.
3. After the promotion the consumer skips the message, and its result exists nowhere.

The result is below the end offsets that the source has after the offset was read. Stable offsets are not enough,
because the markers of a transaction reach its partitions one by one.

A result can also be job state (``mirror.job_waits``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from math import inf

from corgi.mirror.holds import Holds, carries_jobs
from corgi.mirror.pace import monotonic
from corgi.mirror.plan import plan_topic, relation
from corgi.mirror.source import NO_LEADER, Place, Position, Source, SourceTopic
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo

STALL_S = 10.0  # without progress, after which the waiting is given up
PAUSE_S_MIN = 0.02
PAUSE_S_MAX = 1.0
UNKNOWN_END = -1  # of a partition without a leader


async def await_results(
    source: Source,
    target: Target,
    selected: Callable[[str], bool],
    *,
    patience_s: float = inf,
    with_stopped: bool = False,
    slow: Callable[[Place], None] = lambda _: None,
    holds: Holds | None = None,
) -> Place | None:
    """Wait until the selected topics are copied up to their current end offsets. Return a partition that is not.

    Topics that no mirror will continue are left out: the skipped, the promoted and, unless ``with_stopped``, the
    stopped ones without jobs. So are the partitions that ``holds`` sets aside. ``slow`` receives a partition that still
    lags after STALL_S. Raises CorgiError.
    """
    holds = holds or Holds()
    if holds.uncopied:
        return holds.uncopied[0], 0
    topics = {name: one for name, one in (await source.topics()).items() if selected(name)}
    present = await target.topics()
    configs = await copyable_topics(source, target, topics, present)
    positions = [Position(topics[name], p, 0) for name in configs for p in range(len(topics[name].leaders))]
    offline = [at.place for at in positions if not _has_leader(at)]
    if awaited := [place for place in offline if not holds.sets_aside(place, configs[place[0]], UNKNOWN_END)]:
        return awaited[0]
    positions = list(filter(_has_leader, positions))
    ends = {place: bounds.end for place, bounds in (await source.bounds(positions)).items() if bounds.end > 0}
    began = progressed_at = monotonic()
    lag = inf
    while True:
        lags = await _lags(target, present, ends, with_stopped=with_stopped)
        for place in list(lags):
            if holds.sets_aside(place, configs[place[0]], ends[place] - lags[place]):
                del lags[place]
        if not lags:
            return None
        now, first = monotonic(), min(lags)
        if sum(lags.values()) < lag:
            lag, progressed_at = sum(lags.values()), now
        if now >= min(began + patience_s, progressed_at + STALL_S):
            return first
        if now >= began + STALL_S:
            slow(first)
        await asyncio.sleep(min(PAUSE_S_MIN + (now - began) / 4, PAUSE_S_MAX))
        if any(lacking == ends[place] for place, lacking in lags.items()):  # it may have been created or promoted
            present = await target.topics()
        lagging = {name for name, _ in lags if name not in present or present[name].settings.is_following}
        ends = {place: end for place, end in ends.items() if place[0] in lagging}


def _has_leader(at: Position) -> bool:
    return at.topic.leaders[at.partition].lane != NO_LEADER


async def copyable_topics(
    source: Source, target: Target, topics: Mapping[str, SourceTopic], present: Mapping[str, TopicInfo]
) -> dict[str, Mapping[str, str]]:
    """Return the settings of the topics that have a copy that follows them, or are about to get one."""
    followed = [name for name, one in topics.items() if name in present and relation(one, present[name])[0] == "follow"]
    found: dict[str, Mapping[str, str]] = {name: present[name].config for name in followed}
    if new := [name for name in topics if name not in present]:
        for name, settings in (await source.settings(new, target.replicas)).items():
            if plan_topic(topics[name], None, settings, {}).action == "create":
                found[name] = settings.values
    return found


async def _lags(
    target: Target, present: Mapping[str, TopicInfo], ends: Mapping[Place, int], *, with_stopped: bool
) -> dict[Place, int]:
    """Return the number of offsets that each partition lacks, if any. One stopped partition stops its whole topic."""
    infos = [present[name] for name in sorted({name for name, _ in ends}) if name in present]
    copies = await target.describe([(info, p) for info in infos for p in range(len(info.groups))])
    stopped = set() if with_stopped else {topic for (topic, _), copy in copies.items() if copy.stopped}
    stopped -= {info.topic for info in infos if carries_jobs(info.name, info.config)}
    lags = {}
    for (name, p), end in ends.items():
        info = present.get(name)
        copy = None if info is None else copies.get((info.topic, p))
        copied = 0 if copy is None else copy.end
        if copied < end and (info is None or info.topic not in stopped):
            lags[name, p] = end - copied
    return lags
