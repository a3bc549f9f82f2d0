"""Cancelling one job (``endings``).

The command that settles the job takes an ID that records the answer, for a client that repeats the request. If a worker
still holds the job, the reply follows the handshake that notifies it. So a client whose leader dies before that repeats
the handshake with the next leader.

A job that continues after its acknowledgement is settled already, so only its worker is told.

A submitted job can have several open messages (``outcomes/copies``). One command settles them all.

Invariant: a job that is reported as not running never starts afterwards.
"""

from collections.abc import Awaitable, Callable
from hashlib import blake2b

from corgi.base.errors import OK, CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.settlements import Cause
from corgi.base.ports import ClientSession
from corgi.base.support.offset_ranges import contains
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import consumes
from corgi.broker.queues import rules
from corgi.broker.queues.endings import Endings, Hold, Order, Record, Stage, withholding
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.sessions import index_of
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.core.state.data_records import request_entry
from corgi.core.state.delays import dedup
from corgi.core.state.delays.dedup import DedupEntry
from corgi.core.state.machine import Machine
from corgi.wire.steering_messages import CancelJob, CancelJobReply

MessagesOf = Callable[[Partition, bytes, Offset], Awaitable[list[Offset]]]


_NEW = Stage(started=False, running=False)
_TRIED = Stage(started=True, running=False)
_RUNNING = Stage(started=True, running=True)


class Cancellations(Service):
    """See the module."""

    def __init__(self, host: ServiceHost, led: LedPartitions, endings: Endings, messages_of: MessagesOf) -> None:
        self._messages_of = messages_of
        self._host = host
        self._led = led
        self._endings = endings

    @handles(
        CancelJob,
        permission=consumes,
        audit=rules.audit_cancel,
    )
    async def cancel(self, client: ClientSession, message: CancelJob) -> CancelJobReply:
        async with self._led.leading(message.topic, message.partition) as part:
            index_of(part)
            await self._led.barrier(part)
            offsets = await self._offsets_of(part, message)
            stage = earlier_answer(self._host.groups[part.group].machine, message)
            if stage is None and not offsets:
                raise job_over(message.offset)
            consumers = self._led.consumers_of(part, message.group)
            consumers.require_holders()
            if stage is not None:
                with withholding(consumers, offsets):
                    await self._endings.stop_workers(consumers, offsets)
                return CancelJobReply(OK, "", *stage)
            order = Order(
                Cause.CANCELLATION, message.by, Hold.ANY, answer=lambda stage, _: [answer_record(message, stage)]
            )
            ended = await self._endings.end(consumers, set(offsets), order)
            if not (ended.held or ended.waiting):
                raise job_over(message.offset)
            return CancelJobReply(OK, "", *(_RUNNING if ended.held else ended.stage))

    async def _offsets_of(self, part: Partition, message: CancelJob) -> list[Offset]:
        """Return the committed messages of the job."""
        offsets = [message.offset]
        if message.job and message.group == part.log.settings.results_group:
            offsets = await self._messages_of(part, message.job, message.offset)
        undecided = self._led.undecided(part)
        return [offset for offset in offsets if offset < part.log.end and not contains(undecided, offset)]


def earlier_answer(machine: Machine, message: CancelJob) -> Stage | None:
    """Return the recorded answer, if the client repeats its request."""
    for stage in (_NEW, _TRIED, _RUNNING):
        if machine.dedup_ids.find(_entry_of(message, stage).id) is not None:
            return stage
    return None


def job_over(offset: int) -> CorgiError:
    """Return the error for a job that cannot be steered."""
    return CorgiError("job-over", f"the job at offset {offset} is already settled, or is not stored")


def answer_record(message: CancelJob, stage: Stage) -> Record:
    """Return the record that ``earlier_answer`` finds."""
    return request_entry(_entry_of(message, stage))


def _entry_of(message: CancelJob, stage: Stage) -> DedupEntry:
    call = b"cancel job/%d/%d/%d/%d/%b" % (
        message.topic,
        message.partition,
        -1 if message.job else message.offset,  # a repeated request may name another of the job's messages
        sum(stage),
        message.token,
    )
    id_ = blake2b(call, digest_size=dedup.ID_BYTES).digest()
    return DedupEntry(id_, id_[: dedup.TOKEN_BYTES], window_ms=0)
