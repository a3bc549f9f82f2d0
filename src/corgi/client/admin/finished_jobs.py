"""The finished jobs of a consumer group, for ``mq.jobs.finished``.

The nodes find the candidates, their traces say how they have ended, and the results topic has their results.
"""

from collections.abc import Sequence
from typing import Literal, get_args

import msgspec
from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.jobs.settlements import STARTED_LATER
from corgi.client.core.routing import TopicRoute
from corgi.client.job_ids import is_submitted, job_id_of, parse_id
from corgi.client.messages import Message
from corgi.client.pages import Load, Page, PageBudget
from corgi.client.results.watch import ask_about
from corgi.client.trace.finder import Finder, Hit, bounded, parse_cursor
from corgi.client.trace.search import PARTITIONS_AT_ONCE
from corgi.client.trace.traces import Traces, traced_message
from corgi.client.transport.shell import Shell
from corgi.wire.trace_messages import EventInfo, FindMessages, TraceInfo

FinishedState = Literal[
    "succeeded", "failed", "dead", "cancelled", "purged", "expired", "skipped", "filtered", "unknown"
]

ROUNDS_MAX = 10  # of one page; each traces at most as many jobs as the page holds
_STATES = {state: state for state in get_args(FinishedState)}
_BY_EVENT: dict[str, FinishedState] = _STATES | {"done": "succeeded", "passed": "unknown"}
_ENDINGS = _BY_EVENT.keys() - {"failed"}
_BY_REPORT = _STATES | {"no_result": "succeeded"}


class FinishedJob(msgspec.Struct, frozen=True):
    """A job that a consumer group has finished with.

    Attributes:
        id: The ID of a submitted job, for `mq.job`. Otherwise `topic/partition@offset`.
        state: "succeeded" if it was acknowledged, "dead", "cancelled", "purged", "expired", "skipped" or "filtered".
            It is "failed" if it was acknowledged with `Received.record_failure` and no dead letter. A task that Celery
            has revoked is "cancelled" or "expired". It is "unknown" if its history was deleted, and it has no stored
            outcome.
        message: The message.
        ended_ms: When it has ended, in milliseconds since 1970, or 0 if that is not known.
        by: The worker or the operator's client that has ended it, or "".
        error: The error of a failed or dead job, or a further explanation of another ending, or "".
        result: The result of a submitted job. None if it has none, or if the result has expired.
    """

    id: str
    state: FinishedState
    message: Message[bytes]
    ended_ms: int = 0
    by: str = ""
    error: str = ""
    result: bytes | None = None


async def finished_page(
    shell: Shell, route: TopicRoute, group: str, state: FinishedState | None, after: str | None, limit: int
) -> Page[FinishedJob]:
    """See ``Jobs.finished``."""
    request = FindMessages(route.topic, 0, limit, finished_by=group, ending=state or "")
    requests = [replace(request, partition=partition) for partition in range(route.partitions)]
    finder = Finder(shell, route, requests, parse_cursor(after), PARTITIONS_AT_ONCE)

    async def read(hits: list[Hit], load: Load) -> list[FinishedJob]:
        traces = await Traces(shell).infos_of(route, hits, load)
        return [job for job in await finished_among(shell, route, group, traces, load) if state in (None, job.state)]

    jobs: list[FinishedJob] = []
    budget = PageBudget()
    for _ in range(ROUNDS_MAX):
        jobs += await finder.read(await finder.take(limit - len(jobs)), budget, read)
        if len(jobs) == limit or budget.is_full or not finder.positions:
            break
    return Page(jobs, finder.cursor)


async def finished_among(
    shell: Shell, route: TopicRoute, group: str, traces: Sequence[tuple[int, TraceInfo]], load: Load | None = None
) -> list[FinishedJob]:
    """Return the jobs that have ended with these messages, which come with their partitions."""
    has_results = group == route.info.settings.results_group
    found = []
    for partition, info in traces:
        events = [event for event in info.events if event.group == group]
        if ending := _ending_of(events, has_results=has_results):
            found.append(_job_of(traced_message(route.name, partition, info), ending, has_results=has_results))
    return await _with_outcomes(shell, route, found, load or Load())


def _job_of(message: Message[bytes], event: EventInfo, *, has_results: bool) -> FinishedJob:
    id_ = (has_results and job_id_of(message)) or f"{message.topic}/{message.partition}@{message.offset}"
    state = _BY_EVENT[event.kind]
    is_recorded = state != "unknown" and event.text != STARTED_LATER  # otherwise the event has the time of the trace
    return FinishedJob(id_, state, message, event.timestamp if is_recorded else 0, event.by, event.text)


def _ending_of(events: Sequence[EventInfo], *, has_results: bool) -> EventInfo | None:
    """Return the first ending since the job was last reopened, or None if another message continues the job.

    A worker may still acknowledge a cancelled job. Frameworks also acknowledge tasks that fail or that they discard,
    and record that before or afterwards. Such a record replaces the acknowledgement, except in a group with results,
    whose jobs are listed with the states of their handles.
    """
    ending = failure = None
    is_continued = False
    for event in events:
        if event.kind == "reopened":
            ending = failure = None
            is_continued = False
        elif event.kind == "continued":
            is_continued = True
        elif event.noted and event.kind in ("cancelled", "expired"):
            failure = event
        elif ending is None and event.kind in _ENDINGS:
            ending = event
        elif event.kind in ("failed", "dead"):
            is_last_attempt = event.noted or ending is not None
            failure = event if is_last_attempt else None
    if is_continued:
        return None
    if ending is None or ending.kind != "done" or has_results:
        return ending
    return failure or ending


async def _with_outcomes(shell: Shell, route: TopicRoute, jobs: Sequence[FinishedJob], load: Load) -> list[FinishedJob]:
    """Add the results of submitted jobs, and the states that their traces no longer have."""
    completed = list(jobs)
    by_partition: dict[int, list[int]] = {}
    for at, job in enumerate(jobs):
        if is_submitted(job.id) and job.state in ("succeeded", "unknown"):
            by_partition.setdefault(job.message.partition, []).append(at)

    async def complete(partition: int, positions: list[int]) -> None:
        while positions:  # a large reply omits jobs
            reply = await ask_about(shell, route.name, partition, [parse_id(jobs[at].id).query for at in positions], 0)
            if not reply.reports:
                raise CorgiError("malformed-frame", "the node's reply has no reports")
            reports = {positions[report.index]: report for report in reply.reports}
            for at, report in reports.items():
                load.add(len(report.value or b""), items=0)
                if (state := _BY_REPORT.get(report.state)) is not None:
                    completed[at] = replace(jobs[at], state=state, error=report.error, result=report.value)
            positions = [at for at in positions if at not in reports]

    await bounded(complete(partition, positions) for partition, positions in by_partition.items())
    return completed
