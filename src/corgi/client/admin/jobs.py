"""``mq.jobs``: cancelling jobs and running them now. Its listings come from ``job_listing``."""

import asyncio
import builtins
from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime
from functools import cached_property, partial
from typing import cast, get_args

import msgspec
from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.client.admin.finished_jobs import FinishedJob, FinishedState, finished_page
from corgi.client.admin.job_records import SEARCHED_STATES, AnyState, Job, JobState, WaitingState
from corgi.client.admin.job_search import EVER, TASK_ID, check_task, ids_with_header
from corgi.client.arguments import as_bytes, between, group_name
from corgi.client.core.routing import TopicRoute
from corgi.client.job_ids import is_submitted, parse_id
from corgi.client.publish.timers import cancel_timer, fire_all_timers, fire_timer, timer_id
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import gather_writes, write_call
from corgi.wire import steering_messages as s
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.queue_bounds import FOUND_MAX
lazy from corgi.client.admin.job_listing import STEER_S, JobListing
lazy from corgi.client.admin.missing_results import ending_tasks
lazy from corgi.client.admin.unknown_groups import check_group, check_own_timer
lazy from corgi.client.pages import Page
lazy from corgi.client.trace.traces import Traces
lazy from corgi.wire.trace_bounds import TRACED_MAX

CHASES_MAX = 5  # searches for a task whose job ends or is published before it can be steered
REPORTED_S = 0.3  # within which a leader hears of a job that runs after its acknowledgement


class Cancellation(msgspec.Struct, frozen=True):
    """The result of `mq.jobs.cancel`.

    Attributes:
        started: Whether the job was running, or had failed or been postponed before.
        running: Whether it was running, or may have been because its worker did not answer.
    """

    started: bool
    running: bool


