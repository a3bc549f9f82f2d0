"""The state of mirrored topics, as the cluster has recorded it. Reading it needs neither the mirror nor its source."""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Literal

import msgspec

from corgi.base.ids import TopicId
from corgi.base.mirroring import handover, mirrors
from corgi.base.mirroring.mirrors import Finding, MirrorOverview
from corgi.base.support.formatting import plural
from corgi.base.topics.letter_topics import letter_topics
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import write_call
from corgi.wire.messages import AlterTopic, Metadata, MetadataReply, TopicInfo, TopicReply
from corgi.wire.mirror_messages import DescribeMirror, DescribeMirrorReply, HandoverInfo, MirrorInfo

STALLED_S = 15.0  # a running mirror reports on every partition several times in this period
JOBS_REPORT_S = 3.0  # and on its job state at least once in this one
EARLY_S = STALLED_S  # progress can be early for a moment without any trouble, for example with two mirrors
_UNKNOWN = "it is unknown whether its consumer groups, its settings and the other selected topics are copied"
_NO_REPORT = f"{_UNKNOWN}; no running mirror has reported that"
_NO_JOBS = "its job state has not been copied yet; see the mirror's output"
_NO_BOOKKEEPER = (
    "which of its dead letters are resolved is not copied, because the mirror's user lacks a permission; "
    "see the mirror's output"
)
_PENDING = "its source is not frozen yet, and may accept writes; a running mirror freezes it once it reaches it"

Partitions = Mapping[tuple[TopicId, int], MirrorInfo]


class MirroredGroup(msgspec.Struct, frozen=True):
    """A consumer group that a mirror has selected.

    Attributes:
        name: The consumer group's name in both clusters.
        state: "following" if its offsets are being copied; "stale" if they have not been recently; "left-alone" if it
            has members here but is further ahead in the source, or its jobs have progress of their own here;
            "unreadable" if the source does not return its offsets; or "unsupported" for a share group of Kafka.
        problem: Why it is not following, or "".
    """

    name: str
    state: str
    problem: str = ""


class MirroredTopic(msgspec.Struct, frozen=True):
    """A topic that a mirror has selected in another cluster, as returned by ``mq.mirrors``.

    Attributes:
        name: The topic's name in both clusters.
        source: The addresses of the source cluster.
        state: "following"; "stalled" if a partition has a problem, or no mirror has reached it for 15 seconds;
            "stopped" if the copy cannot be continued; "missing" if there is no copy; or "promoted".
        partitions: The number of partitions. It is 0 without a copy.
        copied: The number of offsets between the start and the end of the copy. It is 0 after the promotion.
        lag: The number of offsets that the copy lacked when the mirror last reached the source.
        lag_s: The seconds since the copy was last known to be complete. It is 0 while it follows without lag.
        problem: Why the topic is stalled, stopped or missing, or "".
        protected: The topic is promoted, or it and all its consumer groups are following without warnings.
        lag_open: The part of ``lag`` that waits for an open transaction in the source.
        jobs_lag_s: The seconds since the source had the job state that the copy has, or None if none was copied.
        skipped: The number of offsets that the source deleted before they were copied.
        groups: The consumer groups with offsets or jobs in the topic, and those whose topics are unknown.
        warnings: What else is not being copied, or is unknown.
        notes: Facts that do not affect ``protected``, such as settings without an equivalent.
        healthy: It is protected, apart from what this mirror has never been able to do: copy job state or a share
            group of Kafka, or report on consumer groups.
    """

    name: str
    source: str
    state: Literal["following", "stalled", "stopped", "missing", "promoted"]
    partitions: int
    copied: int = 0
    lag: int = 0
    lag_s: float = 0.0
    problem: str = ""
    protected: bool = False
    lag_open: int = 0
    jobs_lag_s: float | None = None
    skipped: int = 0
    groups: tuple[MirroredGroup, ...] = ()
    warnings: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    healthy: bool = False


