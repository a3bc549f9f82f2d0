"""Waiting for submitted jobs. All callers of one client share the long polls to each partition's leader.

A new caller's request is sent at once. Polls end at common times, and are then merged, so that idle callers cost one
request for each ``JOBS_MAX`` of them in every period.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from msgspec.structs import replace

from corgi.base.errors import OK, CorgiError
from corgi.base.jobs.job_results import UNFINISHED
from corgi.base.support.backoff import Backoff
from corgi.client.job_ids import ANY_PARTITION, ByName, JobAddress, check_not_withheld
from corgi.client.results.names import find_name
from corgi.client.tasks import start_task
from corgi.client.transport.requests import ask_for, info_of, route_of
from corgi.client.transport.shell import Shell
from corgi.wire.messages import TopicInfo
from corgi.wire.outcome_messages import JOBS_MAX, NO_PROGRESS, AwaitJobs, AwaitJobsReply, JobQuery, JobReport

POLL_S = 10.0  # it bounds how long an isolated leader can hide an ending
GATHER_S = 0.05  # before polls that have ended are renewed, and before new callers are added to many polls
EAGER_POLLS_MAX = 128
RETRY_S = (0.05, 2.0)
OUTAGE_RETRY_S = (0.1, 0.5)  # for a worker, whose job waits meanwhile
COMPANION_WAIT_S = 3.0  # a topic has no results topic while it is being created or deleted


class Report(NamedTuple):
    """A job's state, whether its partition had a worker, and whether any job of its topic has steps."""

    job: JobReport
    has_workers: bool
    has_steps: bool = False


@dataclass(slots=True, eq=False)
class _Caller:
    query: JobQuery
    answer: asyncio.Future[Report]
    locates: bool = False  # it waits only until the job is known


class _Lane(NamedTuple):
    """The callers that can share a request."""

    topic: str
    partition: int
    waits: bool
    follows_progress: bool


async def outlast_outage[T](shell: Shell, call: Callable[[], Awaitable[T]], *, unless: tuple[str, ...] = ()) -> T:
    """Repeat an idempotent call during an outage. Other errors are raised, and so are the codes in ``unless``."""
    backoff = Backoff(*OUTAGE_RETRY_S, shell.chance)
    while True:
        try:
            return await call()
        except CorgiError as error:
            if not is_outage(error) or error.code in unless:
                raise
        await asyncio.sleep(backoff.next())


async def ask_about(
    shell: Shell, topic: str, partition: int, queries: Sequence[JobQuery], wait_s: float, *, values: bool = True
) -> AwaitJobsReply:
    """Send one request. Jobs whose topic or partition does not exist are reported as deleted.

    Raises CorgiError "unknown-topic" if only the results topic is missing.
    """
    backoff = Backoff(*RETRY_S, shell.chance)
    waited_s = 0.0
    info = await _topic_info(shell, topic, cached=True)
    while info is not None and partition < len(info.groups) and info.settings.results_group:
        request = AwaitJobs(info.topic, partition, tuple(queries), int(wait_s * 1000), values)
        timeout_s = wait_s + shell.options.request_timeout_s
        try:
            return await ask_for(shell, request, AwaitJobsReply, group=info.groups[partition], timeout_s=timeout_s)
        except CorgiError as error:
            if error.code != "unknown-topic":
                raise
            info = await _topic_info(shell, topic, cached=False)  # the route may be that of an earlier topic
            if info is not None and info.topic == request.topic:
                if waited_s >= COMPANION_WAIT_S:
                    hint = "create the topic again with results and exist_ok; a mirror must select all three topics"
                    raise CorgiError(error.code, error.message, hint=hint) from None
                pause_s = backoff.next()
                waited_s += pause_s
                await asyncio.sleep(pause_s)
            elif waited_s:  # the deletion has finished
                break
    exact = "not_found" if info is not None and partition >= len(info.groups) else ""
    return AwaitJobsReply(OK, "", tuple([JobReport(index, "deleted", exact=exact) for index in range(len(queries))]))


async def _topic_info(shell: Shell, topic: str, *, cached: bool) -> TopicInfo | None:
    try:
        return (await route_of(shell, topic)).info if cached else await info_of(shell, topic)
    except CorgiError as error:
        if error.code != "unknown-topic":
            raise
        return None