class Jobs:
    """`mq.jobs`. Every method raises "unknown-topic", or "invalid-argument" for a topic without queues.

    Cancelling a job or running it now raises "unknown-group" unless the consumer group exists in the topic.
    """

    def __init__(self, shell: Shell) -> None:
        self._shell = shell

    @cached_property
    def _listing(self) -> JobListing:
        return JobListing(self._shell)

    async def list(
        self,
        topic: str,
        *,
        group: str,
        state: AnyState | None = None,
        key: str | bytes | None = None,
        after: str | None = None,
        limit: int = 100,
        task_id: str | None = None,
        task_name: str | None = None,
    ) -> Page[Job]:
        """Return a page of jobs, by state and key. A finished job is listed while its message or letter is stored.

        Without a key, the jobs in one unfinished state are sorted by partition and offset, or delayed ones by due time.
        Any other listing has the delayed jobs first, and then the latest published first.
        A page examines a bounded number of jobs, so it may be short or empty although `next` is set.

        Args:
            topic: The topic.
            group: The consumer group.
            state: "ready", "running", "retrying", "waiting" or "delayed". A prefetched job is not running yet.
                It can also be the state of a `FinishedJob`. By default, any state.
            key: Only the jobs with this key. The nodes have an index of keys.
            after: The `next` of the previous page.
            limit: The maximum number of jobs, up to 1,000.
            task_id: Only the unfinished jobs of the task with this ID. The nodes search the topic, and the result is
                one page.
            task_name: Only those jobs of the page whose task has this name.
        """
        between(limit, "limit", 1, FOUND_MAX)
        if state is not None:
            _check_state(state, get_args(JobState) + (get_args(FinishedState) if task_id is None else ()))
        wanted = as_bytes(key, "key")
        if task_name is not None:
            check_task(task_name, "task_name")
        if task_id is not None:
            check_task(task_id, "task_id")
            jobs = [job for job in await self._of_task(topic, group, task_id) if wanted in (None, job.message.key)]
            page = Page([job for job in jobs if state in (None, job.state)][:limit], None)
        elif wanted is None and state in get_args(JobState):
            page = await self._listing.page(topic, group, cast("JobState", state), after, limit)
        else:
            page = await self._listing.matching(topic, group, state, key=wanted, after=after, limit=limit)
        if task_name is None:
            return page
        return Page([job for job in page.items if job.task_name == task_name], page.next)

    async def finished(
        self, topic: str, *, group: str, state: FinishedState | None = None, after: str | None = None, limit: int = 50
    ) -> Page[FinishedJob]:
        """Return a page of the finished jobs whose messages are still stored, the latest published first.

        A job that was retried as a new message, by its framework or from its dead letter, is listed only as that one.

        The order holds within each set of 32 partitions. A page examines a bounded number of jobs, so it may be short
        or empty although `next` is set. For the `results_group` of a topic, the nodes skip the jobs in other states,
        a million at a time. Otherwise a page examines at most ten times `limit` jobs.

        Args:
            topic: The topic.
            group: The consumer group.
            state: Only the jobs in this state; see `FinishedJob`. By default, all.
            after: The `next` of the previous page.
            limit: The maximum number of jobs, up to 100.
        """
        between(limit, "limit", 1, TRACED_MAX)
        if state is not None:
            _check_state(state, get_args(FinishedState))
        return await finished_page(
            self._shell, await self._listing.route(topic), group_name(group), state, after, limit
        )

    @write_call
    async def cancel(self, id: str, *, group: str, topic: str | None = None) -> Cancellation:
        """Cancel a job, so that it is not delivered again.

        A running coroutine is cancelled, and a thread sees `message.cancelled`. The next job of its key starts when
        the handler has ended or its lease has lapsed. This call does not wait for that. It logs a warning if a
        framework's task will get no result.

        Args:
            id: The job's ID, `topic/partition@offset`, or the ID of a timer or of a submitted job.
            group: The consumer group.
            topic: With this, `id` is the ID of a framework's task in that topic, or a name that only one task has.

        Raises:
            CorgiError: "job-over" if the job is already settled, "timer-over" if a delayed job has been published,
                or "invalid-argument" if other consumer groups would lose a delayed job too.
        """
        if topic is not None:
            results = await _unless_over(partial(self._steer_task, topic, group, id, partial(self.cancel, group=group)))
            return max(results, key=lambda result: (result.running, result.started))
        route, partition, place, timer_offset = await self._listing.locate(id)
        await check_group(self._shell, route, group_name(group), partition)
        if isinstance(place, bytes):
            await check_own_timer(self._shell, route, group, partition)
            timer = timer_id(route.name, partition, place)
            try:
                async with ending_tasks(self._shell, route, group, timer=timer):
                    await cancel_timer(self._shell, timer, timer_offset)
            except CorgiError as error:
                if error.code != "timer-over" or not is_submitted(id):
                    raise
                return await self.cancel(id, group=group)  # it is a message now
            return Cancellation(started=False, running=False)
        token = self._shell.token().encode()
        job = parse_id(id).query.token if is_submitted(id) else b""
        request = s.CancelJob(route.topic, partition, group_name(group), place, token, self._by(), job)
        home = int(route.groups[partition])
        cancel = partial(ask_for, self._shell, request, s.CancelJobReply, group=home, timeout_s=STEER_S)
        async with ending_tasks(self._shell, route, group, at=(partition, place)):
            reply = await _unless_over(cancel)
        return Cancellation(reply.started, reply.running)

    @write_call
    async def cancel_all(self, topic: str, *, group: str, task_name: str) -> int:
        """Cancel all tasks of one name that are ready, wait for a retry, or are delayed.

        Each gets its end notice, as with `cancel`. Running tasks continue, and so do tasks that are sent after the call
        has returned. The nodes search the topic in bounded portions. After an error, repeat the call.

        Args:
            topic: The topic.
            group: The consumer group.
            task_name: The exact name that Celery, Django, Dramatiq or Taskiq has given the tasks.

        Returns:
            The number of cancelled jobs. It may be too low if a leader changed meanwhile.

        Raises:
            CorgiError: "invalid-argument" if other consumer groups would lose delayed tasks too.
        """
        check_task(task_name, "task_name")
        route, group = await self._listing.route(topic), group_name(group)
        request = s.CancelTasks(route.topic, 0, group, task_name.encode(errors="backslashreplace"), by=self._by())
        timer_partitions = {home: partition for partition, home in enumerate(route.groups)}.values()
        count = 0
        await check_group(self._shell, route, group)
        async with ending_tasks(self._shell, route, group):
            for partition in timer_partitions:  # first, so that a timer that fires meanwhile is found as a message
                count += await self._cancel_tasks(route, replace(request, partition=partition, timers=True))
            for partition in range(route.partitions):
                count += await self._cancel_tasks(route, replace(request, partition=partition))
        return count

    @write_call
    async def run_now(self, id: str, *, group: str, topic: str | None = None) -> None:
        """End a job's delay or backoff. It keeps its attempts, and still waits for its key, pauses and limits.

        Args:
            id: The job's ID. Nothing happens to a job that is ready or running.
            group: The consumer group. A delayed job is published for all groups.
            topic: As for `cancel`.

        Raises:
            CorgiError: As for `cancel`, or "outcome-unknown" as for `timers.fire`. "job-waiting" for a flow that waits
                for a sleep, a step's backoff or a value. One that waits for children only checks on them.
        """
        if topic is not None:
            await _unless_over(partial(self._steer_task, topic, group, id, partial(self.run_now, group=group)))
            return
        route, partition, place, timer_offset = await self._listing.locate(id)
        await check_group(self._shell, route, group_name(group), partition)
        if isinstance(place, bytes):
            try:
                await fire_timer(self._shell, route, partition, place, timer_offset)
            except CorgiError as error:
                if error.code not in ("timer-over", "outcome-unknown") or not is_submitted(id):
                    raise
                await self.run_now(id, group=group)  # it has been published meanwhile, or was replaced
            return
        request = s.ExpediteJobs(route.topic, partition, group_name(group), place, by=self._by())
        expedite = partial(
            ask_for, self._shell, request, s.ExpediteJobsReply,
            group=int(route.groups[partition]), timeout_s=STEER_S, unknown_if_repeated="job-over",
        )  # fmt: skip
        await _unless_over(expedite)

    @write_call
    async def run_all_now(self, topic: str, *, group: str, state: WaitingState | None = None) -> int:
        """Like `run_now`, for all jobs of a topic that are retrying, waiting or delayed, except waiting flows.

        Args:
            topic: The topic.
            group: The consumer group. Delayed jobs are published for all groups.
            state: Only the "retrying", the "waiting" or the "delayed" jobs. By default, all three.

        Returns:
            The number of jobs whose wait has ended. It may be too low if a leader changed meanwhile.
        """
        if state is not None:
            _check_state(state, get_args(WaitingState))
        route, group, count = await self._listing.route(topic), group_name(group), 0
        await check_group(self._shell, route, group)
        if state in (None, "delayed"):
            count += await fire_all_timers(self._shell, route, group if state is None else "")
        if state != "delayed":
            writes = [self._expedite(route, one, group, state or "") for one in range(route.partitions)]
            count += sum(await gather_writes(writes))
        return count

    async def _steer_task[T](
        self, topic: str, group: str, task: str, steer: Callable[[str], Awaitable[T]]
    ) -> builtins.list[T]:
        """Steer the jobs of a task. If all have ended meanwhile, search again, because it may have been retried."""
        check_task(task, "a task's ID or name")
        await check_group(self._shell, await self._listing.route(topic), group_name(group))
        for _ in range(CHASES_MAX):
            jobs = await self._of_task(topic, group, task) or await self._only_task(topic, group, task)
            results = []
            for job in jobs:
                try:
                    results.append(await steer(job.id))
                except CorgiError as error:
                    if error.code not in ("job-over", "timer-over"):
                        raise
            if results:
                return results
            if all(job.cancelled for job in jobs):
                break
        text = f"{topic} has no unfinished task {task!r}"
        raise CorgiError("job-over", text, hint=f"see: corgi trace {topic} --header id=TASK_ID")

    async def _only_task(self, topic: str, group: str, name: str) -> builtins.list[Job]:
        """Return the jobs of the only task with a name. Raises "invalid-argument" if there may be several."""
        pages = [await self._listing.page(topic, group, state, None, FOUND_MAX) for state in get_args(JobState)]
        jobs = [job for page in pages for job in page.items if job.task_name == name]
        if jobs and (len({job.task_id for job in jobs}) > 1 or any(page.next for page in pages)):
            hint = f"use the task's ID; see: corgi job list {topic} --group {group} --state {jobs[0].state}"
            raise CorgiError("invalid-argument", f"{topic} may have several tasks named {name!r}", hint=hint)
        return jobs

    async def _of_task(self, topic: str, group: str, task_id: str) -> builtins.list[Job]:
        route = await self._listing.route(topic)
        request = s.ListJobs(route.topic, 0, group_name(group), "ready", limit=1)  # it checks the right to the group
        await self._listing.in_partition(route, request)
        return await self._listing.with_failures(route, group, await jobs_of_task(self, topic, group, task_id))

    async def _cancel_tasks(self, route: TopicRoute, request: s.CancelTasks) -> int:
        count, home = 0, int(route.groups[request.partition])
        while True:
            reply = await ask_for(self._shell, request, s.CancelTasksReply, group=home, timeout_s=STEER_S)
            count += reply.count
            if not reply.more:
                return count
            request = replace(request, before=reply.before, first=reply.first, after=reply.after)

    async def _expedite(self, route: TopicRoute, partition: int, group: str, state: str) -> int:
        count, first, home = 0, Offset(0), int(route.groups[partition])
        while first >= 0:
            request = s.ExpediteJobs(route.topic, partition, group, first, onward=True, by=self._by(), exact=state)
            reply = await ask_for(self._shell, request, s.ExpediteJobsReply, group=home, timeout_s=STEER_S)
            count, first = count + reply.count, reply.resume
        return count

    def _by(self) -> str:
        return self._shell.process_name[:NAME_CHARS_MAX]