async def mirrored_topics(shell: Shell) -> list[MirroredTopic]:
    """Return all topics that are or were mirrored, or that a mirror has selected, sorted by name."""
    topics = (await ask_for(shell, Metadata(None, confirm=True), MetadataReply)).topics
    wanted = [(info, p) for info in topics if info.settings.is_following for p in range(len(info.groups))]
    found: dict[tuple[TopicId, int], MirrorInfo] = {}
    while wanted:  # a reply has room for only so many reports
        some = await describe_partitions(shell, wanted, reports=True)
        found |= some
        cut = {key for key, one in some.items() if one.report is None and one.report_ms >= 0}
        wanted = [(info, p) for info, p in wanted if (info.topic, p) in cut]
    return summarize(topics, found)


async def frozen_topics(shell: Shell) -> list[TopicInfo]:
    """Return the topics that a promotion in another cluster has frozen or is draining, sorted by name."""
    topics = (await ask_for(shell, Metadata(None, confirm=True), MetadataReply)).topics
    return sorted((info for info in topics if info.settings.freeze), key=lambda info: info.name)


@write_call
async def unfreeze(shell: Shell, name: str) -> None:
    """Undo the freeze of a topic, and wait until all its partitions have followed."""
    await ask_for(shell, AlterTopic(name, 0, dict.fromkeys(handover.SETTINGS)), TopicReply)


async def describe_handovers(shell: Shell, topics: Iterable[TopicInfo]) -> dict[tuple[TopicId, int], HandoverInfo]:
    """Return the open partitions of these topics."""
    partitions = [(info, p) for info in topics for p in range(len(info.groups))]
    replies = await _describe(shell, partitions, DescribeMirror((), handovers=True))
    return {(one.topic, one.partition): one for reply in replies for one in reply.handovers}


async def describe_partitions(
    shell: Shell, partitions: Iterable[tuple[TopicInfo, int]], groups: Sequence[str] = (), *, reports: bool = False
) -> dict[tuple[TopicId, int], MirrorInfo]:
    """Return those of the partitions that are mirrored, with the cursors of the consumer groups ``groups``."""
    replies = await _describe(shell, partitions, DescribeMirror((), tuple(groups), reports=reports))
    return {(one.topic, one.partition): one for reply in replies for one in reply.partitions}


async def _describe(
    shell: Shell, partitions: Iterable[tuple[TopicInfo, int]], request: DescribeMirror
) -> list[DescribeMirrorReply]:
    by_group: dict[int, list[tuple[TopicId, int]]] = {}
    for info, partition in partitions:
        by_group.setdefault(info.groups[partition], []).append((info.topic, partition))
    requests = [
        (group, msgspec.structs.replace(request, partitions=tuple(some[at : at + mirrors.ENTRIES_MAX])))
        for group, some in by_group.items()
        for at in range(0, len(some), mirrors.ENTRIES_MAX)
    ]
    return await asyncio.gather(*(ask_for(shell, one, DescribeMirrorReply, group=group) for group, one in requests))


def summarize(topics: Sequence[TopicInfo], found: Partitions) -> list[MirroredTopic]:
    """Calculate the status from the cluster's topics and its mirrored partitions."""
    oldest_first = sorted(found.values(), key=lambda one: -one.report_ms)
    overviews = {one.report.mirror: one for one in oldest_first if one.report and one.report.overview}
    sources = {info.topic: info.settings.mirror_source for info in topics}
    shown: dict[tuple[str, str], MirroredTopic] = {}
    for info in topics:
        if info.name.startswith(mirrors.PLACEHOLDER):
            source, missing, total = mirrors.read_placeholder(info.config)
            note = (
                f"its mirror copies none of its topics ({total}); if it is not needed: corgi topic delete {info.name}"
            )
            shown |= {(one.name, source): _missing(one, source, note) for one in missing}
    for holder in overviews.values():
        assert holder.report is not None
        assert holder.report.overview is not None
        source = sources[holder.topic]
        shown |= {(one.name, source): _missing(one, source) for one in holder.report.overview.topics}
    blocked = dict(_blocked_letter_topics(topics, found))
    for info in topics:
        if info.settings.mirror:
            partitions = [found[info.topic, p] for p in range(len(info.groups)) if (info.topic, p) in found]
            topic = summary(info, partitions)
            if topic.state != "promoted":
                topic = _with_report(topic, found.get((info.topic, 0)), overviews)
            if further := [text for text in (blocked.get(topic.name), _early_progress(partitions)) if text]:
                warnings = (*topic.warnings, *further)
                topic = msgspec.structs.replace(topic, warnings=warnings, protected=False, healthy=False)
            shown[topic.name, topic.source] = topic
    return [shown[key] for key in sorted(shown)]


