"""Links between messages: a consumer stores its results in the same command as the checkpoint of their input."""

from collections.abc import Sequence
from typing import NamedTuple

from corgi.base.batches.batch import parse_header
from corgi.base.cluster.command import DATA_HEADER, Append, Buffer, CommandKind, decode_data, iter_commands
from corgi.base.cluster.command import Command as StoredCommand
from corgi.base.ids import CHECKPOINTS, TopicId, origin_node
from corgi.base.jobs.trace_records import CommitDetail
from corgi.broker.trace.jobs import StoredBatch
from corgi.core.state.queues.settlement_records import Settlement
from corgi.core.state.queues.trace_notes import DetailedCheckpoint, HistoryRecord, read_history_batch


class Result(NamedTuple):
    """A batch of results. ``position`` counts the command's earlier results for the same partition."""

    topic: TopicId
    partition: int
    position: int
    at: int
    length: int
    records: int


class Command(NamedTuple):
    """The command that stored a batch. ``node`` received it; it is 0 if compaction has rewritten the batch."""

    node: int = 0
    history: tuple[HistoryRecord, ...] = ()
    results: tuple[Result, ...] = ()


def command_of(batch: StoredBatch) -> Command:
    """Return the command that stored ``batch``, which is not from a chunk."""
    assert batch.value is not None
    return command_in(batch.value, _stored_by(batch))


def command_in(value: Buffer, stored: StoredCommand) -> Command:
    """Decode one command of a value."""
    node, appends = _appends_of(stored)
    if not appends:
        return Command(node)
    history, results = [], []
    positions: dict[tuple[TopicId, int], int] = {}
    for topic, partition, at, length in appends:
        if topic == CHECKPOINTS:
            history.append(read_history_batch(value[at : at + length]))
        else:
            position, count = positions.get((topic, partition), 0), parse_header(value, at).record_count
            results.append(Result(topic, partition, position, at, length, count))
            positions[topic, partition] = position + count
    return Command(node, tuple(filter(None, history)), tuple(results))


def sources_of(record: HistoryRecord, result: Result) -> tuple[int, ...] | None:
    """Return the offset of the message that produced each record of ``result``, or None if that is not recorded."""
    body = record.body
    if isinstance(body, Settlement) and len(body.done) == 1 and body.done[0][1] - body.done[0][0] == 1:
        return (body.done[0][0],) * result.records
    detail: CommitDetail | None = body.detail if isinstance(body, DetailedCheckpoint) else None
    for topic, partition, offsets in () if detail is None else detail.sources:
        if (topic, partition) == (result.topic, result.partition) and len(offsets) >= result.position + result.records:
            return offsets[result.position : result.position + result.records]
    return None


def _stored_by(batch: StoredBatch) -> StoredCommand:
    assert batch.value is not None
    return next(one for one in iter_commands(batch.value) if batch.entry.at < one.body_at + len(one.body))


def _appends_of(command: StoredCommand) -> tuple[int, Sequence[Append]]:
    """Only an atomic command links its batches, because independent requests also share commands."""
    if command.kind not in (CommandKind.DATA, CommandKind.SPOOLED):
        return 0, ()
    guards = DATA_HEADER.unpack_from(command.body)[0]
    appends = decode_data(command.body, command.body_at).appends if guards else ()
    return origin_node(command.origin), appends if any(append.topic == CHECKPOINTS for append in appends) else ()
