"""The findings about full topics, jobs that are held back, and lagging consumer groups. Findings are (code, text)."""

import shlex
from collections import Counter
from collections.abc import Iterable, Sequence

from corgi.base.limits import IDLE_WORKERS_MS
from corgi.base.support.formatting import format_bytes, format_duration, plural
lazy from corgi.wire.messages import HeldJobs, StatusReply, TopicSize

_REMEDY = "consume or delete messages, remove an abandoned group from its cleanup_groups, or raise its max_bytes"


def topic_warnings(replies: Iterable[StatusReply]) -> list[tuple[str, str]]:
    """Report each topic once, with the largest size that a node knows. A full topic leaves the cluster healthy."""
    sizes = sorted((size for reply in replies for size in reply.topic_sizes), key=lambda size: size.bytes)
    largest = {size.topic: size for size in sizes}
    return [_finding(largest[name]) for name in sorted(largest)]


def _finding(size: TopicSize) -> tuple[str, str]:
    usage = f"{format_bytes(size.bytes)} of {format_bytes(size.max_bytes)}"
    if size.bytes >= size.max_bytes:
        return "topic-full", f"the topic {size.topic} is full ({usage}): {_REMEDY}"
    return "topic-nearly-full", f"the topic {size.topic} is nearly full ({usage}): {_REMEDY}"


def held_job_warnings(replies: Sequence[StatusReply]) -> list[tuple[str, str]]:
    """Report each open transaction that holds jobs back, once for each topic."""
    names = {producer_id: name for reply in replies for producer_id, name in reply.transaction_names.items()}
    by_cause: dict[tuple[str, int], list[HeldJobs]] = {}
    for held in [held for reply in replies for held in reply.held_jobs]:
        by_cause.setdefault((held.topic, held.producer_id), []).append(held)
    findings = []
    for (topic, producer_id), partitions in sorted(by_cause.items()):
        name = names.get(producer_id, f"of producer {producer_id}")
        age = format_duration(max([held.age_ms for held in partitions]) / 1000)
        jobs = plural(sum([held.count for held in partitions]), "job")
        text = f"the transaction {name} has been open for {age}, and holds back {jobs} of the topic {topic}"
        findings.append(("jobs-held-back", f"{text} until it ends or times out"))
    return findings


def lagging_group_warnings(replies: Sequence[StatusReply]) -> list[tuple[str, str]]:
    """Report each consumer group that holds space or is idle, once for each topic."""
    unsettled, held = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
    lagging = [one for reply in replies for one in reply.lagging_groups]
    before_tombstones = {(one.topic, one.group) for one in lagging if one.keeps_tombstones}
    for one in lagging:
        unsettled[one.topic, one.group] += one.unsettled
        held[one.topic, one.group] += one.held
    findings = []
    for (topic, group), count in sorted(unsettled.items()):
        remedy = f"run its workers or, if no topic needs it any longer, run: corgi group delete {shlex.quote(group)}"
        if (topic, group) in before_tombstones:
            code, text = "group-holds-space", f"keeps the tombstones of {topic} on disk until it has read them"
        elif held[topic, group]:
            code, text = "group-holds-space", f"keeps {plural(held[topic, group], 'finished job')} of {topic} on disk"
        else:
            age = format_duration(IDLE_WORKERS_MS / 1000)
            code, text = "group-idle", f"has no workers, and {plural(count, 'job')} in {topic}, some older than {age}"
        findings.append((code, f"the consumer group {group!r} {text}: {remedy}"))
    return findings
