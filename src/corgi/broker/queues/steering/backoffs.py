"""Ending the backoffs of jobs that wait for a retry, or that their handlers have postponed.

Invariant: only the entries of jobs that are not in flight are rewritten. Any other write for such a job is submitted
later, so no attempt and no lease is overwritten.
"""

from collections.abc import Collection, Mapping
from itertools import islice
from typing import Protocol

from corgi.base.errors import OK, CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.settlements import Cause, Verdict
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import consumes
from corgi.broker.queues import rules
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.sessions import index_of
from corgi.broker.queues.steering.cancellation import job_over
from corgi.broker.queues.workers import continuing_jobs
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.core.state.queues.retry_table import Try
from corgi.core.state.queues.settlement_records import NO_WAIT, Settlement
from corgi.wire.steering_messages import ExpediteJobs, ExpediteJobsReply

EXPEDITED_MAX = 1_000  # entries of the retry table that one request examines


class Sleepers(Protocol):
    """See ``flows.service.Flows``."""

    async def flows_among(self, part: Partition, offsets: Collection[Offset]) -> set[Offset]: ...

    async def is_asleep(self, part: Partition, offset: Offset) -> bool: ...


class Backoffs(Service):
    """See the module."""

    def __init__(self, host: ServiceHost, led: LedPartitions, flows: Sleepers) -> None:
        self._host = host
        self._flows = flows
        self._led = led

    @handles(
        ExpediteJobs,
        permission=consumes,
        audit=rules.audit_expedite,
    )
    async def expedite(self, client: ClientSession, message: ExpediteJobs) -> ExpediteJobsReply:
        async with self._led.leading(message.topic, message.partition) as part:
            index_of(part)
            await self._led.barrier(part)
            spared = await self._waiting_flows(part, message)
            consumers = self._led.view_of(part, message.group)
            dispatch = consumers.dispatch
            if not message.onward and message.first in continuing_jobs(consumers):
                return ExpediteJobsReply(OK)
            if not message.onward and (message.first >= part.log.end or dispatch.is_gone(message.first)):
                raise job_over(message.first)
            consumers.require_holders()
            end = part.log.end if message.onward else message.first + 1
            attempts, resume = _waiting(consumers, max(message.first, part.log.start), end, message.exact)
            attempts = {offset: count for offset, count in attempts.items() if offset not in spared}
            if not attempts:
                return ExpediteJobsReply(OK, "", 0, resume)
            await end_backoffs(self._led, consumers, attempts, Cause.RUN_NOW, message.by)
            if message.onward and resume < 0:
                dispatch.rechecks.resume_waiting()  # it drops the timers of the ended backoffs
            return ExpediteJobsReply(OK, "", len(attempts), resume)

    async def _waiting_flows(self, part: Partition, message: ExpediteJobs) -> set[Offset]:
        """Return the flows that a request for many jobs leaves waiting. Refuse one for a flow that would wait again."""
        if message.group != part.log.settings.results_group or message.exact == "retrying":
            return set()
        end = part.log.end if message.onward else message.first + 1
        consumers = self._led.view_of(part, message.group)
        waiting, _ = _waiting(consumers, max(message.first, part.log.start), end, "waiting")
        if message.onward:
            return await self._flows.flows_among(part, waiting)
        if waiting and await self._flows.is_asleep(part, message.first):
            raise CorgiError("job-waiting")
        return set()


async def end_backoffs(
    led: LedPartitions, consumers: GroupConsumers, attempts: Mapping[Offset, int], cause: Cause, by: str = ""
) -> None:
    """Make jobs that are not in flight ready, with their numbers of attempts."""
    settlement = Settlement(
        tries=tuple([(offset, NO_WAIT, count) for offset, count in attempts.items()]),
        by=by,
        cause=cause,
        verdicts=tuple([(offset, Verdict.RELEASE) for offset in attempts]),
        resets=consumers.dispatch.settled.resets,
    )
    await led.write(consumers.part, consumers.name, settlement)
    consumers.dispatch.rechecks.end_backoffs(attempts)
    consumers.schedule()


def is_in_flight(consumers: GroupConsumers, offset: Offset, tried: Try) -> bool:
    """Return whether a job in the retry table is leased, or its next entry is being written."""
    is_leased = tried.holder or offset in consumers.dispatch.in_flight.leased
    return bool(is_leased) or (consumers.name, offset) in consumers.part.retrying


def _waiting(consumers: GroupConsumers, first: int, end: int, state: str) -> tuple[dict[Offset, int], Offset]:
    """Return the attempts of the next jobs that are in a backoff, and the offset at which to continue, or -1."""
    runs = consumers.dispatch.settled.tries.runs_in(first, end)
    entries = ((Offset(offset), tried) for low, high, tried in runs for offset in range(low, high))
    now_ms = consumers.elapsed_ms()
    attempts = {}
    for offset, tried in islice(entries, EXPEDITED_MAX):
        is_chosen = state in ("", tried.state_at(now_ms))
        if is_chosen and tried.not_before_ms > now_ms and not is_in_flight(consumers, offset, tried):
            attempts[offset] = tried.attempts
    return attempts, next((offset for offset, _ in entries), Offset(-1))