def consumer_groups(topics: Iterable[MirroredTopic]) -> list[MirroredGroup]:
    """Return each consumer group of the topics once, by name. One that is not following somewhere is shown so."""
    found: dict[str, MirroredGroup] = {}
    for topic in topics:
        found |= {one.name: one for one in topic.groups if one.name not in found or one.state != "following"}
    return [found[name] for name in sorted(found)]


def summary(info: TopicInfo, partitions: Sequence[MirrorInfo]) -> MirroredTopic:
    """Combine the states of a topic's partitions."""
    topic = MirroredTopic(info.name, info.settings.mirror_source, "promoted", len(info.groups))
    if not info.settings.is_following:
        notes = (_PENDING,) if handover.is_pending(info.config) else ()
        return msgspec.structs.replace(topic, protected=True, healthy=True, notes=notes)
    silent = [one for one in partitions if not 0 <= one.silent_ms < STALLED_S * 1000]
    troubled = sorted((one for one in partitions if one.problem), key=lambda one: not one.stopped)
    problem = f"partition {troubled[0].partition}: {troubled[0].problem}" if troubled else ""
    if not problem and (silent or len(partitions) < len(info.groups)):
        problem = "no mirror has reached the source recently; is corgi mirror run running?"
    behind = [max(one.behind_ms, one.open_ms) for one in partitions if problem or one.end < one.source_end]
    behind += [one.jobs_behind_ms for one in partitions if one.jobs_behind_ms > JOBS_REPORT_S * 1000]
    problem = problem or _transaction_problem(partitions) or _job_problem(info, partitions)
    jobs = [one.jobs_behind_ms for one in partitions]
    return msgspec.structs.replace(
        topic,
        state="stopped" if troubled and troubled[0].stopped else "stalled" if problem else "following",
        copied=sum(one.end - one.start for one in partitions),
        lag=sum(max(0, one.source_end - one.end) for one in partitions),
        lag_s=max(behind, default=0) / 1000,
        problem=problem,
        lag_open=sum(one.open_offsets for one in partitions),
        jobs_lag_s=max(jobs) / 1000 if min(jobs, default=-1) >= 0 else None,
        skipped=sum(one.skipped for one in partitions),
        notes=tuple(_notes(info, partitions)),
        healthy=not problem or (problem == _NO_JOBS and not _expects_jobs(info, partitions)),
    )


def _blocked_letter_topics(topics: Sequence[TopicInfo], found: Partitions) -> Iterator[tuple[str, str]]:
    """Yield each copy to which a consumer group that runs here would write its dead letters, with a warning."""
    names = {info.topic: info.name for info in topics}
    running = {(names[one.topic], group) for one in found.values() for group in one.own_groups}
    groups = {group for _, group in running}
    configs = {info.name: info.config for info in topics}
    for name in configs if running else ():
        for letters in letter_topics(name, configs, groups):
            if (letters.source, letters.group) in running and ParsedSettings.of(configs[letters.name]).is_following:
                what = f"the consumer group {letters.group} runs here, but cannot write its dead letters to a copy"
                yield letters.name, f"{what}; run: corgi mirror promote --topics {letters.name}"


def _early_progress(partitions: Sequence[MirrorInfo]) -> str:
    """Return the warning about progress that a forced promotion would take back, or ""."""
    early_ms = max([one.early_ms for one in partitions], default=-1)
    if early_ms < EARLY_S * 1000:
        return ""
    what = f"its progress in the last {early_ms // 1000} s may have results that are not copied"
    return f"{what}; a forced promotion takes that progress back, unless --keep-progress names this topic"


def _missing(finding: Finding, source: str, *notes: str) -> MirroredTopic:
    return MirroredTopic(finding.name, source, "missing", 0, problem=finding.problem, notes=notes)


