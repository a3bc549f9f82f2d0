"""The provenance of a batch: the node that received it, and for a result the message that it was made from.

It follows from the command that stored the batch. When the batch moves into a chunk, the chunk's directory keeps it.
"""

from bisect import bisect_right
from collections.abc import Callable
from operator import attrgetter

import msgspec

from corgi.base.batches.chunks import Provenance
from corgi.base.cluster.command import Buffer, iter_commands
from corgi.base.ids import Slot, TopicId
from corgi.broker.service.host import PaxosGroup, log_in
from corgi.broker.trace.jobs import Job, StoredBatch, read_some
from corgi.broker.trace.links import Command, Result, command_in, sources_of
from corgi.core.state.partitions.index import Entry
from corgi.core.state.queues.settlement_records import Settlement
from corgi.core.state.queues.trace_notes import DetailedCheckpoint


class Source(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a batch of results was made from. It is stored as the note of its provenance.

    Attributes:
        at: The batch's position in the value that stored it.
        group: The consumer group, or "" if there were several.
        by: The member or worker.
        topic: The topic of the source messages, or None if they were in several partitions.
        offsets: The source message of each record, if that is recorded.
    """

    at: int
    group: str
    by: str = ""
    topic: int | None = None
    partition: int = 0
    offsets: tuple[int, ...] | None = None


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Source).decode


def provenances(slot: Slot, value: Buffer) -> Callable[[int], Provenance]:
    """Return a function from a batch's position in ``value`` to its provenance. Each command is decoded once."""
    commands = list(iter_commands(value))
    decoded: dict[int, Command] = {}

    def provenance(at: int) -> Provenance:
        number = bisect_right(commands, at, key=attrgetter("body_at")) - 1
        command = decoded.get(number) or decoded.setdefault(number, command_in(value, commands[number]))
        results = [result for result in command.results if result.at == at] if command.history else None
        return Provenance(slot, command.node, _encode(_source(command, results[0])) if results else b"")

    return provenance


def provenance_of(batch: StoredBatch) -> Provenance:
    assert batch.value is not None
    return batch.provenance or provenances(batch.entry.slot, batch.value)(batch.entry.at)


def source_of(provenance: Provenance) -> Source | None:
    """Return what the batch was made from, or None if it was published."""
    return _decode(provenance.note) if provenance.note else None


def find_result(group: PaxosGroup, topic: TopicId, partition: int, slot: Slot, at: int) -> Job[Entry | None]:
    """Return the batch of results or history that the value of ``slot`` stored at ``at``, unless it is gone."""
    log = log_in(group, topic, partition)
    i = 0 if log is None else log.find_slot(slot)
    while log is not None and i < log.count:
        entry = log.entry(i)
        if not entry.chunk:
            if entry.slot != slot or entry.at == at:
                return entry if entry.slot == slot else None
            i += 1
            continue
        [chunk] = yield from read_some(group, log, [entry])
        if chunk is not None and chunk.value is not None and chunk.entry.chunk:
            directory = chunk.entry.directory(chunk.value)
            for number in [number for number, origin in enumerate(directory.slots) if origin == slot]:
                source = source_of(directory.provenance(number))
                if source is not None and source.at == at:
                    return chunk.entry.numbered(chunk.value, directory, number)
            if directory.slots[-1] > slot:
                return None
        i = log.find(entry.end_offset)
    return None


def _source(command: Command, result: Result) -> Source:
    record = command.history[0]
    key, body = record.key, record.body
    if len(command.history) > 1:
        return Source(result.at, key.group if all(other.key.group == key.group for other in command.history) else "")
    by = body.by if isinstance(body, Settlement) else body.member if isinstance(body, DetailedCheckpoint) else ""
    return Source(result.at, key.group, by, key.topic, key.partition, sources_of(record, result))
