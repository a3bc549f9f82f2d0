"""``mq.jobs``: listing the jobs of a topic with queues by state, cancelling them, and running them now."""

import asyncio
import builtins
import re
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Literal, cast, get_args

import msgspec
from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.job_headers import RETRY_OF, TASK_NAME
from corgi.base.jobs.job_results import token_of
from corgi.client.admin.finished_jobs import FinishedJob, FinishedState, finished_among, finished_page
from corgi.client.admin.job_search import EVER, TASK_ID, check_task, ids_with_header, task_header
from corgi.client.arguments import as_bytes, between, group_name, topic_name
from corgi.client.consume.options import check_queues
from corgi.client.core.routing import TopicRoute
from corgi.client.job_ids import is_submitted, parse_id
from corgi.client.messages import Message, size_of
from corgi.client.publish.timers import Timer, Timers, cancel_timer, fire_all_timers, fire_timer, timer_id, timer_parts
from corgi.client.results.job import SubmittedJob, current_query, known_address
from corgi.client.results.watch import JobWatch
from corgi.client.transport.requests import ask, ask_for, error_in, route_of
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import gather_writes, write_call
from corgi.wire import steering_messages as s
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.messages import WireMessage
from corgi.wire.queue_bounds import FOUND_MAX
from corgi.wire.trace_messages import EventInfo
from corgi.wire.transaction_messages import ListTransactions, ListTransactionsReply
lazy from corgi.client.admin.job_candidates import FIRST_PAGE, Candidates, Traced
lazy from corgi.client.admin.job_failures import last_failures
lazy from corgi.client.admin.job_letters import DeadJob, lone_letters
lazy from corgi.client.admin.missing_results import ending_tasks
lazy from corgi.client.admin.unknown_groups import check_group, check_own_timer
lazy from corgi.client.pages import Load, Page, PageBudget, cursor_of, numbers_in
lazy from corgi.client.results.snapshots import check_found, submitted_id
lazy from corgi.client.trace.finder import Hit, bounded, requests_for
lazy from corgi.client.trace.model import TraceEvent
lazy from corgi.client.trace.traces import Traces, traced_message
lazy from corgi.client.transport.fetching import FetchTarget, fetch_each
lazy from corgi.wire.trace_bounds import TRACED_MAX

JobState = Literal["ready", "running", "retrying", "waiting", "delayed"]
AnyState = JobState | FinishedState
WaitingState = Literal["retrying", "waiting", "delayed"]

CONTINUATIONS_MAX = 10  # of one page, within partitions; each examines a bounded number of jobs
FETCH_BYTES = 65_536
CHASES_MAX = 5  # searches for a task whose job ends or is published before it can be steered
REPORTED_S = 0.3  # within which a leader hears of a job that runs after its acknowledgement
NAMES_S = 2.0  # to look up the names of the transactions that hold jobs back
STEER_S = 30.0  # a new leader first waits for the workers, and so does each handshake

_STATES: Sequence[JobState] = ("ready", "running", "retrying", "running")  # also finds a job that changes its state
_AMONG_LETTERS = "2-"  # begins a cursor, after the phases of ``Candidates``
_STORED_JOB = re.compile(r"([^/]+)/([0-9]{1,9})@([0-9]{1,18})")