def _with_report(topic: MirroredTopic, first: MirrorInfo | None, overviews: Mapping[str, MirrorInfo]) -> MirroredTopic:
    """Add what the mirror has reported in the topic's first partition, and decide whether the topic is protected."""
    if first is None or (report := first.report) is None:
        return msgspec.structs.replace(topic, warnings=(_NO_REPORT,))
    holder = overviews.get(report.mirror)
    overview = holder.report.overview if holder and holder.report else None
    stale = _why_stale(overview, holder.report_ms if holder else 0)
    if not stale and report.groups is None and topic.state == "following":
        stale = "committed offsets have not been copied yet"
    groups = [
        MirroredGroup(one.name, "stale", stale)
        if stale and one.state == "following"
        else MirroredGroup(one.name, one.state, one.problem)
        for one in (*(report.groups or ()), *(overview.groups if overview else ()))
    ]
    warnings = [stale] if stale else []
    if overview is not None:
        warnings += [one.problem for one in overview.topics if one.name == topic.name]
    warnings += [f"its settings are not up to date: {report.problem}"] if report.problem else []
    notes = [f"settings that are not copied: {report.dropped}"] if report.dropped else []
    notes += [f"{report.omitted:,} more topics or consumer groups are not listed"] if report.omitted else []
    states = {one.state for one in groups}
    healthy = topic.healthy and not warnings and states <= {"following", "unsupported"}
    return msgspec.structs.replace(
        topic,
        healthy=healthy,
        protected=healthy and not topic.problem and "unsupported" not in states,
        groups=tuple(groups),
        warnings=tuple(warnings),
        notes=(*topic.notes, *notes),
    )


def _why_stale(overview: MirrorOverview | None, age_ms: int) -> str:
    """Return why a mirror's reports may no longer hold, or "". Its overview was stored ``age_ms`` ago."""
    if overview is None or overview.topics_age_ms + age_ms >= STALLED_S * 1000:
        return f"{_UNKNOWN}, because no mirror has listed them recently"
    if overview.problem:
        return f"committed offsets cannot be copied: {overview.problem}"
    if overview.groups_age_ms < 0:
        return "committed offsets have not been copied yet"
    if (behind_ms := overview.groups_age_ms + age_ms) >= STALLED_S * 1000:
        return f"committed offsets have not been copied for {behind_ms // 1000} s"
    return ""


def _notes(info: TopicInfo, partitions: Sequence[MirrorInfo]) -> Iterator[str]:
    if mirrors.WITHOUT_BOOKKEEPER in info.config:
        yield _NO_BOOKKEEPER
    if own := sorted({group for one in partitions for group in one.own_groups}):
        yield f"consumer groups that are left alone, because they have progress of their own here: {', '.join(own)}"
    if waiting := sum(one.open_offsets for one in partitions):
        yield f"the lag includes {plural(waiting, 'offset')} in or behind an open transaction"
    if skipping := [one for one in partitions if one.skipped]:
        count, (first, end) = plural(sum(one.skipped for one in skipping), "offset"), skipping[0].last_skipped
        example = f"{first} to {end - 1} of partition {skipping[0].partition}"
        yield f"the source deleted {count} that had not been copied, including {example}"


def _transaction_problem(partitions: Sequence[MirrorInfo]) -> str:
    for one in partitions:
        if one.open_ms >= STALLED_S * 1000:
            where = f"at offset {one.source_end - one.open_offsets} for {one.open_ms // 1000} s"
            return f"partition {one.partition}: an open transaction in the source has held back the copy {where}"
    return ""


def _job_problem(info: TopicInfo, partitions: Sequence[MirrorInfo]) -> str:
    """Return why the job state is not protected, or ""."""
    if any(one.jobs_behind_ms >= STALLED_S * 1000 for one in partitions):
        return "its job state is no longer being copied; see the mirror's output"
    return _NO_JOBS if _lacks_jobs(info, partitions) else ""


def _lacks_jobs(info: TopicInfo, partitions: Sequence[MirrorInfo]) -> bool:
    """Only a topic with queues is known to have job state."""
    needs_jobs = info.settings.follows_jobs and info.settings.queues
    return needs_jobs and any(one.jobs_behind_ms < 0 for one in partitions)


def _expects_jobs(info: TopicInfo, partitions: Sequence[MirrorInfo]) -> bool:
    """Return whether the mirror can copy job state. One that writes no reports is too old for it, or its target is."""
    return mirrors.WITHOUT_JOBS not in info.config and any(one.report is not None for one in partitions)