async def job_by_id(jobs: Jobs, id_: str, group: str, states: Sequence[JobState] = SEARCHED_STATES) -> Job | None:
    """Return a job unless it has ended. Raises "timer-over" for a delayed job that was just published.

    A stored job is looked for in `states`. Here "retrying" includes the postponed jobs.
    """
    route, partition, place, _ = await jobs._listing.locate(id_)
    if isinstance(place, bytes):
        for trace in await Traces(jobs._shell).find(route.name, timer=id_, limit=1):
            event = trace.events[-1]
            if event.kind == "released":
                raise CorgiError("timer-over", f"the job {id_} has been published")
            if event.kind == "scheduled":
                return Job(id_, "delayed", trace.message, due_ms=event.again)
        return None
    return next(iter((await jobs._listing.unfinished(route, group, [(partition, place)], states)).values()), None)


async def jobs_of_task(jobs: Jobs, topic: str, group: str, task_id: str, since: datetime = EVER) -> list[Job]:
    """Return the unfinished jobs of a framework's task."""
    unfinished = []
    for id_ in await ids_with_header(jobs._shell, topic, TASK_ID, task_id, since):
        try:
            job = await job_by_id(jobs, id_, group)
        except CorgiError as error:
            if error.code != "timer-over":
                raise
            return await jobs_of_task(jobs, topic, group, task_id, since)  # it is a message now
        if job is not None:
            unfinished.append(job)
    return unfinished