class JobWatch:
    """The callers of one client."""

    def __init__(self, shell: Shell) -> None:
        self.shell = shell
        self._queued: dict[_Lane, list[_Caller]] = {}
        self._polls: set[asyncio.Task[None]] = set()
        self._errands: set[asyncio.Task[None]] = set()
        self._soon: asyncio.Handle | None = None
        self._later: asyncio.Handle | None = None

    async def report(self, address: JobAddress, *, wait: bool) -> Report:
        """Return a job's state. With ``wait``, do so once it has ended or has new progress, and outlast outages."""
        self.shell.check_loop()
        check_not_withheld(address)
        caller = _Caller(address.query, self.shell.loop.create_future())
        lane = _Lane(address.topic, address.partition, wait, address.query.progress_after != NO_PROGRESS)
        self._queue(lane, [caller], at_once=True)
        if not wait:
            return await caller.answer
        isolation = self.shell.core.queue_workers.isolation  # the caller may be a suspect that excludes this job
        isolation.begin_wait(address.query.token)
        try:
            return await caller.answer
        finally:
            isolation.end_wait(address.query.token)

    async def locate(self, address: JobAddress) -> JobAddress | None:
        """Return an address with a partition, or None if the cluster does not know this name or outbox job."""
        return await self._search(address, wait=False) if address.partition == ANY_PARTITION else address

    async def await_location(self, address: JobAddress) -> JobAddress:
        """Like ``locate``, but wait for the job and its topic, and outlast outages."""
        backoff = Backoff(*RETRY_S, self.shell.chance)
        while address.partition == ANY_PARTITION:
            try:
                if found := await self._search(address, wait=True):
                    return found
            except CorgiError as error:
                if not is_outage(error):
                    raise
            await asyncio.sleep(backoff.next())
        return address

    async def _search(self, address: JobAddress, *, wait: bool) -> JobAddress | None:
        """Ask every partition. One that fails matters only if no other has the job."""
        self.shell.check_loop()
        info = await _topic_info(self.shell, address.topic, cached=True)
        if info is None:
            return None
        if isinstance(address.query, ByName):
            return await find_name(self.shell, address.topic, address.query.name)
        answers: list[asyncio.Future[Report]] = [self.shell.loop.create_future() for _ in info.groups]
        for partition, answer in enumerate(answers):
            lane = _Lane(address.topic, partition, wait, follows_progress=False)
            self._queue(lane, [_Caller(address.query, answer, locates=True)], at_once=True)
        try:
            while pending := [answer for answer in answers if not answer.done()]:
                await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                for partition, answer in enumerate(answers):
                    job = answer.result().job if answer.done() and not answer.exception() else None
                    if job is not None and job.state not in ("unknown", "deleted"):
                        return JobAddress(
                            address.topic, partition, job.query or replace(address.query, offset=job.offset)
                        )
                if wait:  # an error, or the topic was deleted
                    break
            for answer in answers:
                if answer.done():
                    answer.result()
            return None
        finally:
            for answer in answers:
                if not answer.cancel():
                    answer.exception()  # so that it is not logged as unobserved

    def finish_later(self, errand: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background. A graceful close waits for it."""
        task = start_task(errand, loop=self.shell.loop)
        self._errands.add(task)
        task.add_done_callback(self._errand_ended)
        self.shell.on_close[self._finish] = None

    def _errand_ended(self, task: asyncio.Task[None]) -> None:
        self._errands.discard(task)
        if not self._errands:
            self.shell.on_close.pop(self._finish, None)

    async def _finish(self) -> None:
        if self._errands:
            await asyncio.wait(self._errands)

    def _queue(self, lane: _Lane, callers: list[_Caller], *, at_once: bool) -> None:
        if not callers:
            return
        self._queued.setdefault(lane, []).extend(callers)
        if at_once and len(self._polls) < EAGER_POLLS_MAX:
            self._soon = self._soon or self.shell.loop.call_soon(self._send)
        else:
            self._later = self._later or self.shell.loop.call_later(GATHER_S, self._send)

    def _send(self) -> None:
        for handle in filter(None, (self._soon, self._later)):
            handle.cancel()
        self._soon = self._later = None
        queued, self._queued = self._queued, {}
        for lane, callers in queued.items():
            waiting = [caller for caller in callers if not caller.answer.done()]
            for first in range(0, len(waiting), JOBS_MAX):
                task = start_task(self._poll(lane, waiting[first : first + JOBS_MAX]), loop=self.shell.loop)
                self._polls.add(task)
                task.add_done_callback(self._polls.discard)

    async def _poll(self, lane: _Lane, callers: list[_Caller]) -> None:
        backoff = Backoff(*RETRY_S, self.shell.chance)
        while callers := [caller for caller in callers if not caller.answer.done()]:
            wait_s = POLL_S - self.shell.loop.time() % POLL_S + GATHER_S if lane.waits else 0.0
            try:
                reply = await ask_about(self.shell, lane.topic, lane.partition, [one.query for one in callers], wait_s)
            except CorgiError as error:
                if not (lane.waits and is_outage(error)):
                    _fail(callers, error)
                    return
                await asyncio.sleep(backoff.next())
            else:
                self._deliver(lane, callers, reply)
                return

    def _deliver(self, lane: _Lane, callers: list[_Caller], reply: AwaitJobsReply) -> None:
        has_news = False
        for report in reply.reports:
            caller = callers[report.index]
            caller.query = report.query or caller.query
            is_located = caller.locates and report.state != "unknown"
            if is_located or not lane.waits or report.state not in UNFINISHED or report.progress is not None:
                has_news = True
                if not caller.answer.done():
                    caller.answer.set_result(Report(report, reply.has_workers, reply.has_steps))
        self._queue(lane, [caller for caller in callers if not caller.answer.done()], at_once=has_news)


def is_outage(error: CorgiError) -> bool:
    """Return whether a caller should keep waiting after this error."""
    return error.retryable or error.code == "outcome-unknown"


def _fail(callers: Sequence[_Caller], error: CorgiError) -> None:
    for caller in callers:
        if not caller.answer.done():
            caller.answer.set_exception(error.copy())
