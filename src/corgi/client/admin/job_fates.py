"""What has become of many jobs. The cost is one request for each hundred jobs of a partition."""

import asyncio
from collections.abc import Iterable, Sequence
from enum import Enum, auto

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs import end_notices
from corgi.base.jobs.trace_records import NOTED_ENDINGS
from corgi.client.admin.job_records import parse_job_id
from corgi.client.admin.job_search import TASK_ID
from corgi.client.admin.jobs import Jobs
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Message
from corgi.client.trace.finder import ask_leader, check_partition
from corgi.client.transport.requests import route_of
from corgi.client.transport.shell import Shell
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.queue_bounds import FOUND_MAX
from corgi.wire.steering_messages import CheckTimers, CheckTimersReply
from corgi.wire.trace_bounds import TRACED_MAX
from corgi.wire.trace_messages import EventInfo, RecordInfo, TraceMessages, TraceMessagesReply


class Fate(Enum):
    """How far a job has come."""

    UNFINISHED = auto()
    ENDED = auto()  # it will not run, and no acknowledgement is recorded
    PROCEEDED = auto()  # a consumer has acknowledged it, or its timer has fired
    FORGOTTEN = auto()  # its timer has fired or was cancelled, too long ago to tell which


_TIMER_FATES = {"pending": Fate.UNFINISHED, "cancelled": Fate.ENDED, "released": Fate.PROCEEDED}
_ENDING_EVENTS = frozenset(("cancelled", "purged", "expired", "dead", "skipped", "filtered", "passed", "unknown"))
_GONE = frozenset(("unknown-topic", "unknown-partition", "offset-out-of-range", "record-lost"))


async def fates_of(jobs: Jobs, ids: Iterable[str], group: str) -> dict[str, Fate]:
    """Return the fate of each job, and omit invalid IDs. A job that has gone with its topic has ended."""
    partitions: dict[tuple[str, int], dict[Offset | bytes, str]] = {}
    for id_ in ids:
        try:
            topic, partition, position = parse_job_id(id_)
        except CorgiError:
            continue
        partitions.setdefault((topic, partition), {})[position] = id_
    checks = [_check_partition(jobs._shell, *place, group, names) for place, names in partitions.items()]
    return {id_: fate for fates in await asyncio.gather(*checks) for id_, fate in fates.items()}


async def is_replaced(jobs: Jobs, notice: Message[bytes]) -> bool:
    """Return whether the job of an end notice has gone with its topic, so that its ID may now be another job's.

    A standby has other topic IDs too, so a job that matches the notice counts as the same.
    """
    topic, partition, offset = parse_job_id((notice.header(end_notices.JOB) or b"").decode(errors="replace"))
    topic_id = notice.header(end_notices.TOPIC_ID)
    if topic_id is None or isinstance(offset, bytes):
        return False
    route = await route_of(jobs._shell, topic)
    if topic_id == b"%d" % route.topic:
        return False
    reply = await ask_leader(
        jobs._shell, route, partition, TraceMessages(route.topic, partition, (offset,)), TraceMessagesReply
    )
    return not any(_is_copy(notice, trace.record) for trace in reply.traces)


async def was_run_now(jobs: Jobs, id_: str, group: str) -> bool:
    """Return whether an operator has ended a wait of a stored job."""
    topic, partition, offset = parse_job_id(id_)
    assert isinstance(offset, int)
    route = await route_of(jobs._shell, topic)
    [events] = await _events_of(jobs._shell, route, partition, group, [offset])
    return any(event.kind == "expedited" for event in events)


def worker_name(jobs: Jobs) -> str:
    """Return the name that traces show for this client's acknowledgements."""
    return jobs._shell.process_name[:NAME_CHARS_MAX]


async def acknowledged_by(jobs: Jobs, id_: str, group: str) -> str:
    """Return the name of the worker that has last acknowledged a stored job, or "" if that is unknown."""
    topic, partition, offset = parse_job_id(id_)
    assert isinstance(offset, int)
    try:
        [events] = await _events_of(jobs._shell, await route_of(jobs._shell, topic), partition, group, [offset])
    except CorgiError as error:
        if error.code not in _GONE:
            raise
        return ""
    return next((event.by for event in reversed(events) if event.kind == "done"), "")


async def _check_partition(
    shell: Shell, topic: str, partition: int, group: str, ids: dict[Offset | bytes, str]
) -> dict[str, Fate]:
    offsets = sorted([position for position in ids if isinstance(position, int)])
    timers = [position for position in ids if isinstance(position, bytes)]
    fates = dict.fromkeys(ids.values(), Fate.ENDED)
    try:
        route = await route_of(shell, topic)
        check_partition(route, partition)
        for timer, state in zip(timers, await _timer_states(shell, route, partition, group, timers), strict=True):
            fates[ids[timer]] = _TIMER_FATES.get(state, Fate.FORGOTTEN)
        for offset, events in zip(offsets, await _events_of(shell, route, partition, group, offsets), strict=True):
            fates[ids[offset]] = _fate_after(events)
    except CorgiError as error:
        if error.code not in _GONE:
            raise
    return fates


async def _timer_states(
    shell: Shell, route: TopicRoute, partition: int, group: str, timers: Sequence[bytes]
) -> list[str]:
    states: list[str] = []
    for first in range(0, len(timers), FOUND_MAX):
        request = CheckTimers(route.topic, partition, group, tuple(timers[first : first + FOUND_MAX]))
        states += (await ask_leader(shell, route, partition, request, CheckTimersReply)).states
    return states


async def _events_of(
    shell: Shell, route: TopicRoute, partition: int, group: str, offsets: Sequence[Offset]
) -> list[list[EventInfo]]:
    """Return a consumer group's events for each of these ascending offsets."""
    events: list[list[EventInfo]] = []
    while len(events) < len(offsets):
        request = TraceMessages(route.topic, partition, tuple(offsets[len(events) : len(events) + TRACED_MAX]))
        reply = await ask_leader(shell, route, partition, request, TraceMessagesReply)
        if not reply.traces:
            raise CorgiError("malformed-frame", "the node's reply has no traces")
        events += [[event for event in trace.events if event.group == group] for trace in reply.traces]
    return events


def _is_copy(notice: Message[bytes], job: RecordInfo | None) -> bool:
    if job is None:
        return False
    return notice.header(TASK_ID) == dict(job.headers).get(TASK_ID) and notice.value in (None, job.value)


def _fate_after(events: Iterable[EventInfo]) -> Fate:
    fate = Fate.UNFINISHED
    for event in events:
        if event.kind in ("reopened", "in_flight"):
            fate = Fate.UNFINISHED
        elif fate is Fate.UNFINISHED and event.kind == "done":
            fate = Fate.PROCEEDED
        elif event.noted and event.kind in NOTED_ENDINGS.values():
            continue  # an acknowledgement belongs to it
        elif fate is Fate.UNFINISHED and event.kind in _ENDING_EVENTS:
            fate = Fate.ENDED
    return fate