class Job(msgspec.Struct, frozen=True):
    """A message of a topic with queues, as one consumer group sees it.

    Attributes:
        id: For `cancel` and `run_now`: `topic/partition@offset`, or the ID of a delayed job's timer.
        state: "ready", "running", "retrying", "waiting" or "delayed". It is waiting while it is postponed.
            A finished job has the state of a `FinishedJob`.
        message: The message. That of a delayed job has the offset -1.
        attempts: The number of failed attempts.
        due_ms: When its delay, wait, backoff or timed lease ends, in milliseconds since 1970, or 0.
        worker: The consumer that runs it or has prefetched it, or "".
        running_ms: How long it has run. None unless it is running, and for a timed lease from an earlier leader.
        cancelled: It was cancelled or purged, and is still running.
        error: The error of its last failed attempt, or "" if it has none or the history no longer has it.
        traceback: The traceback of that attempt, or "".
        held_by: The name of the open transaction that it waits for, or "". If the caller may not see that name, it is
            "producer" and the producer's ID.
        ended_ms: When it has ended, in milliseconds since 1970, or 0.
    """

    id: str
    state: AnyState
    message: Message[bytes]
    attempts: int = 0
    due_ms: int = 0
    worker: str = ""
    running_ms: int | None = None
    cancelled: bool = False
    error: str = ""
    traceback: str = ""
    held_by: str = ""
    ended_ms: int = 0

    @property
    def postponed(self) -> bool:
        """Whether it is waiting."""
        return self.state == "waiting"

    @property
    def job_id(self) -> str:
        """The ID for `mq.job`, or "" if the message was published."""
        return submitted_id(self.message, self.id if self.message.offset < 0 else "", self.due_ms)

    @property
    def task_id(self) -> str:
        """The ID that Celery, Django, Dramatiq or Taskiq has given the task, or "". Its retries have the same."""
        return task_header(self.message, TASK_ID)

    @property
    def task_name(self) -> str:
        """The task's name in its framework, or ""."""
        return task_header(self.message, TASK_NAME)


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
            page = await self._page(topic, group, cast("JobState", state), after, limit)
        else:
            page = await self._matching(topic, group, state, key=wanted, after=after, limit=limit)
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
        return await finished_page(self._shell, await self._route(topic), group_name(group), state, after, limit)

    async def _page(self, topic: str, group: str, state: JobState, after: str | None, limit: int) -> Page[Job]:
        route, group = await self._route(topic), group_name(group)
        if state == "delayed":
            return (await PageBudget().fit(limit, partial(self._delayed, route, group, after)))[1]
        partition, first = (0, 0) if after is None else numbers_in(after, 2)
        found: builtins.list[tuple[int, s.JobInfo]] = []
        continuations = 0
        while partition < route.partitions and len(found) < limit and continuations < CONTINUATIONS_MAX:
            listed = "retrying" if state == "waiting" else state
            request = s.ListJobs(route.topic, partition, group, listed, Offset(first), limit - len(found), state)
            reply = await self._list(route, request)
            found += [(partition, info) for info in reply.jobs if job_state_of(listed, info) == state]
            partition, first = (partition + 1, 0) if reply.resume < 0 else (partition, reply.resume)
            continuations += reply.resume >= 0

        async def read(count: int, load: Load) -> builtins.list[Job]:
            jobs = await self._with_messages(route, state, found[:count], load)
            return await self._with_failures(route, group, jobs, load)

        count, jobs = await PageBudget().fit(len(found), read)
        if count < len(found):
            partition, first = found[count][0], found[count][1].offset
        return Page(jobs, cursor_of(partition, first) if partition < route.partitions else None)

    async def _matching(
        self,
        topic: str,
        group: str,
        state: AnyState | None,
        *,
        key: bytes | None = None,
        task_id: str | None = None,
        after: str | None = None,
        limit: int,
    ) -> Page[Job]:
        """Search the timers and the messages, whatever has become of them, and then the letters of deleted ones."""
        route, group = await self._route(topic), group_name(group)
        header = None if task_id is None else (TASK_ID, task_id.encode(errors="backslashreplace"))
        requests = requests_for(self._shell, route, key, header, None, None)
        requests = requests if key is None else [requests[route.keyed[key]]]
        check_of_rights = s.ListJobs(route.topic, requests[0].partition, group, "ready", limit=1, among=(Offset(0),))
        await self._list(route, check_of_rights)
        timers = requests if state in (None, "delayed", "cancelled") else []
        if key is None and state is not None:
            requests = [replace(one, finished_by=group, ending=state) for one in requests]

        async def describe(traced: builtins.list[Traced], load: Load) -> builtins.list[Job]:
            jobs = await self._described(route, group, state, traced, load)
            return [job for job in jobs if task_id in (None, job.task_id)]  # the nodes also match a part

        jobs: builtins.list[Job] = []
        if not (isinstance(after, str) and after.startswith(_AMONG_LETTERS)):
            search = Candidates(self._shell, route, timers, [] if state == "delayed" else requests, after, describe)
            page = await search.page(limit)
            jobs, after = _without_fired(page.items), FIRST_PAGE
            if page.next is not None or state not in (None, "dead"):
                return Page(jobs, page.next)
        after, room = after.removeprefix(_AMONG_LETTERS), limit - len(jobs)
        dead = await lone_letters(self._shell, route, group, key=key, header=header, after=after, limit=room or 1)
        if not room:
            return Page(jobs, _AMONG_LETTERS + after if dead.items or dead.next else None)
        jobs += [job for job in map(dead_job, dead.items) if task_id in (None, job.task_id)]
        return Page(jobs, dead.next and _AMONG_LETTERS + dead.next)

    async def _described(
        self, route: TopicRoute, group: str, state: AnyState | None, traced: Sequence[Traced], load: Load
    ) -> builtins.list[Job]:
        """Return the jobs that these timers or messages are now, if they have the state.

        A job can finish between its trace and its lookup, so those that are in neither are traced again.
        """
        jobs: dict[str, Job | None] = {}
        for partition, info in traced:
            id_ = (
                timer_id(route.name, partition, info.timer) if info.timer else _stored_id(route, partition, info.offset)
            )
            message = traced_message(route.name, partition, info)
            jobs.setdefault(id_, delayed_job(id_, message, info.events) if info.timer else None)  # the newest is first
        jobs |= dict.fromkeys(await self._replaced(route, group, [job for job in jobs.values() if job is not None]))
        stored = {_stored_id(route, number, info.offset): (number, info) for number, info in traced if not info.timer}
        jobs |= await self._finished(route, group, [*stored.values()], load)
        if state not in get_args(FinishedState):
            ids = [id_ for id_ in stored if jobs[id_] is None]
            positions = [(stored[id_][0], Offset(stored[id_][1].offset)) for id_ in ids]
            jobs |= await self._unfinished(route, group, positions)
            missing = [Hit(0, stored[id_][0], stored[id_][1].offset) for id_ in ids if jobs[id_] is None]
            jobs |= await self._finished(route, group, await Traces(self._shell).infos_of(route, missing), load)
        wanted = [job for job in jobs.values() if job is not None and state in (None, job.state)]
        return await self._with_failures(route, group, wanted)

    async def _unfinished(
        self,
        route: TopicRoute,
        group: str,
        positions: Sequence[tuple[int, Offset]],
        states: Sequence[JobState] = _STATES,
    ) -> dict[str, Job]:
        """Return the jobs at these partitions and offsets that are in one of ``states``, by their IDs."""

        async def of_partition(partition: int) -> builtins.list[Job]:
            left, jobs = {offset for number, offset in positions if number == partition}, []
            for state in states:
                infos = await self._among(route, partition, group, state, sorted(left))
                left -= {info.offset for info in infos}
                jobs += await self._with_messages(route, state, [(partition, info) for info in infos])
            return jobs

        found = await bounded(map(of_partition, dict(positions)))
        return {job.id: job for jobs in found for job in jobs}

    async def _among(
        self, route: TopicRoute, partition: int, group: str, state: JobState, offsets: Sequence[Offset]
    ) -> builtins.list[s.JobInfo]:
        """Describe those of these ascending jobs that have the state."""
        infos: builtins.list[s.JobInfo] = []
        while offsets:
            among = tuple(offsets[:FOUND_MAX])
            request = s.ListJobs(route.topic, partition, group, state, among[0], len(among), among=among)
            reply = await ask_for(self._shell, request, s.ListJobsReply, group=int(route.groups[partition]))
            infos += reply.jobs
            offsets = offsets[len(among) if reply.resume < 0 else bisect_left(offsets, reply.resume) :]
        return infos

    async def _replaced(self, route: TopicRoute, group: str, delayed: Sequence[Job]) -> builtins.list[str]:
        """Return the IDs of the cancelled timers, all of one partition, that a debounced job has used again."""
        ids = [job.id for job in delayed if job.state == "cancelled"]
        if not ids:
            return []
        partition = delayed[0].message.partition
        request = s.CheckTimers(route.topic, partition, group, tuple([timer_parts(id_)[2] for id_ in ids]))
        reply = await ask_for(self._shell, request, s.CheckTimersReply, group=int(route.groups[partition]))
        return [id_ for id_, state in zip(ids, reply.states, strict=True) if state in ("pending", "released")]

    async def _finished(self, route: TopicRoute, group: str, traced: Sequence[Traced], load: Load) -> dict[str, Job]:
        jobs = {}
        for one in await finished_among(self._shell, route, group, traced, load):
            id_ = _stored_id(route, one.message.partition, one.message.offset)
            jobs[id_] = Job(id_, one.state, one.message, error=one.error, ended_ms=one.ended_ms)
        return jobs

    async def _list(self, route: TopicRoute, request: s.ListJobs) -> s.ListJobsReply:
        """List the jobs of one partition, and wait if its new leader awaits the workers of the previous one.

        The timeout of such a worker starts at a partition's first use. So the later partitions are used now too, or
        the listing would wait for each in turn.
        """

        def retried_error(answer: WireMessage) -> CorgiError | None:
            error = error_in(answer)
            return error if error is not None and error.retryable and error.code != "unsettled" else None

        async def use(partition: int) -> None:
            probe = replace(request, partition=partition, state="ready", limit=1, exact="", among=(Offset(0),))
            with suppress(CorgiError):
                await ask(self._shell, probe, group=int(route.groups[partition]), judge=retried_error)

        home = int(route.groups[request.partition])
        reply, _ = await ask(self._shell, request, group=home, judge=retried_error)
        error = error_in(reply)
        if error is None and isinstance(reply, s.ListJobsReply):
            return reply
        if error is not None and error.code != "unsettled":
            raise error
        await asyncio.gather(*map(use, range(request.partition + 1, route.partitions)))
        return await ask_for(self._shell, request, s.ListJobsReply, group=home, timeout_s=STEER_S)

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
        route, partition, place, timer_offset = await self._locate(id)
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
        route, group = await self._route(topic), group_name(group)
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
        route, partition, place, timer_offset = await self._locate(id)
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
        route, group, count = await self._route(topic), group_name(group), 0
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
        await check_group(self._shell, await self._route(topic), group_name(group))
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
        pages = [await self._page(topic, group, state, None, FOUND_MAX) for state in get_args(JobState)]
        jobs = [job for page in pages for job in page.items if job.task_name == name]
        if jobs and (len({job.task_id for job in jobs}) > 1 or any(page.next for page in pages)):
            hint = f"use the task's ID; see: corgi job list {topic} --group {group} --state {jobs[0].state}"
            raise CorgiError("invalid-argument", f"{topic} may have several tasks named {name!r}", hint=hint)
        return jobs

    async def _of_task(self, topic: str, group: str, task_id: str) -> builtins.list[Job]:
        route = await self._route(topic)
        request = s.ListJobs(route.topic, 0, group_name(group), "ready", limit=1)  # it checks the right to the group
        await self._list(route, request)
        return await self._with_failures(route, group, await jobs_of_task(self, topic, group, task_id))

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

    async def _with_messages(
        self, route: TopicRoute, state: JobState, found: Sequence[tuple[int, s.JobInfo]], load: Load | None = None
    ) -> builtins.list[Job]:
        """Fetch the jobs' messages. A job whose message was deleted is listed only while it runs."""
        messages = await fetch_each(
            self._shell,
            lambda number: FetchTarget(route.name, route.topic, number, int(route.groups[number])),
            [(partition, info.offset) for partition, info in found],
            bytes_max=FETCH_BYTES,
            wait_ms=0,
            committed=False,
            load=load,
        )
        holders = await self._transaction_names({info.held_by for _, info in found if info.held_by >= 0})
        jobs = []
        for partition, info in found:
            message = messages[partition, info.offset]
            if message is not None or state == "running":
                job = Job(
                    f"{route.name}/{partition}@{info.offset}", job_state_of(state, info),
                    message or Message(route.name, partition, info.offset), info.attempts, info.due_ms, info.worker,
                    None if info.running_ms < 0 else info.running_ms, info.settled,
                    held_by=holders.get(info.held_by, ""),
                )  # fmt: skip
                jobs.append(job)
        return jobs

    async def _transaction_names(self, producers: set[int]) -> dict[int, str]:
        names = {producer: f"producer {producer}" for producer in producers}
        if producers:
            with suppress(CorgiError):  # the listing does not depend on the other Paxos groups
                reply = await ask_for(self._shell, ListTransactions(), ListTransactionsReply, timeout_s=NAMES_S)
                names |= {one.producer_id: one.name for one in reply.transactions if one.producer_id in producers}
        return names

    async def _with_failures(
        self, route: TopicRoute, group: str, jobs: Sequence[Job], load: Load | None = None
    ) -> builtins.list[Job]:
        failed = [(job.message.partition, job.message.offset) for job in jobs if job.attempts]
        failures = await last_failures(self._shell, route, group, failed, load)
        retried = {job.id: position for job in jobs if (position := _retried_position(job)) is not None}
        with suppress(CorgiError):  # any publisher can set that header
            failures |= await last_failures(self._shell, route, group, [*set(retried.values())], load)
        described = []
        for job in jobs:
            event = failures.get(retried.get(job.id, (job.message.partition, job.message.offset)))
            described.append(job if event is None else replace(job, error=event.text, traceback=event.traceback))
        return described

    async def _delayed(self, route: TopicRoute, group: str, after: str | None, limit: int, load: Load) -> Page[Job]:
        page = await Timers(self._shell).page(route.name, after=after, limit=limit)

        async def job_of(timer: Timer) -> Job:
            traces = await Traces(self._shell).find(route.name, timer=timer.id, limit=1)
            message: Message[bytes] = traces[0].message if traces else Message(route.name, timer.partition)
            load.add(size_of(message))
            return Job(timer.id, "delayed", message, due_ms=timer.due)

        jobs = await bounded(map(job_of, page.items))
        return Page(await self._with_failures(route, group, jobs, load), page.next, page.total)

    async def _locate(self, id_: object) -> tuple[TopicRoute, int, Offset | bytes, int]:
        """Return a job's topic, its partition, its offset or the id of its timer, and ``JobQuery.timer_offset``."""
        if is_submitted(id_):
            address = await known_address(self._shell, parse_id(id_))
            query = await current_query(self._shell, address)  # a delayed job keeps its ID when its timer fires
            if query is None:
                handle = SubmittedJob(JobWatch(self._shell), address, bytes)
                await check_found(handle, await handle.status())
                raise CorgiError("job-over", f"the job {id_} has ended")
            topic, partition, _ = address
            place = query.timer if query.offset < 0 else Offset(query.offset)
            timer_offset = query.timer_offset
        else:
            topic, partition, place = parse_job_id(id_)
            timer_offset = -1
        route = await self._route(topic)
        if partition >= route.partitions:
            raise CorgiError("unknown-partition", f"{topic} has partitions 0 to {route.partitions - 1}")
        return route, partition, place, timer_offset

    async def _route(self, topic: str) -> TopicRoute:
        route = await route_of(self._shell, topic_name(topic))
        check_queues(route.info.config, topic)
        return route

    def _by(self) -> str:
        return self._shell.process_name[:NAME_CHARS_MAX]


