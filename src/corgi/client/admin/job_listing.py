"""Finding and describing the jobs of a topic with queues, for ``mq.jobs``. Nothing here changes a job."""

import asyncio
from bisect import bisect_left
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import get_args

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.job_results import token_of
from corgi.client.admin.finished_jobs import FinishedState, finished_among
from corgi.client.admin.job_candidates import FIRST_PAGE, Candidates, Traced
from corgi.client.admin.job_failures import last_failures
from corgi.client.admin.job_letters import lone_letters
from corgi.client.admin.job_records import (
    SEARCHED_STATES,
    AnyState,
    Job,
    JobState,
    dead_job,
    delayed_job,
    job_state_of,
    parse_job_id,
    retried_position,
    stored_id,
)
from corgi.client.admin.job_search import TASK_ID
from corgi.client.arguments import group_name, topic_name
from corgi.client.consume.options import check_queues
from corgi.client.core.routing import TopicRoute
from corgi.client.job_ids import is_submitted, parse_id
from corgi.client.messages import Message, size_of
from corgi.client.pages import Load, Page, PageBudget, cursor_of, numbers_in
from corgi.client.publish.timers import Timer, Timers, timer_id, timer_parts
from corgi.client.results.job import SubmittedJob, current_query, known_address
from corgi.client.results.snapshots import check_found
from corgi.client.results.watch import JobWatch
from corgi.client.trace.finder import Hit, bounded, requests_for
from corgi.client.trace.traces import Traces, traced_message
from corgi.client.transport.fetching import FetchTarget, fetch_each
from corgi.client.transport.requests import ask, ask_for, error_in, route_of
from corgi.client.transport.shell import Shell
from corgi.wire import steering_messages as s
from corgi.wire.messages import WireMessage
from corgi.wire.queue_bounds import FOUND_MAX
from corgi.wire.transaction_messages import ListTransactions, ListTransactionsReply

CONTINUATIONS_MAX = 10  # of one page, within partitions; each examines a bounded number of jobs
FETCH_BYTES = 65_536
NAMES_S = 2.0  # to look up the names of the transactions that hold jobs back
STEER_S = 30.0  # a new leader first waits for the workers, and so does each handshake

_AMONG_LETTERS = "2-"  # begins a cursor, after the phases of ``Candidates``


