"""Cancelling the jobs that a batch has in one partition.

1. The leader reads the open jobs, and withholds those that have the batch's tokens. Other keys are served meanwhile.
2. It takes the prefetched ones back from the workers.
3. It settles the running jobs and notifies their workers, as ``cancellation`` does. Then it settles the waiting ones.
   The end notices precede each settlement.

A repeated request finds the jobs that are still open, so a client can continue with the next leader.

Invariant: only a message with one of the batch's tokens is cancelled, because an offset is only a hint.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from itertools import chain, islice, starmap
from typing import TypeVar

from corgi.base import job_results, levels
from corgi.base.end_notices import CANCELLED
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import Offset
from corgi.base.offset_ranges import contains, ranges_of
from corgi.base.ports import ClientSession
from corgi.base.records import RecordFields
from corgi.base.settlements import Cause
from corgi.broker.access.declarations import Feature, handles
from corgi.broker.access.entries import Entry, NameOf, detail
from corgi.broker.access.permissions import manages
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.outcomes.copies import JobCopies
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.revocations import Revocations
from corgi.broker.queues.sessions import index_of
from corgi.broker.queues.steering.cancellation import Cancellations, is_running
from corgi.broker.queues.steering.cancelled_leases import record_leases
from corgi.broker.queues.workers import continuing_jobs
from corgi.broker.service.end_notices import EndNotices
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.job_reader import JobReader
from corgi.broker.service.service import Service
from corgi.delivery.ports import ReadValue
from corgi.state.settled import RANGES_MAX
from corgi.state.settlement_records import Settlement
from corgi.wire.batch_cancel_messages import CancelBatchJobs, CancelBatchJobsReply, ReadBatch, ReadBatchReply

T = TypeVar("T")
Tokens = dict[Offset, bytes]

STEP_JOBS = 500
_FEATURE = Feature(levels.BATCH_CANCELLATION, "cancelling the jobs of a batch", at_leader=True)


def _audit(request: CancelBatchJobs, name_of: NameOf) -> Entry:
    return "cancel-batch-jobs", name_of(request.topic), detail(partition=request.partition, jobs=len(request.positions))


class BatchCancellations(Service):
    """Serves ReadBatch and CancelBatchJobs."""

    def __init__(
        self,
        host: ServiceHost,
        led: LedPartitions,
        revocations: Revocations,
        notices: EndNotices,
        cancellations: Cancellations,
        copies: JobCopies,
        read: ReadValue,
    ) -> None:
        self._host = host
        self._led = led
        self._revocations = revocations
        self._notices = notices
        self._cancellations = cancellations
        self._copies = copies
        self._read = read

    @handles(ReadBatch, permission=manages, feature=_FEATURE)
    async def read_batch(self, client: ClientSession, message: ReadBatch) -> ReadBatchReply:
        async with self._led.leading(message.topic, message.partition) as part:
            await self._led.barrier(part)
            return ReadBatchReply(OK, "", await self._copies.batch_value(part, message.job, message.offset))

    @handles(CancelBatchJobs, permission=manages, feature=_FEATURE, audit=_audit)
    async def cancel(self, client: ClientSession, message: CancelBatchJobs) -> CancelBatchJobsReply:
        async with self._led.leading(message.topic, message.partition) as part:
            index_of(part)
            if not part.log.settings.results_group:
                return CancelBatchJobsReply(OK)  # the batch was in an earlier topic of this name
            await self._led.barrier(part)
            consumers = self._consumers(part)
            consumers.require_holders()
            consumers.require_examined(max(end for _, end in message.ranges))
            with ExitStack() as withholding:
                if jobs := await self._withhold_jobs(part, message, withholding):
                    await self._cancel_jobs(self._consumers(part), jobs, message.by)
            return CancelBatchJobsReply(OK)

    def _consumers(self, part: Partition) -> GroupConsumers:
        """Call this again after a wait: a dispatcher that withholds nothing can be removed."""
        return self._led.consumers_of(part, part.log.settings.results_group)

    async def _withhold_jobs(self, part: Partition, message: CancelBatchJobs, withholding: ExitStack) -> Tokens:
        """Return the batch's messages that may still run, including the copies of its dead letters."""
        reader = JobReader(self._host, self._read, part.group, part.log)
        offsets = map(Offset, chain.from_iterable(starmap(range, message.ranges)))
        tokens: list[bytes] = []
        found: Tokens = {}
        for step in _in_steps(zip(offsets, message.positions, strict=True), STEP_JOBS):
            jobs = {offset: job_results.member_token(message.secret, position) for offset, position in step}
            tokens += jobs.values()
            found |= await self._withhold(part, reader, jobs, withholding)
            await self._host.steps.next_step()
        for some in _in_steps(tokens, STEP_JOBS):
            copies = await self._copies.copies_of(part, some)
            jobs = {offset: copies[offset] for offset in sorted(copies) if offset not in found}
            found |= await self._withhold(part, reader, jobs, withholding)
        return found

    async def _withhold(self, part: Partition, reader: JobReader, tokens: Tokens, withholding: ExitStack) -> Tokens:
        """Withhold the messages that may still run and have these tokens, and return them."""
        undecided = self._led.undecided(part)
        committed = [offset for offset in tokens if offset < part.log.end and not contains(undecided, offset)]
        found = {}
        for offset in _unfinished(self._consumers(part), committed):
            job = await reader.record_at(offset)
            if job is not None and _token_of(job) == tokens[offset]:
                found[offset] = tokens[offset]
        withholding.enter_context(self._cancellations.withholding(self._consumers(part), list(found)))
        return found

    async def _cancel_jobs(self, consumers: GroupConsumers, jobs: Tokens, by: str) -> None:
        part = consumers.part
        waiting = set(jobs)
        await self._revocations.revoke(consumers, waiting)
        await self._led.barrier(part)  # for the timed leases that were being written
        continuing = continuing_jobs(consumers)
        held = waiting.intersection([*consumers.dispatch.in_flight.before(part.log.end), *continuing])
        running = sorted(offset for offset in held if offset in continuing or is_running(consumers, offset))
        waiting.difference_update(running)
        try:
            await self._end(consumers, jobs, running, by, are_running=True)
            await self._cancellations.stop_workers(consumers, running)
            await self._end(consumers, jobs, sorted(waiting), by, are_running=False)
        finally:  # a write that has timed out may have been applied
            if not part.ended:
                consumers.dispatch.rechecks.purged()

    async def _end(
        self, consumers: GroupConsumers, jobs: Tokens, offsets: list[Offset], by: str, *, are_running: bool
    ) -> None:
        """Write all notices first. A settlement wakes the batch, whose worker then keeps this node busy."""
        part = consumers.part
        for some in _in_steps(offsets, RANGES_MAX):
            running = frozenset(some if are_running else ())
            tokens = {offset: jobs[offset] for offset in _unfinished(consumers, some)}  # others keep their endings
            await self._notices.write_for_submitted(part.group, part.log, tokens, CANCELLED, running)
        for some in _in_steps(offsets, RANGES_MAX):
            await self._settle(consumers, some, by)

    async def _settle(self, consumers: GroupConsumers, offsets: Sequence[Offset], by: str) -> None:
        """Settle those of these jobs that have not ended in another way."""
        dispatch = consumers.dispatch
        while offsets := [offset for offset in offsets if not dispatch.is_gone(offset)]:
            settlement = Settlement(
                ranges_of(offsets), once=True, by=by, cause=Cause.CANCELLATION, resets=dispatch.settled.resets
            )
            try:
                await self._led.write(consumers.part, consumers.name, record_leases(consumers, offsets, settlement))
                self._host.driver.record_write()
            except CorgiError as error:
                if error.code != "checkpoint-moved":
                    raise
                if not any(map(dispatch.is_gone, offsets)):
                    raise CorgiError("unsettled", "a transaction is acknowledging one of the jobs") from error


def _unfinished(consumers: GroupConsumers, offsets: Iterable[Offset]) -> list[Offset]:
    """Return the jobs that are open, or that still run after their acknowledgement."""
    continuing = continuing_jobs(consumers)
    return [offset for offset in offsets if offset in continuing or not consumers.dispatch.is_gone(offset)]


def _token_of(job: RecordFields) -> bytes | None:
    _, _, headers, _ = job
    return job_results.token_of(headers)


def _in_steps(items: Iterable[T], size: int) -> Iterator[list[T]]:
    remaining = iter(items)
    while step := list(islice(remaining, size)):
        yield step