def delayed_job(id_: str, message: Message[bytes], events: Sequence[TraceEvent | EventInfo]) -> Job | None:
    """Return the job in a timer with these events, or None if that has fired."""
    if events[-1].kind == "cancelled":
        return Job(id_, "cancelled", message, due_ms=events[0].again, ended_ms=events[-1].timestamp)
    return Job(id_, "delayed", message, due_ms=events[0].again) if events[-1].kind == "scheduled" else None


def dead_job(dead: DeadJob) -> Job:
    """Return the job that only its dead letter describes."""
    message, letter = dead
    id_ = f"{message.topic}/{message.partition}@{message.offset}"
    return Job(id_, "dead", message, error=letter.error, traceback=letter.traceback, ended_ms=letter.timestamp)


def job_state_of(listed: JobState, info: s.JobInfo) -> JobState:
    """Return the state of a job that a node has listed as `listed`."""
    if listed == "running" or not info.postponed:
        return listed
    return "waiting" if info.due_ms else "ready"


def parse_job_id(id_: object) -> tuple[str, int, Offset | bytes]:
    """Return a job's topic, its partition, and its offset or the id of its timer. Raises "invalid-argument"."""
    if stored := _STORED_JOB.fullmatch(str(id_)):
        return stored[1], int(stored[2]), Offset(int(stored[3]))
    try:
        return timer_parts(str(id_))
    except CorgiError:
        text = f"{id_!r:.300} is not a job ID, such as mail/0@17"
        raise CorgiError("invalid-argument", text, hint="see: corgi job list") from None


