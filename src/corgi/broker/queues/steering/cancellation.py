"""Cancelling one job.

1. The leader withholds the job, and revokes it. A worker that had only prefetched it returns it.
2. It settles the job. The same command takes an ID that records the answer, for a client that repeats the request.
3. If a worker still holds the job, a second revocation names it as cancelled. The reply follows that handshake, so a
   client whose leader dies before it repeats the handshake with the next leader.

The job stays in flight until its consumer releases it or its lease lapses, and so its key stays blocked. For a new
leader, a timed lease stays in the retry table (``state/settled_sets``), and a session lease is recorded as cancelled
(``cancelled_leases``).

A job that continues after its acknowledgement is settled already, so only its worker is told.

A submitted job can have several open messages (``outcomes/copies``). One command settles them all.

Invariant: a job that is reported as not running never starts afterwards.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from hashlib import blake2b
from typing import NamedTuple

from corgi.base import levels
from corgi.base.command import CommandKind, encode_data
from corgi.base.end_notices import CANCELLED
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import CHECKPOINTS, Offset
from corgi.base.offset_ranges import contains, ranges_of
from corgi.base.ports import ClientSession
from corgi.base.settlements import Cause
from corgi.broker.access.declarations import Feature, handles
from corgi.broker.access.permissions import consumes
from corgi.broker.queues import rules
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.revocations import Revocations
from corgi.broker.queues.sessions import index_of
from corgi.broker.queues.settlement.settlements import SUBMIT_S, settlement_batch
from corgi.broker.queues.steering.cancelled_leases import record_leases
from corgi.broker.queues.workers import Worker, continuing_jobs
from corgi.broker.service.end_notices import EndNotices
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.waits import write
from corgi.state import dedup
from corgi.state.commands import guard_producer_at
from corgi.state.data_records import request_entry
from corgi.state.dedup import DedupEntry
from corgi.state.settlement_records import SettledKey, Settlement
from corgi.wire.steering_messages import CancelJob, CancelJobReply

MessagesOf = Callable[[Partition, bytes, Offset], Awaitable[list[Offset]]]


class _Progress(NamedTuple):
    """How far a job had come. These are the fields of a CancelJobReply."""

    started: bool
    running: bool


_NEW = _Progress(started=False, running=False)
_TRIED = _Progress(started=True, running=False)
_RUNNING = _Progress(started=True, running=True)


class Cancellations(Service):
    """See the module."""

    def __init__(
        self,
        host: ServiceHost,
        led: LedPartitions,
        revocations: Revocations,
        notices: EndNotices,
        messages_of: MessagesOf,
    ) -> None:
        self._messages_of = messages_of
        self._notices = notices
        self._host = host
        self._led = led
        self._revocations = revocations
        self._withheld: dict[GroupConsumers, set[Offset]] = {}

    @handles(
        CancelJob,
        permission=consumes,
        feature=Feature(levels.STEERED_JOBS, "cancelling a job", at_leader=True),
        audit=rules.audit_cancel,
    )
    async def cancel(self, client: ClientSession, message: CancelJob) -> CancelJobReply:
        async with self._led.leading(message.topic, message.partition) as part:
            index_of(part)
            await self._led.barrier(part)
            offsets = await self._offsets_of(part, message)
            progress = self._earlier_answer(part, message)
            if progress is None and not offsets:
                raise job_over(message.offset)
            consumers = self._led.consumers_of(part, message.group)
            consumers.require_holders()
            self._check_not_withheld(consumers, offsets)
            if progress is None:
                progress = await self._cancel_messages(consumers, message, offsets)
            else:
                await self.stop_workers(consumers, offsets)
            return CancelJobReply(OK, "", *progress)

    async def _offsets_of(self, part: Partition, message: CancelJob) -> list[Offset]:
        """Return the committed messages of the job."""
        offsets = [message.offset]
        if message.job and message.group == part.log.settings.results_group:
            offsets = await self._messages_of(part, message.job, message.offset)
        undecided = self._led.undecided(part)
        return [offset for offset in offsets if offset < part.log.end and not contains(undecided, offset)]

    async def _cancel_messages(
        self, consumers: GroupConsumers, message: CancelJob, offsets: Sequence[Offset]
    ) -> _Progress:
        """Raises CorgiError "job-over" if none is open or still runs."""
        start = consumers.part.log.start
        unsettled = [offset for offset in offsets if offset >= start and not consumers.dispatch.is_gone(offset)]
        progress = await self._cancel_unsettled(consumers, message, unsettled) if unsettled else None
        for offset in offsets:
            is_cancelled = progress is not None and offset in unsettled
            if not is_cancelled and await self._cancel_continuing(consumers, offset):
                progress = _RUNNING
        if progress is None:
            raise job_over(message.offset)
        return progress

    async def _cancel_unsettled(
        self, consumers: GroupConsumers, message: CancelJob, offsets: Sequence[Offset]
    ) -> _Progress | None:
        """Return None if its consumer has settled the only message first."""
        with self.withholding(consumers, offsets):
            progress = {offset: await self._revoke(consumers, offset) for offset in offsets}
            await self._write_notices(consumers, progress)
            furthest = max(progress.values())
            if await self._settle(consumers, message, offsets, furthest):
                await self.stop_workers(consumers, offsets)
                return furthest
        if len(offsets) > 1:
            raise CorgiError("unsettled", "one of the job's messages has just been settled")
        return None

    async def _cancel_continuing(self, consumers: GroupConsumers, offset: Offset) -> bool:
        """Cancel a job that is settled. Return False unless it still runs."""
        worker = continuing_jobs(consumers).get(offset)
        if worker is None:
            return False
        await self._write_notices(consumers, {offset: _RUNNING})
        worker.cancelled.add(offset)
        await self._revocations.revoke(consumers, (offset,))
        return True

    async def _write_notices(self, consumers: GroupConsumers, progress: Mapping[Offset, _Progress]) -> None:
        part = consumers.part
        running = [offset for offset, one in progress.items() if one.running]
        await self._notices.write_for_messages(
            part.group, part.log, consumers.name, progress, CANCELLED, running=running
        )

    def _earlier_answer(self, part: Partition, message: CancelJob) -> _Progress | None:
        """Return the recorded answer, if the client repeats its request."""
        machine = self._host.groups[part.group].machine
        for progress in (_NEW, _TRIED, _RUNNING):
            if machine.dedup_ids.find(_entry_of(message, progress, machine.level).id) is not None:
                return progress
        return None

    def _check_not_withheld(self, consumers: GroupConsumers, offsets: Sequence[Offset]) -> None:
        if consumers in self._withheld and not self._withheld[consumers].isdisjoint(offsets):
            raise CorgiError("unsettled", "the job is being cancelled")

    @contextmanager
    def withholding(self, consumers: GroupConsumers, offsets: Sequence[Offset]) -> Iterator[None]:
        """Deliver none of these jobs during the block. Raises CorgiError "unsettled" if another request has one."""
        self._check_not_withheld(consumers, offsets)
        self._withheld.setdefault(consumers, set()).update(offsets)
        consumers.dispatch.withheld.begin_settling(offsets)
        try:
            yield
        finally:
            consumers.dispatch.withheld.end_settling(offsets)
            withheld = self._withheld.pop(consumers, set())
            withheld.difference_update(offsets)
            if withheld:
                self._withheld[consumers] = withheld

    async def _revoke(self, consumers: GroupConsumers, offset: Offset) -> _Progress:
        """Take the job back unless its worker has reported the start, and return how far it had come."""
        worker = consumers.dispatch.in_flight.taker_of(offset)
        if isinstance(worker, Worker) and offset in worker.started:
            return _RUNNING
        await self._revocations.revoke(consumers, (offset,))
        return _progress_of(consumers, offset)

    async def _settle(
        self, consumers: GroupConsumers, message: CancelJob, offsets: Sequence[Offset], progress: _Progress
    ) -> bool:
        """Return False, and settle none, if a consumer has settled one of the messages first."""
        part = consumers.part
        settlement = Settlement(
            ranges_of(offsets),
            once=True,
            by=message.by,
            cause=Cause.CANCELLATION,
            resets=consumers.dispatch.settled.resets,
        )
        settlement = record_leases(consumers, offsets, settlement)
        key = SettledKey(consumers.name, message.topic, message.partition)
        append = CHECKPOINTS, int(part.group), settlement_batch(self._host, part.group, key, settlement)
        machine = self._host.groups[part.group].machine
        records = []
        if (
            machine.level >= levels.RESERVED_DEDUP_IDS or len(machine.dedup_ids) < dedup.IDS_MAX - 1
        ):  # and one for a mark
            records.append(request_entry(_entry_of(message, progress, machine.level), machine.level))
        body = encode_data([append], [guard_producer_at(0, 0)], records)
        try:
            await write(self._host, part.group, CommandKind.DATA, body, timeout_s=SUBMIT_S, fence=part.ballot)
        except CorgiError as error:
            if error.code == "checkpoint-moved":
                return False
            raise
        return True

    async def stop_workers(self, consumers: GroupConsumers, offsets: Sequence[Offset]) -> None:
        """Let the keys of settled jobs continue, or notify the workers that hold the jobs."""
        consumers.dispatch.settled = self._led.settled(consumers.part, consumers.name)
        if held := [offset for offset in offsets if _mark_cancelled(consumers, offset)]:
            await self._revocations.revoke(consumers, frozenset(held))


def _mark_cancelled(consumers: GroupConsumers, offset: Offset) -> bool:
    """Release a settled job or mark it as cancelled, and return whether its worker must attach again to learn that."""
    worker = consumers.dispatch.in_flight.taker_of(offset)
    if worker is None:
        consumers.dispatch.returns.done([offset], consumers.part.client)
        consumers.schedule()
        worker = continuing_jobs(consumers).get(offset)
    if not isinstance(worker, Worker):
        return False
    worker.cancelled.add(offset)
    # A lender cannot stop its consumer, and one with a token would lose the job by attaching again.
    return not (worker.attachment.lends and offset in worker.started)


def job_over(offset: int) -> CorgiError:
    """Return the error for a job that cannot be steered."""
    return CorgiError("job-over", f"the job at offset {offset} is already settled, or is not stored")


def is_running(consumers: GroupConsumers, offset: Offset) -> bool:
    """Return whether a consumer holds a job after its revocation. Raises as ``_progress_of`` does."""
    return _progress_of(consumers, offset).running


def _progress_of(consumers: GroupConsumers, offset: Offset) -> _Progress:
    """Judge a job after the revocation. Raises CorgiError "unsettled" while a timed lease begins or ends."""
    taker = consumers.dispatch.in_flight.taker_of(offset)
    if taker is None:
        return _TRIED if offset in consumers.dispatch.settled.tries else _NEW
    if isinstance(taker, Worker) or offset in consumers.timed.leases:
        return _RUNNING
    raise CorgiError("unsettled", "the job's lease is being written")


def _entry_of(message: CancelJob, progress: _Progress, level: int) -> DedupEntry:
    may_have_copies = message.job and level >= levels.CONTINUED_JOBS
    call = b"cancel job/%d/%d/%d/%d/%b" % (
        message.topic,
        message.partition,
        -1 if may_have_copies else message.offset,  # a repeated request may name another of the job's messages
        sum(progress),
        message.token,
    )
    id_ = blake2b(call, digest_size=dedup.ID_BYTES).digest()
    return DedupEntry(id_, id_[: dedup.TOKEN_BYTES], window_ms=0)