class JobListing:
    """Combines what the leaders, the traces, the timers and the dead letters say of jobs."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell

    async def page(self, topic: str, group: str, state: JobState, after: str | None, limit: int) -> Page[Job]:
        """Return a page of the jobs in one unfinished state."""
        route, group = await self.route(topic), group_name(group)
        if state == "delayed":
            return (await PageBudget().fit(limit, partial(self._delayed, route, group, after)))[1]
        partition, first = (0, 0) if after is None else numbers_in(after, 2)
        found: list[tuple[int, s.JobInfo]] = []
        continuations = 0
        while partition < route.partitions and len(found) < limit and continuations < CONTINUATIONS_MAX:
            listed = "retrying" if state == "waiting" else state
            request = s.ListJobs(route.topic, partition, group, listed, Offset(first), limit - len(found), state)
            reply = await self.in_partition(route, request)
            found += [(partition, info) for info in reply.jobs]
            partition, first = (partition + 1, 0) if reply.resume < 0 else (partition, reply.resume)
            continuations += reply.resume >= 0

        async def read(count: int, load: Load) -> list[Job]:
            jobs = await self._with_messages(route, state, found[:count], load)
            return await self.with_failures(route, group, jobs, load)

        count, jobs = await PageBudget().fit(len(found), read)
        if count < len(found):
            partition, first = found[count][0], found[count][1].offset
        return Page(jobs, cursor_of(partition, first) if partition < route.partitions else None)

    async def matching(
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
        route, group = await self.route(topic), group_name(group)
        header = None if task_id is None else (TASK_ID, task_id.encode(errors="backslashreplace"))
        requests = requests_for(self._shell, route, key, header, None, None)
        requests = requests if key is None else [requests[route.keyed[key]]]
        check_of_rights = s.ListJobs(route.topic, requests[0].partition, group, "ready", limit=1, among=(Offset(0),))
        await self.in_partition(route, check_of_rights)
        timers = requests if state in (None, "delayed", "cancelled") else []
        if key is None and state is not None:
            requests = [replace(one, finished_by=group, ending=state) for one in requests]

        async def describe(traced: list[Traced], load: Load) -> list[Job]:
            jobs = await self.described(route, group, state, traced, load)
            return [job for job in jobs if task_id in (None, job.task_id)]  # the nodes also match a part

        jobs: list[Job] = []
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

    async def described(
        self, route: TopicRoute, group: str, state: AnyState | None, traced: Sequence[Traced], load: Load
    ) -> list[Job]:
        """Return the jobs that these timers or messages are now, if they have the state.

        A job can finish between its trace and its lookup, so those that are in neither are traced again.
        """
        jobs: dict[str, Job | None] = {}
        for partition, info in traced:
            id_ = (
                timer_id(route.name, partition, info.timer) if info.timer else stored_id(route, partition, info.offset)
            )
            message = traced_message(route.name, partition, info)
            jobs.setdefault(id_, delayed_job(id_, message, info.events) if info.timer else None)  # the newest is first
        jobs |= dict.fromkeys(await self._replaced(route, group, [job for job in jobs.values() if job is not None]))
        stored = {stored_id(route, number, info.offset): (number, info) for number, info in traced if not info.timer}
        jobs |= await self._finished(route, group, [*stored.values()], load)
        if state not in get_args(FinishedState):
            ids = [id_ for id_ in stored if jobs[id_] is None]
            positions = [(stored[id_][0], Offset(stored[id_][1].offset)) for id_ in ids]
            jobs |= await self.unfinished(route, group, positions)
            missing = [Hit(0, stored[id_][0], stored[id_][1].offset) for id_ in ids if jobs[id_] is None]
            jobs |= await self._finished(route, group, await Traces(self._shell).infos_of(route, missing), load)
        wanted = [job for job in jobs.values() if job is not None and state in (None, job.state)]
        return await self.with_failures(route, group, wanted)

    async def unfinished(
        self,
        route: TopicRoute,
        group: str,
        positions: Sequence[tuple[int, Offset]],
        states: Sequence[JobState] = SEARCHED_STATES,
    ) -> dict[str, Job]:
        """Return the jobs at these partitions and offsets that are in one of ``states``, by their IDs."""

        async def of_partition(partition: int) -> list[Job]:
            left, jobs = {offset for number, offset in positions if number == partition}, []
            for state in states:
                infos = await self._among(route, partition, group, state, sorted(left))
                left -= {info.offset for info in infos}
                jobs += await self._with_messages(route, state, [(partition, info) for info in infos])
            return jobs

        found = await bounded(map(of_partition, dict(positions)))
        return {job.id: job for jobs in found for job in jobs}

    async def with_failures(
        self, route: TopicRoute, group: str, jobs: Sequence[Job], load: Load | None = None
    ) -> list[Job]:
        """Add the error and the traceback of each job's last failed attempt."""
        failed = [(job.message.partition, job.message.offset) for job in jobs if job.attempts]
        failures = await last_failures(self._shell, route, group, failed, load)
        retried = {job.id: position for job in jobs if (position := retried_position(job)) is not None}
        with suppress(CorgiError):  # any publisher can set that header
            failures |= await last_failures(self._shell, route, group, [*set(retried.values())], load)
        described = []
        for job in jobs:
            event = failures.get(retried.get(job.id, (job.message.partition, job.message.offset)))
            described.append(job if event is None else replace(job, error=event.text, traceback=event.traceback))
        return described

    async def locate(self, id_: object) -> tuple[TopicRoute, int, Offset | bytes, int]:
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
        route = await self.route(topic)
        if partition >= route.partitions:
            raise CorgiError("unknown-partition", f"{topic} has partitions 0 to {route.partitions - 1}")
        return route, partition, place, timer_offset

    async def route(self, topic: str) -> TopicRoute:
        """Return the route of a topic. Raises "invalid-argument" unless it has queues."""
        route = await route_of(self._shell, topic_name(topic))
        check_queues(route.info.config, topic)
        return route

    async def in_partition(self, route: TopicRoute, request: s.ListJobs) -> s.ListJobsReply:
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

    async def _among(
        self, route: TopicRoute, partition: int, group: str, state: JobState, offsets: Sequence[Offset]
    ) -> list[s.JobInfo]:
        """Describe those of these ascending jobs that have the state."""
        infos: list[s.JobInfo] = []
        while offsets:
            among = tuple(offsets[:FOUND_MAX])
            request = s.ListJobs(route.topic, partition, group, state, among[0], len(among), among=among)
            reply = await ask_for(self._shell, request, s.ListJobsReply, group=int(route.groups[partition]))
            infos += reply.jobs
            offsets = offsets[len(among) if reply.resume < 0 else bisect_left(offsets, reply.resume) :]
        return infos

    async def _replaced(self, route: TopicRoute, group: str, delayed: Sequence[Job]) -> list[str]:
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
            id_ = stored_id(route, one.message.partition, one.message.offset)
            jobs[id_] = Job(id_, one.state, one.message, error=one.error, ended_ms=one.ended_ms)
        return jobs

    async def _with_messages(
        self, route: TopicRoute, state: JobState, found: Sequence[tuple[int, s.JobInfo]], load: Load | None = None
    ) -> list[Job]:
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

    async def _delayed(self, route: TopicRoute, group: str, after: str | None, limit: int, load: Load) -> Page[Job]:
        page = await Timers(self._shell).page(route.name, after=after, limit=limit)

        async def job_of(timer: Timer) -> Job:
            traces = await Traces(self._shell).find(route.name, timer=timer.id, limit=1)
            message: Message[bytes] = traces[0].message if traces else Message(route.name, timer.partition)
            load.add(size_of(message))
            return Job(timer.id, "delayed", message, due_ms=timer.due)

        jobs = await bounded(map(job_of, page.items))
        return Page(await self.with_failures(route, group, jobs, load), page.next, page.total)


def _without_fired(jobs: Sequence[Job]) -> list[Job]:
    """Leave out the timers of submitted jobs that were then also found as messages."""
    stored = {token_of(job.message.headers) for job in jobs if job.message.offset >= 0} - {None}
    return [job for job in jobs if job.message.offset >= 0 or token_of(job.message.headers) not in stored]
