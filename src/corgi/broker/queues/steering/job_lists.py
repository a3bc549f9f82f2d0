"""Listing a consumer group's jobs by state, in the order of their offsets.

A job is running once its worker has reported the start, or while it has a timed lease. That includes a job which its
worker runs after the acknowledgement. Otherwise the retry table has its state, or it is ready. A prefetched job is
therefore ready or retrying, and names its worker.

Invariant: a request examines at most EXAMINED_MAX jobs, whatever the backlog.
"""

from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import groupby

from corgi.base.errors import OK, CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import views_jobs
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.queues.sessions import index_of
from corgi.broker.queues.steering.worker_lists import list_workers
from corgi.broker.queues.workers import Worker, continuing_jobs
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.core.state.delays.timer_keys import current_key
from corgi.core.state.delays.timers import Timers
from corgi.core.state.queues.settled import Settled, Try
from corgi.core.state.queues.settlement_records import NO_WAIT
from corgi.wire.steering_messages import (
    CheckTimers,
    CheckTimersReply,
    JobInfo,
    ListJobs,
    ListJobsReply,
    ListWorkers,
    ListWorkersReply,
)

EXAMINED_MAX = 5_000
_UNTRIED = Try(NO_WAIT, 0)


class JobLists(Service):
    """See the module."""

    def __init__(self, host: ServiceHost, led: LedPartitions) -> None:
        self._host = host
        self._led = led

    @handles(ListJobs, permission=views_jobs)
    async def list_jobs(self, client: ClientSession, message: ListJobs) -> ListJobsReply:
        async with self._led.leading(message.topic, message.partition) as part:
            index_of(part)
            await self._led.barrier(part)
            consumers = self._led.view_of(part, message.group)
            consumers.require_reports()
            if consumers.dispatch.handover.awaits_index:  # a running job would be missing, or have another state
                raise CorgiError("unsettled", "the new leader is still restoring the leases")
            return ListJobsReply(OK, "", *self._page(consumers, message))

    @handles(ListWorkers, permission=views_jobs)
    async def list_workers(self, client: ClientSession, message: ListWorkers) -> ListWorkersReply:
        async with self._led.leading(message.topic, message.partition) as part:
            await self._led.barrier(part)
            consumers = part.works.get(message.group)
            workers = () if consumers is None else list_workers(consumers, message.after, message.limit)
            return ListWorkersReply(OK, "", workers)

    @handles(CheckTimers, permission=views_jobs)
    async def check_timers(self, client: ClientSession, message: CheckTimers) -> CheckTimersReply:
        async with self._led.leading(message.topic, message.partition) as part:
            await self._led.barrier(part)
            timers = self._host.groups[part.group].machine.timers
            keys = [current_key(timers.by_id, id_, message.partition) for id_ in message.ids]
            return CheckTimersReply(OK, "", tuple([_timer_state(timers, message.topic, key) for key in keys]))

    def _page(self, consumers: GroupConsumers, message: ListJobs) -> tuple[tuple[JobInfo, ...], Offset]:
        """Return the jobs, and the offset at which the next page starts."""
        jobs: list[JobInfo] = []
        continuing = continuing_jobs(consumers)
        visible = self._led.visible_set(consumers.part, consumers.name)
        state, now_ms = message.exact or message.state, consumers.elapsed_ms() if message.exact else None
        candidates: Iterable[int] = _candidates(consumers, visible, state, message.first)
        if message.among:
            log = consumers.part.log
            stored = [offset for offset in message.among if log.start <= offset < log.end and not visible.has(offset)]
            candidates = message.among if state == "running" else stored
        elif continuing and state == "running":
            acknowledged = sorted([offset for offset in continuing if offset >= message.first])
            candidates = (offset for offset, _ in groupby(merge(candidates, acknowledged)))
        for examined, offset in enumerate(map(Offset, candidates)):
            if examined >= EXAMINED_MAX or len(jobs) >= message.limit:
                return tuple(jobs), offset
            if offset in continuing:
                if state == "running":
                    jobs.append(_describe_continuing(continuing[offset], offset))
            elif _state_of(consumers, offset, now_ms) == state:
                jobs.append(self._describe(consumers, offset))
        return tuple(jobs), Offset(-1)

    def _describe(self, consumers: GroupConsumers, offset: Offset) -> JobInfo:
        settled = consumers.dispatch.settled
        taker = consumers.dispatch.in_flight.taker_of(offset)
        tried = settled.tries.get(offset) or _UNTRIED
        lease = consumers.timed.leases.get(offset)
        if lease is not None:
            attempts = max(lease.attempt - 1, 0)
            wait_ms = lease.until_ms - consumers.steady_ms()
            started_ms = lease.started_ms
        else:
            attempts = tried.attempts
            wait_ms = 0 if taker else tried.not_before_ms - consumers.elapsed_ms()
            started_ms = taker.started.get(offset) if isinstance(taker, Worker) else None
        due_ms = self._host.wall_ms() + wait_ms if wait_ms > 0 else 0
        running_ms = -1 if started_ms is None else consumers.steady_ms() - started_ms
        postponed = tried is not _UNTRIED and tried.postponed
        worker = consumers.holder_of(offset)
        transactions = consumers.part.log.transactions
        held_by = -1 if transactions is None else transactions.holder_of(offset)
        return JobInfo(offset, attempts, due_ms, worker, running_ms, settled.has(offset), postponed, held_by)


def _timer_state(timers: Timers, topic: TopicId, id_: bytes) -> str:
    timer = timers.by_id.get(id_)
    if timer is not None and timer.topic == topic:
        return "pending"
    cancelled = timers.history.cancelled(id_)
    if cancelled is None:
        return "unknown"
    return "cancelled" if cancelled else "released"


def _describe_continuing(worker: Worker, offset: Offset) -> JobInfo:
    running_ms = worker.at.steady_ms() - worker.continuing[offset]
    return JobInfo(offset, worker=worker.name, running_ms=running_ms, settled=offset in worker.cancelled)


def _candidates(consumers: GroupConsumers, visible: Settled, state: str, first: int) -> Iterator[int]:
    """Yield ascending offsets that include all jobs in this state."""
    dispatch = consumers.dispatch
    log = consumers.part.log
    first = max(first, log.start)
    if state == "running" and dispatch.in_flight.count <= EXAMINED_MAX:
        yield from sorted([offset for offset in dispatch.in_flight.leased if offset >= first])
        return
    spans = visible.tries.runs_in if state in ("retrying", "waiting") else visible.open_ranges
    for low, high, *_ in spans(first, log.end):
        yield from range(low, high)


def _state_of(consumers: GroupConsumers, offset: Offset, now_ms: int | None) -> str:
    """Return a job's state. Without the elapsed time, a postponed job counts as retrying."""
    settled = consumers.dispatch.settled
    taker = consumers.dispatch.in_flight.taker_of(offset)
    if taker is consumers.timed or (isinstance(taker, Worker) and offset in taker.started):
        return "running"
    if settled.has(offset):
        return "settled"
    if (tried := settled.tries.get(offset)) is None:
        return "ready"
    return "retrying" if now_ms is None else tried.state_at(now_ms)
