"""Links between messages: a consumer stores its results in the same command as the checkpoint of their input."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from corgi.base.batch import parse_header
from corgi.base.command import Append, CommandKind, decode_data, iter_commands
from corgi.base.ids import CHECKPOINTS, Slot, TopicId, origin_node
from corgi.base.trace_records import CommitDetail
from corgi.broker.service.host import PaxosGroup, log_in
from corgi.broker.trace.jobs import StoredBatch
from corgi.state.index import Entry
from corgi.state.settled import Settlement
from corgi.state.trace_notes import DetailedCheckpoint, HistoryRecord, read_history_batch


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


def appends_with(batch: StoredBatch) -> tuple[int, Sequence[Append]]:
    """Return the node that received ``batch``, and the batches of its command if that stored a checkpoint with results.

    Only an atomic command links its batches, because independent requests also share commands.
    """
    assert batch.value is not None
    for command in iter_commands(batch.value):
        here = command.body_at <= batch.entry.at < command.body_at + len(command.body)
        if here and command.kind in (CommandKind.DATA, CommandKind.SPOOLED):
            data = decode_data(command.body, command.body_at)
            linked = data.guards and any(append.topic == CHECKPOINTS for append in data.appends)
            return origin_node(command.origin), data.appends if linked else ()
    return 0, ()


def command_of(batch: StoredBatch) -> Command:
    """Return the command that stored ``batch``."""
    assert batch.value is not None
    node, appends = appends_with(batch)
    history, results = [], []
    positions: dict[tuple[TopicId, int], int] = {}
    for topic, partition, at, length in appends:
        if topic == CHECKPOINTS:
            history.append(read_history_batch(batch.value[at : at + length]))
        else:
            position, count = positions.get((topic, partition), 0), parse_header(batch.value, at).record_count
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


def entries_in_slot(group: PaxosGroup, topic: TopicId, partition: int, slot: Slot) -> Iterator[Entry]:
    """Yield the batches of a partition that are still stored in the value of ``slot``."""
    log = log_in(group, topic, partition)
    if log is not None:
        for i in range(log.find_slot(slot), log.count):
            entry = log.entry(i)
            if entry.slot != slot:
                return
            yield entry