async def job_by_id(jobs: Jobs, id_: str, group: str, states: Sequence[JobState] = _STATES) -> Job | None:
    """Return a job unless it has ended. Raises "timer-over" for a delayed job that was just published.

    A stored job is looked for in `states`. Here "retrying" includes the postponed jobs.
    """
    route, partition, place, _ = await jobs._locate(id_)
    if isinstance(place, bytes):
        for trace in await Traces(jobs._shell).find(route.name, timer=id_, limit=1):
            event = trace.events[-1]
            if event.kind == "released":
                raise CorgiError("timer-over", f"the job {id_} has been published")
            if event.kind == "scheduled":
                return Job(id_, "delayed", trace.message, due_ms=event.again)
        return None
    return next(iter((await jobs._unfinished(route, group, [(partition, place)], states)).values()), None)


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


def _stored_id(route: TopicRoute, partition: int, offset: int) -> str:
    return f"{route.name}/{partition}@{offset}"


def _without_fired(jobs: Sequence[Job]) -> list[Job]:
    """Leave out the timers of submitted jobs that were then also found as messages."""
    stored = {token_of(job.message.headers) for job in jobs if job.message.offset >= 0} - {None}
    return [job for job in jobs if job.message.offset >= 0 or token_of(job.message.headers) not in stored]


def _retried_position(job: Job) -> tuple[int, int] | None:
    """Return the partition and offset of the job that a framework retries with this one, until this one fails too."""
    retried = _STORED_JOB.fullmatch(task_header(job.message, RETRY_OF))
    if retried is None or retried[1] != job.message.topic or job.attempts:
        return None
    return int(retried[2]), int(retried[3])


def _check_state(state: object, allowed: Sequence[str]) -> None:
    if state not in allowed:
        raise CorgiError("invalid-argument", f"state must be one of {', '.join(allowed)}, not {state!r:.100}")
