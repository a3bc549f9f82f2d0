"""The FindTogether request, with which the SDK of release 0.2.0 assembles traces on the client."""

from __future__ import annotations

from collections.abc import Mapping

from corgi.base.batch import parse_header
from corgi.base.command import Buffer
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.producer_names import ProducerNameLog
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Handler, Service, plain
from corgi.broker.trace.assembly import producer_of
from corgi.broker.trace.jobs import StoredBatch
from corgi.broker.trace.links import appends_with, entries_in_slot
from corgi.delivery.ports import ReadValue
from corgi.state.index import Entry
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

    def handlers(self) -> Mapping[type, Handler]:
        return {FindTogether: plain(self.find)}

    def find(self, client: ClientSession, correlation: int, message: FindTogether) -> None:
        """Raises CorgiError "unknown-topic", "unknown-partition", "offset-out-of-range"."""
        group, log = self._router.to_read(message.topic, message.partition)
        i = log.find(message.offset)
        if not log.start <= message.offset < log.end or i >= log.count:
            raise CorgiError("offset-out-of-range", f"the partition has messages {log.start} to {log.end}")
        entry = log.entry(i)

        def arrived(value: Buffer | CorgiError) -> None:
            if client.closed:
                return
            if isinstance(value, CorgiError):
                client.reply(correlation, FindTogetherReply(value.kind.number, value.message))
                return
            if not log.open:
                client.reply(correlation, FindTogetherReply(*log.why_ended))
                return
            places, node = self._found(group, entry, value)

            def named(by: str) -> None:
                if not client.closed:
                    client.reply(correlation, FindTogetherReply(OK, "", places, node, by))

            self._names.find(*producer_of(parse_header(value, entry.at)), named)

        value = self._read(group, entry.slot, arrived)
        if value is not None:
            arrived(value)

    def _found(self, group: GroupId, entry: Entry, value: Buffer) -> tuple[Found, int]:
        """Return the other batches of the command that stored ``entry``, and the node that received the command."""
        node, appends = appends_with(StoredBatch(entry, value))
        found = [
            (append.topic, append.partition, other.base_offset, other.records)
            for append in appends
            if append.at != entry.at
            for other in entries_in_slot(self._host.groups[group], append.topic, append.partition, entry.slot)
            if other.at == append.at
        ]
        return tuple(found), node
