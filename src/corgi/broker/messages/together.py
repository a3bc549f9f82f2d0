"""Who put a message into the log, and what a consumer stored together with it: results lie in one command with the
checkpoint of their input."""

from __future__ import annotations

from collections.abc import Mapping

from corgi.base.batch import ATTRIBUTE_TRANSACTIONAL, parse_header
from corgi.base.command import Buffer, Command, CommandKind, decode_data, iter_commands
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import CHECKPOINTS, GroupId, Offset, TopicId, origin_node
from corgi.base.ports import ClientSession
from corgi.broker.service.host import ServiceHost, log_in
from corgi.broker.service.producer_names import NameNotes
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Handler, Service, plain
from corgi.delivery.ports import ReadValue
from corgi.state.index import Entry
from corgi.wire.trace_messages import FindTogether, FindTogetherReply

Found = tuple[tuple[TopicId, int, Offset, int], ...]


class Together(Service):
    """Answers from the value in which a message lies, on any node that has applied it."""

    __slots__ = ("_host", "_names", "_read", "_router")

    def __init__(self, host: ServiceHost, router: PartitionRouter, names: NameNotes, read: ReadValue) -> None:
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

            self._names.find(*_producer(value, entry.at), named)

        value = self._read(group, entry.slot, arrived)
        if value is not None:
            arrived(value)

    def _found(self, group: GroupId, entry: Entry, value: Buffer) -> tuple[Found, int]:
        """What lies in the same command, and the node that made it."""
        for command in iter_commands(value):
            here = command.body_at <= entry.at < command.body_at + len(command.body)
            if here and command.kind in (CommandKind.DATA, CommandKind.SPOOLED):  # or compaction has written it anew
                return self._together(group, entry, command), origin_node(command.origin)
        return (), 0

    def _together(self, group: GroupId, entry: Entry, command: Command) -> Found:
        appends = decode_data(command.body, command.body_at).appends
        if not any(append.topic == CHECKPOINTS for append in appends):
            return ()  # what producers send may share a command by chance
        others = [append for append in appends if append.at != entry.at]
        found = [self._place(group, entry, one.topic, one.partition, one.at) for one in others]
        return tuple([place for place in found if place is not None])

    def _place(
        self, group: GroupId, entry: Entry, topic: TopicId, partition: int, at: int
    ) -> tuple[TopicId, int, Offset, int] | None:
        log = log_in(self._host.groups[group], topic, partition)
        if log is None:
            return None
        for i in range(log.find_slot(entry.slot), log.count):
            found = log.entry(i)
            if found.slot != entry.slot:
                break
            if found.at == at:
                return topic, partition, found.base_offset, found.records
        return None  # it was too old


def _producer(value: Buffer, at: int) -> tuple[int, int]:
    """Id and epoch under which its name was noted. One that has no transactions may raise its epoch by itself."""
    header = parse_header(value, at)
    return header.producer_id, header.producer_epoch if header.attributes & ATTRIBUTE_TRANSACTIONAL else 0
