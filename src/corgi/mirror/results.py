"""Waiting for the messages that committed offsets depend on.

A committed offset must not reach the copy before the results of the messages below it:

1. A consumer handles an old message by publishing a result to another topic, and commits.
2. The offset is copied, and the source is lost before the result is.
3. After the promotion the consumer skips the message, and its result exists nowhere.

The result is below the end offsets that the source has after the offset was read. Stable offsets are not enough,
because the markers of a transaction reach its partitions one by one.

A result can also be a timer or a schedule, so a mirror that copies job state waits for a cut instead (``mirror.cuts``).
"""

import asyncio
from collections.abc import Callable, Container, Mapping, Sequence
from math import inf

from corgi.base.topics.part_names import holds_letters
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.mirror.denied_topics import read_apart_if_denied
from corgi.mirror.pace import monotonic
from corgi.mirror.plan import plan_topic, relation
from corgi.mirror.source import NO_LEADER, Place, Position, Source, SourceTopic
from corgi.mirror.stalls import Stalls
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo

SLOW_S = 10.0  # a longer wait is reported
PAUSE_S_MIN = 0.02
PAUSE_S_MAX = 1.0


async def await_results(
    source: Source,
    target: Target,
    selected: Callable[[str], bool],
    *,
    stalls: Stalls | None = None,
    stall_s: float = inf,
    with_stopped: bool = False,
    warn: Callable[[str], None] = lambda _: None,
) -> list[str]:
    """Wait until the selected topics are copied up to their current end offsets. Return the partitions that are not.

    Those have no leader, have made no progress for ``stall_s``, or belong to a hidden or denied topic. Topics that no
    mirror will continue are left out: the skipped, the promoted and, unless ``with_stopped``, the stopped ones without
    jobs. Raises CorgiError.
    """
    stalls = stalls or Stalls()
    topics = {name: one for name, one in (await source.topics()).items() if selected(name)}
    present = await target.topics()
    hidden = await hidden_topics(source, topics, present, selected)
    names = await _copyable_topics(source, target, topics, present)
    positions = [Position(topics[name], p, 0) for name in names for p in range(len(topics[name].leaders))]
    stalled = [at.place for at in positions if not _has_leader(at)]
    bounds, denied = await read_apart_if_denied(list(filter(_has_leader, positions)), source.bounds)
    stalled += denied
    ends = {place: one.end for place, one in bounds.items() if one.end > 0}
    began = monotonic()
    while lags := await _lags(target, present, ends, with_stopped=with_stopped):
        growing = [place for place, lag in lags.items() if stalls.stalled_s(place, ends[place] - lag) < stall_s]
        if not growing:
            break
        waited_s = monotonic() - began
        if waited_s >= SLOW_S:
            warn(f"committed offsets wait for the messages of {growing[0][0]}/{growing[0][1]}")
        await asyncio.sleep(min(PAUSE_S_MIN + waited_s / 4, PAUSE_S_MAX))
        if any(lacking == ends[place] for place, lacking in lags.items()):  # it may have been created or promoted
            present = await target.topics()
        lagging = {name for name, _ in lags if name not in present or present[name].settings.is_following}
        ends = {place: end for place, end in ends.items() if place[0] in lagging}
    return [*hidden, *[f"{name}/{number}" for name, number in sorted([*stalled, *lags])]]


async def hidden_topics(
    source: Source,
    listed: Container[str],
    present: Mapping[str, TopicInfo],
    selected: Callable[[str], bool],
) -> list[str]:
    """Return the selected copies that the source no longer lists, unless it confirms their deletion.

    Such a topic can still receive results, for example after the mirror has lost its Describe permission.
    Raises CorgiError.
    """
    unlisted = [
        copy
        for name, copy in sorted(present.items())
        if name not in listed and selected(name) and copy.settings.is_following
    ]
    return await source.hidden(unlisted) if unlisted else []


def lacking_text(lacking: Sequence[str]) -> str:
    """Return the warning about a topic or partition whose copy is incomplete."""
    effect = "a forced promotion takes back the progress of all topics since then"
    problem = f"{lacking[0]} is not copied completely, and may have results of other topics"
    return f"{problem}: {effect}; repair or exclude it"


def carries_jobs(name: str, config: Mapping[str, str]) -> bool:
    """Return whether a topic has queues, dead letters or retries."""
    return ParsedSettings.of(config).queues or holds_letters(name)


def _has_leader(at: Position) -> bool:
    return at.topic.leaders[at.partition].lane != NO_LEADER


async def _copyable_topics(
    source: Source, target: Target, topics: Mapping[str, SourceTopic], present: Mapping[str, TopicInfo]
) -> list[str]:
    """Return the topics that have a copy that follows them, or are about to get one."""
    found = [name for name, one in topics.items() if name in present and relation(one, present[name])[0] == "follow"]
    if new := [name for name in topics if name not in present]:
        for name, settings in (await source.settings(new, target.replicas)).items():
            if plan_topic(topics[name], None, settings, {}).action == "create":
                found.append(name)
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
