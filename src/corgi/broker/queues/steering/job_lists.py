"""Listing a consumer group's jobs by state, in the order of their offsets.

A job is running once its worker has reported the start, or while it has a timed lease. Otherwise it is retrying if the
retry table has it, and else ready. A prefetched job is therefore ready or retrying, and names its worker.

Invariant: a request examines at most EXAMINED_MAX jobs, whatever the backlog.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from corgi.base.errors import OK
from corgi.base.ids import Offset
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import (
    consumes,
)
from corgi.broker.queues.led_partitions import LedPartitions, replier
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.sessions import index_of
from corgi.broker.queues.workers import Worker
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.state.settled import NO_WAIT, Try
from corgi.wire.steering_messages import JobInfo, ListJobs, ListJobsReply

EXAMINED_MAX = 5_000
_UNTRIED = Try(NO_WAIT, 0)


class JobLists(Service):
    """See the module."""

    def __init__(self, host: ServiceHost, led: LedPartitions) -> None:
        self._host = host
        self._led = led

    @handles(ListJobs, permission=consumes)
    def list_jobs(self, client: ClientSession, correlation: int, message: ListJobs) -> None:
        reply = replier(client, correlation, ListJobsReply)

        def go(part: Partition) -> None:
            index_of(part)
            self._led.after_barrier(part, partial(answer, part), reply)

        def answer(part: Partition) -> None:
            work = self._led.view_of(part, message.group)
            work.require_reports()
            reply(OK, "", *self._page(work, message))

        self._led.with_partition(message.topic, message.partition, go, reply)

    def _page(self, work: GroupConsumers, message: ListJobs) -> tuple[tuple[JobInfo, ...], int]:
        """Return the jobs, and the offset at which the next page starts."""
        jobs: list[JobInfo] = []
        for examined, offset in enumerate(_candidates(work, message.state, message.first)):
            if examined >= EXAMINED_MAX or len(jobs) >= message.limit:
                return tuple(jobs), offset
            if _state_of(work, Offset(offset)) == message.state:
                jobs.append(self._describe(work, Offset(offset)))
        return tuple(jobs), -1

    def _describe(self, work: GroupConsumers, offset: Offset) -> JobInfo:
        settled, taker = work.dispatch.settled, work.dispatch.in_flight.taker_of(offset)
        tried, lease = settled.tries.get(offset) or _UNTRIED, work.timed.leases.get(offset)
        if lease is not None:
            attempts, wait_ms = max(lease.attempt - 1, 0), lease.until_ms - work.steady_ms()
            started_ms = lease.started_ms
        else:
            attempts, wait_ms = tried.attempts, 0 if taker else tried.not_before_ms - work.elapsed_ms()
            started_ms = taker.started.get(offset) if isinstance(taker, Worker) else None
        due_ms = self._host.wall_ms() + wait_ms if wait_ms > 0 else 0
        running_ms = -1 if started_ms is None else work.steady_ms() - started_ms
        return JobInfo(offset, attempts, due_ms, work.holder_of(offset), running_ms, settled.has(offset))


def _candidates(work: GroupConsumers, state: str, first: int) -> Iterator[int]:
    """Yield ascending offsets that include all jobs in this state."""
    dispatch, log = work.dispatch, work.part.log
    first = max(first, log.start)
    if state == "running" and dispatch.in_flight.count <= EXAMINED_MAX:
        yield from sorted([offset for offset in dispatch.in_flight.leased if offset >= first])
        return
    spans = dispatch.settled.tries.runs_in if state == "retrying" else dispatch.settled.open_ranges
    for span in spans(first, log.end):
        yield from range(span[0], span[1])


def _state_of(work: GroupConsumers, offset: Offset) -> str:
    settled, taker = work.dispatch.settled, work.dispatch.in_flight.taker_of(offset)
    if taker is work.timed or (isinstance(taker, Worker) and offset in taker.started):
        return "running"
    if settled.has(offset):
        return "settled"
    return "retrying" if offset in settled.tries else "ready"
