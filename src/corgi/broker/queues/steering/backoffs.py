"""Ending the backoffs of jobs that wait for a retry, or that their handlers have postponed.

Invariant: only the entries of jobs that are not in flight are rewritten. Any other write for such a job is submitted
later, so no attempt and no lease is overwritten.
"""

from __future__ import annotations

from itertools import islice

from corgi.base import levels
from corgi.base.errors import OK
from corgi.base.ids import Offset
from corgi.base.ports import ClientSession
from corgi.base.settlements import Cause, Verdict
from corgi.broker.access.declarations import Feature, handles
from corgi.broker.access.permissions import consumes
from corgi.broker.queues import rules
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.queues.sessions import index_of
from corgi.broker.queues.steering.cancellation import job_over
from corgi.broker.queues.workers import continuing_worker
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.state.settlement_records import NO_WAIT, Settlement
from corgi.wire.steering_messages import ExpediteJobs, ExpediteJobsReply

EXPEDITED_MAX = 1_000  # entries of the retry table that one request examines


class Backoffs(Service):
    """See the module."""

    def __init__(self, host: ServiceHost, led: LedPartitions) -> None:
        self._host = host
        self._led = led

    @handles(
        ExpediteJobs,
        permission=consumes,
        feature=Feature(levels.STEERED_JOBS, "running a job now", at_leader=True),
        audit=rules.audit_expedite,
    )
    async def expedite(self, client: ClientSession, message: ExpediteJobs) -> ExpediteJobsReply:
        async with self._led.leading(message.topic, message.partition) as part:
            index_of(part)
            await self._led.barrier(part)
            consumers = self._led.view_of(part, message.group)
            dispatch = consumers.dispatch
            if not message.onward and continuing_worker(consumers, message.first) is not None:
                return ExpediteJobsReply(OK)
            if not message.onward and (message.first >= part.log.end or dispatch.is_gone(message.first)):
                raise job_over(message.first)
            consumers.require_holders()
            end = part.log.end if message.onward else message.first + 1
            attempts, resume = _waiting(consumers, max(message.first, part.log.start), end)
            if not attempts:
                return ExpediteJobsReply(OK, "", 0, resume)
            settlement = Settlement(
                tries=tuple([(offset, NO_WAIT, count) for offset, count in attempts.items()]),
                by=message.by,
                cause=Cause.RUN_NOW,
                verdicts=tuple([(offset, Verdict.RELEASE) for offset in attempts]),
                resets=dispatch.settled.resets,
            )
            await self._led.write(part, message.group, settlement)
            dispatch.rechecks.end_backoffs(attempts)
            if message.onward and resume < 0:
                dispatch.rechecks.resume_waiting()  # it drops the timers of the ended backoffs
            consumers.schedule()
            return ExpediteJobsReply(OK, "", len(attempts), resume)


def _waiting(consumers: GroupConsumers, first: int, end: int) -> tuple[dict[Offset, int], Offset]:
    """Return the attempts of the next jobs that are in a backoff, and the offset at which to continue, or -1."""
    runs = consumers.dispatch.settled.tries.runs_in(first, end)
    entries = ((Offset(offset), tried) for low, high, tried in runs for offset in range(low, high))
    now_ms = consumers.elapsed_ms()
    leased = consumers.dispatch.in_flight.leased
    attempts = {}
    for offset, tried in islice(entries, EXPEDITED_MAX):
        in_flight = tried.holder or offset in leased or (consumers.name, offset) in consumers.part.retrying
        if tried.not_before_ms > now_ms and not in_flight:
            attempts[offset] = tried.attempts
    return attempts, next((offset for offset, _ in entries), Offset(-1))
