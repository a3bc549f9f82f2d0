"""The FindTogether request, with which the SDK of release 0.2.0 assembles traces on the client."""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial

from corgi.base.auth.access import Operation
from corgi.base.batch import parse_header
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import CHECKPOINTS, Offset, Slot, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import on_topic
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.producer_names import ProducerNameLog
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.trace import rules
from corgi.broker.trace.assembly import Producer, producer_of
from corgi.broker.trace.jobs import Job, StoredBatch, check_open, read_one, run_job
from corgi.broker.trace.links import appends_with
from corgi.broker.trace.provenance import find_result, provenance_of, source_of
from corgi.core.delivery.ports import ReadValue
from corgi.core.state.index import PartitionLog
from corgi.wire.trace_messages import FindTogether, FindTogetherReply

Found = tuple[tuple[TopicId, int, Offset, int], ...]


class FindTogetherService(Service):
    """Answers from the Paxos value that holds the message, on any replica that has applied it."""

    __slots__ = ("_host", "_names", "_read", "_router")

    def __init__(self, host: ServiceHost, router: PartitionRouter, names: ProducerNameLog, read: ReadValue) -> None:
        self._host = host
        self._router = router
        self._names = names
        self._read = read

    @handles(FindTogether, permission=on_topic(Operation.READ), reply_filter=rules.visible_together)
    def find(self, client: ClientSession, message: FindTogether) -> Awaitable[FindTogetherReply]:
        """Raises CorgiError "unknown-topic", "unknown-partition", "offset-out-of-range"."""
        number, log = self._router.to_read(message.topic, message.partition)
        if not log.start <= message.offset < log.end or log.find(message.offset) >= log.count:
            raise CorgiError("offset-out-of-range", f"the partition has messages {log.start} to {log.end}")
        return self._find(self._host.groups[number], log, message.offset)

    async def _find(self, group: PaxosGroup, log: PartitionLog, offset: Offset) -> FindTogetherReply:
        job = _together(group, log, offset)
        places, node, producer = await run_job(self._host.steps, self._read, group, job, partial(check_open, log))
        return FindTogetherReply(OK, "", places, node, await self._names.find(*producer))


def _together(group: PaxosGroup, log: PartitionLog, offset: Offset) -> Job[tuple[Found, int, Producer]]:
    """Return the other batches of the command that stored a batch, the node that received it, and its producer."""
    batch = yield from read_one(group, log, max(offset, log.entry(log.find(offset)).base_offset))
    if batch is None:
        return (), 0, (-1, 0)
    origin, producer = provenance_of(batch), producer_of(parse_header(batch.data))
    source = source_of(origin)
    at = batch.entry.at if source is None else source.at
    if batch.provenance is not None:  # its command is left only in the value of its checkpoint
        batch = None if source is None else (yield from _checkpoint_in(group, origin.slot))
    found = []
    for append in () if batch is None else appends_with(batch._replace(entry=batch.entry._replace(at=at)))[1]:
        if append.at != at:
            other = yield from find_result(group, append.topic, append.partition, origin.slot, append.at)
            found += [] if other is None else [(append.topic, append.partition, other.base_offset, other.records)]
    return tuple(found), origin.node, producer


def _checkpoint_in(group: PaxosGroup, slot: Slot) -> Job[StoredBatch | None]:
    """Read a history record that is still stored in the value of ``slot``."""
    history = group.machine.partitions[CHECKPOINTS, int(group.id)]
    i = next(history.stored_in({slot}), None)
    if i is None:
        return None
    batch = yield from read_one(group, history, history.entry(i).base_offset)
    return batch if batch is not None and batch.entry.slot == slot else None
