"""Looking up jobs in any state, by what an operator knows about them: an ID, a name, a key or a task's ID."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from math import inf
from typing import Literal, NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.jobs import dead_letters
from corgi.client.admin.job_letters import lone_letters
from corgi.client.admin.job_records import Job, dead_job, delayed_job, parse_job_id
from corgi.client.admin.job_search import TASK_ID, task_header
from corgi.client.admin.jobs import Jobs
from corgi.client.job_ids import is_submitted, named
from corgi.client.messages import size_of
from corgi.client.pages import PAGE_BYTES, Load, Page
from corgi.client.results.names import find_name
from corgi.client.trace.finder import Hit
from corgi.client.trace.model import MessageTrace
from corgi.client.trace.traces import Traces

By = Literal["key", "task"]

QUEUES_AT_ONCE = 4
QUEUES_MAX = 200  # of one search
MATCHES_MAX = 10  # of one kind in one queue
JOBS_MAX = 50  # after which a search begins no further queues
SEARCH_S = 2.0  # likewise
QUEUE_S = 4.0  # for one kind of match in one queue
_NOT_FOR_CALLER = ("permission-denied", "unknown-topic")


class JobQueue(NamedTuple):
    """A topic with queues, and one of its consumer groups.

    Attributes:
        has_results: The group is the topic's `results_group`.
        has_tasks: A task framework may use the topic, so its headers are worth searching.
    """

    topic: str
    group: str
    has_results: bool
    has_tasks: bool


class Match(NamedTuple):
    """A job that was found. ``id`` is that of its handle, if it has one."""

    queue: JobQueue
    id: str
    job: Job | None  # None if only its outcome remains


class Matches(NamedTuple):
    """The result of a search.

    Attributes:
        found: The newest first.
        incomplete: The queues that may have further matches of a kind, which ``matches_in`` lists.
        searched: How many of the queues were searched.
    """

    found: list[Match]
    incomplete: list[tuple[JobQueue, By]]
    searched: int


def is_stored_id(text: str) -> bool:
    """Return whether this is the ID of a job's message or timer."""
    try:
        parse_job_id(text)
    except CorgiError:
        return False
    return True


async def job_in_any_state(jobs: Jobs, id_: str, group: str) -> Job | None:
    """Return the job with an ID of any form, or None if it is not stored. A task is followed to its last retry."""
    trace = await _last_trace(Traces(jobs._shell), id_)
    if trace is None:
        return None
    message, route = trace.message, await jobs._listing.route(trace.message.topic)
    if not trace.stored:
        origin = dead_letters.OFFSET, b"%d" % message.offset
        letters = await lone_letters(jobs._shell, route, group, header=origin, limit=JOBS_MAX)
        place = message.partition, message.offset
        return next((dead_job(one) for one in letters.items if (one[0].partition, one[0].offset) == place), None)
    if trace.timer:
        job = delayed_job(trace.timer, message, trace.events)
    else:
        traced = await Traces(jobs._shell).infos_of(route, [Hit(0, message.partition, message.offset)])
        job = next(iter(await jobs._listing.described(route, group, None, traced, Load(inf))), None)
    if job is None and (task_id := task_header(message, TASK_ID)):
        return next(iter((await jobs._listing.matching(route.name, group, None, task_id=task_id, limit=1)).items), None)
    return job


async def matches_in(jobs: Jobs, queue: JobQueue, text: str, by: By, after: str | None, limit: int) -> Page[Match]:
    """Return a page of one queue's jobs with this key or this task ID."""
    search = partial(jobs._listing.matching, queue.topic, queue.group, None, after=after, limit=limit)
    page = await (search(key=text.encode(errors="surrogateescape")) if by == "key" else search(task_id=text))
    return Page([Match(queue, (queue.has_results and job.job_id) or job.id, job) for job in page.items], page.next)


async def search_jobs(jobs: Jobs, text: str, queues: Sequence[JobQueue]) -> Matches:
    """Search the first queues for jobs with this name, key or task ID. Those that the caller may not read have none."""
    found: dict[tuple[JobQueue, str], Match] = {}
    incomplete: list[tuple[JobQueue, By]] = []
    searched, deadline = 0, jobs._shell.loop.time() + SEARCH_S

    async def examine(queue: JobQueue) -> None:
        matches = await _unless_denied(partial(_named, jobs, queue, text)) if queue.has_results else None
        found.update({(queue, one.id): one for one in matches or ()})
        kinds: list[By] = ["key", "task"] if queue.has_tasks else ["key"]
        for by in kinds:
            try:
                async with asyncio.timeout(QUEUE_S):
                    page = await _unless_denied(partial(matches_in, jobs, queue, text, by, None, MATCHES_MAX))
            except TimeoutError:
                page = Page([], "")
            found.update({(queue, one.id): one for one in (page.items if page else ())})
            if page is not None and page.next is not None:
                incomplete.append((queue, by))

    while searched < min(len(queues), QUEUES_MAX):
        window = queues[searched : searched + QUEUES_AT_ONCE]
        await asyncio.gather(*map(examine, window))
        searched += len(window)
        size = sum([size_of(one.job.message) for one in found.values() if one.job is not None])
        if len(found) >= JOBS_MAX or size >= PAGE_BYTES or jobs._shell.loop.time() >= deadline:
            break
    newest = sorted(found.values(), key=lambda one: -(one.job.message.timestamp if one.job else 0))
    return Matches(newest, sorted(incomplete), searched)


async def _named(jobs: Jobs, queue: JobQueue, name: str) -> list[Match]:
    try:
        address = named(queue.topic, name)
    except CorgiError:  # no job can have this name
        return []
    holder = await find_name(jobs._shell, address.topic, name)
    if holder is None:
        return []
    job = await _unless_denied(partial(job_in_any_state, jobs, holder.id, queue.group))
    return [Match(queue, (job and job.job_id) or holder.id, job)]


async def _last_trace(traces: Traces, id_: str) -> MessageTrace | None:
    try:
        if is_submitted(id_):
            found = await traces.find(id_)
        else:
            topic, partition, place = parse_job_id(id_)
            find = partial(traces.find, topic, limit=1, include_deleted=True)
            found = await (find(timer=id_) if isinstance(place, bytes) else find(at=(partition, place)))
    except CorgiError as error:
        if error.code not in ("offset-out-of-range", "unknown-partition", "unknown-job"):
            raise
        return None
    return found[-1] if found else None


async def _unless_denied[T](query: Callable[[], Awaitable[T]]) -> T | None:
    try:
        return await query()
    except CorgiError as error:
        if error.code not in _NOT_FOR_CALLER:
            raise
        return None
