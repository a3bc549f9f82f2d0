"""Cancelling the jobs that a batch has in one partition.

The leader reads the open jobs, and withholds those that have the batch's tokens. Other keys are served meanwhile. Then
it ends them (``endings``), the running ones first.

A repeated request finds the jobs that are still open, so a client can continue with the next leader.

Invariant: only a message with one of the batch's tokens is cancelled, because an offset is only a hint.
"""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from itertools import chain, islice, starmap

from corgi.base.errors import OK
from corgi.base.ids import Offset
from corgi.base.jobs import job_results
from corgi.base.jobs.settlements import Cause
from corgi.base.ports import ClientSession
from corgi.base.records import RecordFields
from corgi.base.support.offset_ranges import contains
from corgi.broker.access.declarations import handles
from corgi.broker.access.entries import Entry, NameOf, detail
from corgi.broker.access.permissions import manages
from corgi.broker.queues.endings import Endings, Hold, Order, withholding
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.outcomes.copies import JobCopies
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.sessions import index_of
from corgi.broker.queues.workers import continuing_jobs
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.job_reader import JobReader
from corgi.broker.service.service import Service
from corgi.core.delivery.ports import ReadValue
from corgi.wire.batch_cancel_messages import CancelBatchJobs, CancelBatchJobsReply, ReadBatch, ReadBatchReply

Tokens = dict[Offset, bytes]

STEP_JOBS = 500


def _audit(request: CancelBatchJobs, name_of: NameOf) -> Entry:
    return "cancel-batch-jobs", name_of(request.topic), detail(partition=request.partition, jobs=len(request.positions))


class BatchCancellations(Service):
    """Serves ReadBatch and CancelBatchJobs."""

    def __init__(
        self, host: ServiceHost, led: LedPartitions, endings: Endings, copies: JobCopies, read: ReadValue
    ) -> None:
        self._host = host
        self._led = led
        self._endings = endings
        self._copies = copies
        self._read = read

    @handles(ReadBatch, permission=manages)
    async def read_batch(self, client: ClientSession, message: ReadBatch) -> ReadBatchReply:
        async with self._led.leading(message.topic, message.partition) as part:
            await self._led.barrier(part)
            return ReadBatchReply(OK, "", await self._copies.batch_value(part, message.job, message.offset))

    @handles(CancelBatchJobs, permission=manages, audit=_audit)
    async def cancel(self, client: ClientSession, message: CancelBatchJobs) -> CancelBatchJobsReply:
        async with self._led.leading(message.topic, message.partition) as part:
            index_of(part)
            if not part.log.settings.results_group:
                return CancelBatchJobsReply(OK)  # the batch was in an earlier topic of this name
            await self._led.barrier(part)
            consumers = self._consumers(part)
            consumers.require_holders()
            consumers.require_examined(max(end for _, end in message.ranges))
            with ExitStack() as blocks:
                if jobs := await self._withhold_jobs(part, message, blocks):
                    order = Order(Cause.CANCELLATION, message.by, Hold.ANY, is_bulk=True, is_withheld=True, tokens=jobs)
                    await self._endings.end(self._consumers(part), set(jobs), order)
            return CancelBatchJobsReply(OK)

    def _consumers(self, part: Partition) -> GroupConsumers:
        """Call this again after a wait: a dispatcher that withholds nothing can be removed."""
        return self._led.consumers_of(part, part.log.settings.results_group)

    async def _withhold_jobs(self, part: Partition, message: CancelBatchJobs, blocks: ExitStack) -> Tokens:
        """Return the batch's messages that may still run, including the copies of its dead letters."""
        reader = JobReader(self._host, self._read, part.group, part.log)
        offsets = map(Offset, chain.from_iterable(starmap(range, message.ranges)))
        tokens: list[bytes] = []
        found: Tokens = {}
        for step in _in_steps(zip(offsets, message.positions, strict=True), STEP_JOBS):
            jobs = {offset: job_results.member_token(message.secret, position) for offset, position in step}
            tokens += jobs.values()
            found |= await self._withhold(part, reader, jobs, blocks)
            await self._host.steps.next_step()
        for some in _in_steps(tokens, STEP_JOBS):
            copies = await self._copies.copies_of(part, some)
            jobs = {offset: copies[offset] for offset in sorted(copies) if offset not in found}
            found |= await self._withhold(part, reader, jobs, blocks)
        return found

    async def _withhold(self, part: Partition, reader: JobReader, tokens: Tokens, blocks: ExitStack) -> Tokens:
        """Withhold the messages that may still run and have these tokens, and return them."""
        undecided = self._led.undecided(part)
        committed = [offset for offset in tokens if offset < part.log.end and not contains(undecided, offset)]
        found = {}
        for offset in _unfinished(self._consumers(part), committed):
            job = await reader.record_at(offset)
            if job is not None and _token_of(job) == tokens[offset]:
                found[offset] = tokens[offset]
        blocks.enter_context(withholding(self._consumers(part), list(found)))
        return found


def _unfinished(consumers: GroupConsumers, offsets: Iterable[Offset]) -> list[Offset]:
    """Return the jobs that are open, or that still run after their acknowledgement."""
    continuing = continuing_jobs(consumers)
    return [offset for offset in offsets if offset in continuing or not consumers.dispatch.is_gone(offset)]


def _token_of(job: RecordFields) -> bytes | None:
    _, _, headers, _ = job
    return job_results.token_of(headers)


def _in_steps[T](items: Iterable[T], size: int) -> Iterator[list[T]]:
    remaining = iter(items)
    while step := list(islice(remaining, size)):
        yield step