async def retries_of(jobs: Jobs, topic: str, group: str, task_id: str, since: datetime) -> list[Job]:
    """Return the unfinished jobs of a task, also if it is being retried. Raises "unsettled" if that is too fast.

    A retry is published before its predecessor ends. So a task has ended once a search finds only jobs that were
    finished before it began. The task's ID is the only link, because retries stored by release 0.5.0 lack `RETRY_OF`.
    """
    finished: set[str] = set()
    for _ in range(CHASES_MAX):
        ids = [id_ for id_ in await ids_with_header(jobs._shell, topic, TASK_ID, task_id, since) if id_ not in finished]
        unfinished = [job for id_ in ids if (job := await job_by_id(jobs, id_, group)) is not None]
        if unfinished or not ids:
            return unfinished
        finished.update(ids)
    raise CorgiError("unsettled", f"the task {task_id!r:.100} is retried faster than it can be followed")


async def _unless_over[T](steer: Callable[[], Awaitable[T]]) -> T:
    """Steer a job. One that was acknowledged as it started seems over until its worker reports it, so ask twice."""
    try:
        return await steer()
    except CorgiError as error:
        if error.code != "job-over":
            raise
    await asyncio.sleep(REPORTED_S)
    return await steer()


def _check_state(state: object, allowed: Sequence[str]) -> None:
    if state not in allowed:
        raise CorgiError("invalid-argument", f"state must be one of {', '.join(allowed)}, not {state!r:.100}")
