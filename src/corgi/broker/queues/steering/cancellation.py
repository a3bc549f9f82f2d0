"""Cancelling one job.

1. The leader withholds the job, and revokes it. A worker that had only prefetched it returns it.
2. It settles the job. The same command claims an ID that records the answer, for a client that repeats the request.
3. If a worker still holds the job, a second revocation names it as cancelled. The reply follows that handshake, so a
   client whose leader dies before it repeats the handshake with the next leader.

The job stays in flight until its consumer releases it or its lease lapses, and so its key stays blocked. For a new
leader, a timed lease stays in the retry table (``state/settled``), and a lender's job is marked
(``cancellation_marks``).

Invariant: a job that is reported as not running never starts afterwards.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import NamedTuple

from corgi.base import levels, settled_by
from corgi.base.command import CommandKind, encode_data
from corgi.base.errors import CHECKPOINT_MOVED, OK, CorgiError
from corgi.base.ids import CHECKPOINTS, Offset
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import Feature, handles
from corgi.broker.access.permissions import (
    consumes,
)
from corgi.broker.queues import rules
from corgi.broker.queues.cancellation_marks import write_mark
from corgi.broker.queues.led_partitions import LedPartitions, Reply, replier
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.revocations import Revocations
from corgi.broker.queues.sessions import index_of
from corgi.broker.queues.settlement.settlements import SUBMIT_S, settlement_batch
from corgi.broker.queues.workers import Worker
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.state import dedup
from corgi.state.commands import guard_producer_at
from corgi.state.data_records import data_record
from corgi.state.dedup import Claim
from corgi.state.outcomes import Outcome
from corgi.state.settled import SettledKey, Settlement
from corgi.wire.steering_messages import CancelJob, CancelJobReply


class _Progress(NamedTuple):
    """How far a job had come. These are the fields of a CancelJobReply."""

    started: bool
    running: bool


_NEW, _TRIED, _RUNNING = _Progress(False, False), _Progress(True, False), _Progress(True, True)


class Cancellations(Service):
    """See the module."""

    def __init__(self, host: ServiceHost, led: LedPartitions, revocations: Revocations) -> None:
        self._host = host
        self._led = led
        self._revocations = revocations
        self._withheld: set[tuple[GroupConsumers, Offset]] = set()

    @handles(
        CancelJob,
        permission=consumes,
        feature=Feature(levels.STEERED_JOBS, "cancelling a job"),
        audit=rules.audit_cancel,
    )
    def cancel(self, client: ClientSession, correlation: int, message: CancelJob) -> None:
        reply = replier(client, correlation, CancelJobReply)

        def go(part: Partition) -> None:
            index_of(part)
            self._host.require_level(self._host.groups[part.group].level, levels.STEERED_JOBS, "cancelling a job")
            self._led.after_barrier(part, partial(self._begin, part, message, reply), reply)

        self._led.with_partition(message.topic, message.partition, go, reply)

    def _begin(self, part: Partition, message: CancelJob, reply: Reply) -> None:
        offset = message.offset
        claimed = self._host.groups[part.group].machine.dedup_ids
        earlier = [one for one in (_NEW, _TRIED, _RUNNING) if claimed.find(_claim(message, one).id) is not None]
        if not earlier and not part.log.start <= offset < part.log.end:
            raise job_over(offset)
        work = self._led.consumers_of(part, message.group)
        work.require_holders()
        if (work, offset) in self._withheld:
            raise CorgiError("unsettled", "the job is being cancelled")
        if earlier:
            self._stop_worker(work, offset, earlier[0], reply)
            return
        if work.dispatch.is_gone(offset):
            raise job_over(offset)

        def end(error: int, text: str, *progress: object) -> None:
            self._withheld.discard((work, offset))
            work.dispatch.withheld.end_settling([offset])
            reply(error, text, *progress)

        self._withheld.add((work, offset))
        work.dispatch.withheld.begin_settling([offset])
        worker = work.dispatch.in_flight.taker_of(offset)
        reported = isinstance(worker, Worker) and offset in worker.started
        settle = partial(self._settle, work, message, end, reported=reported)
        self._revocations.revoke(work, () if reported else (offset,), lambda _: self._resume(work, settle, end))

    def _settle(self, work: GroupConsumers, message: CancelJob, reply: Reply, *, reported: bool) -> None:
        part, offset = work.part, message.offset
        progress = (
            _RUNNING if reported and offset in work.dispatch.in_flight.leased else _progress_of(work, offset, reported)
        )

        def applied(outcome: Outcome) -> None:
            if outcome.error == CHECKPOINT_MOVED:  # its consumer has settled it first
                reply(job_over(offset).kind.number, job_over(offset).message)
            elif outcome.error:
                reply(outcome.error, outcome.detail)
            else:
                self._resume(work, partial(self._stop_worker, work, offset, progress, reply), reply)

        settlement = Settlement(
            ((offset, offset + 1),),
            once=True,
            by=f"{settled_by.CANCEL}:{message.by}",
            resets=work.dispatch.settled.resets,
        )
        key = SettledKey(work.name, message.topic, message.partition)
        append = CHECKPOINTS, int(part.group), settlement_batch(self._host, part.group, key, settlement)
        has_space = len(self._host.groups[part.group].machine.dedup_ids) < dedup.IDS_MAX - 1  # and for a mark
        records = [data_record(_claim(message, progress))] if has_space else []
        if isinstance(worker := work.dispatch.in_flight.taker_of(offset), Worker) and worker.attachment.lends:
            write_mark(worker, offset)
        body = encode_data([append], [guard_producer_at(0, 0)], records)
        self._host.submit(part.group, CommandKind.DATA, body, applied, timeout_s=SUBMIT_S, fence=part.ballot)

    def _stop_worker(self, work: GroupConsumers, offset: Offset, progress: _Progress, reply: Reply) -> None:
        """Let the key of a settled job continue, or notify the worker that holds the job. Then reply."""
        dispatch = work.dispatch
        dispatch.settled = self._led.settled(work.part, work.name)
        worker = dispatch.in_flight.taker_of(offset)
        if worker is None:
            dispatch.returns.done([offset], work.part.client)
            work.schedule()
        answer = partial(reply, OK, "", *progress)
        if not isinstance(worker, Worker):
            answer()
            return
        worker.cancelled.add(offset)
        if worker.attachment.lends and offset in worker.started:
            answer()  # a lender cannot stop its consumer, and one with a token would lose the job by attaching again
        else:
            self._revocations.revoke(work, (offset,), lambda _: self._resume(work, answer, reply))

    def _resume(self, work: GroupConsumers, then: Callable[[], None], reply: Reply) -> None:
        """Call ``then`` if this node has led the partition without interruption."""
        self._led.resume(work.part, then, reply)


def job_over(offset: int) -> CorgiError:
    """Return the error for a job that cannot be steered."""
    return CorgiError("job-over", f"the job at offset {offset} is already settled, or is not stored")


def _progress_of(work: GroupConsumers, offset: Offset, reported: bool) -> _Progress:
    """Judge a job after the revocation. Raises CorgiError "unsettled" while a timed lease begins or ends."""
    taker = work.dispatch.in_flight.taker_of(offset)
    if taker is None:
        return _TRIED if reported or offset in work.dispatch.settled.tries else _NEW
    if isinstance(taker, Worker) or offset in work.timed.leases:
        return _RUNNING
    raise CorgiError("unsettled", "the job's lease is being written")


def _claim(message: CancelJob, progress: _Progress) -> Claim:
    call = b"cancel job/%d/%d/%d/%d/%b" % (
        message.topic,
        message.partition,
        message.offset,
        sum(progress),
        message.token,
    )
    id_ = blake2b(call, digest_size=dedup.ID_BYTES).digest()
    return Claim(id_, id_[: dedup.TOKEN_BYTES], window_ms=0)
