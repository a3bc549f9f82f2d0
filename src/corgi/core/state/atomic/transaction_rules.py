"""The TRANSACTION_OPEN and MARKER commands: their bodies, and their effect in one Paxos group.

    TRANSACTION_OPEN   msgpack, see ``TransactionOpen``
    MARKER             length u32 | msgpack, see ``Marker`` | control batch

The control batch is stored once. The index of every partition with batches of the transaction refers to those bytes.
"""

import struct
from collections.abc import Sequence
from typing import Annotated

import msgspec
from msgspec import Meta

from corgi.base import errors, levels
from corgi.base.batches.batch import (
    ATTRIBUTE_CONTROL,
    ATTRIBUTE_TRANSACTIONAL,
    HEADER,
    HEADER_BYTES,
    LENGTH_OVERHEAD,
    MAGIC,
    parse_header,
)
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.levels import Level
from corgi.base.records import encode_batch, sign
from corgi.base.support.decoding import decode_or_none
from corgi.core.state.atomic.queue_transactions import StagedAcknowledgement
from corgi.core.state.commands import Natural, Unsigned32
from corgi.core.state.consumers.cursors import (
    METADATA_MAX,
    NO_LEADER_EPOCH,
    PENDING,
    CommittedOffset,
    Cursor,
    CursorKey,
    ReportedEpoch,
    check_ranges,
    end_for,
)
from corgi.core.state.mirroring.freeze import check_not_frozen
from corgi.core.state.queues.ending_ranges import Reason
from corgi.core.state.queues.settlement_records import SettledKey
lazy from corgi.core.state.atomic.transactions import Fence
lazy from corgi.core.state.group_state import GroupState

EPOCH_MAX = 2**15 - 1  # a producer epoch is a signed 16-bit number
CHECKPOINTS_MAX = 1_000  # checkpoints per command, and acknowledgements per transaction
_LENGTH = struct.Struct(">I")
_CONTROL_KEY = struct.Struct(">hh")  # version 0, type: 0 abort, 1 commit
_CONTROL_VALUE = struct.Struct(">hi")  # version 0, coordinator epoch
_CONTROL = ATTRIBUTE_TRANSACTIONAL | ATTRIBUTE_CONTROL

Verdict = tuple[int, str]
_DONE: Verdict = (errors.OK, "")
_MALFORMED_OPEN: Verdict = (errors.INVALID_ARGUMENT, "the command that opens a transaction does not decode")

_Epoch = Annotated[int, Meta(ge=0, le=EPOCH_MAX)]


class StagedCheckpoint(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A checkpoint that takes effect when the transaction commits.

    ``version`` is that of the cursor it replaces, or -1 for any. ``reset`` lets the offset decrease, and ``beyond``
    lets it exceed the end of the partition.
    """

    group: Annotated[str, Meta(min_length=1, max_length=249)]
    topic: Unsigned32
    partition: Unsigned32
    slice: Unsigned32
    owner_epoch: Natural
    member: Annotated[str, Meta(max_length=249)]
    version: Annotated[int, Meta(ge=-1, le=2**63 - 1)]
    offset: CommittedOffset
    ranges: tuple[tuple[Natural, Natural], ...] = ()
    metadata: Annotated[str, Meta(max_length=METADATA_MAX)] = ""
    reset: bool = False
    leader_epoch: ReportedEpoch = NO_LEADER_EPOCH
    beyond: bool = False

    def is_pending(self, level: Level) -> bool:
        """Return whether this is a Kafka producer's offset, which locks out no Kafka client and may be negative."""
        return self.beyond and self.version == -1 and not self.ranges and level >= levels.KAFKA_OFFSETS


class TransactionOpen(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Lets a producer append to these partitions in its transaction ``number``, and stages these checkpoints."""

    producer_id: Natural
    epoch: _Epoch
    number: Natural
    partitions: list[tuple[Unsigned32, Unsigned32]]
    checkpoints: list[StagedCheckpoint] = []


class Acknowledgement(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A job that is settled when the transaction commits. ``resets`` is as in ``Settlement``."""

    group: Annotated[str, Meta(min_length=1, max_length=249)]
    topic: Unsigned32
    partition: Unsigned32
    offset: Natural
    resets: int = -1


class _AcknowledgingOpen(TransactionOpen, frozen=True, array_like=True, gc=False):
    """Written only with acknowledgements, which require levels.QUEUE_TRANSACTIONS. Every opening decodes as this."""

    acknowledgements: list[Acknowledgement] = []


class Marker(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Ends the producer's transaction ``number``, and all its older ones, in this Paxos group.

    With ``unless_whole``, the marker is refused as "transaction-ended" if everything that the previous epoch was to
    send here has been stored.
    """

    producer_id: Natural
    epoch: _Epoch
    number: Natural
    commit: bool
    unless_whole: bool = False


_encode = msgspec.msgpack.Encoder().encode
_open = msgspec.msgpack.Decoder(_AcknowledgingOpen).decode
_marker = msgspec.msgpack.Decoder(Marker).decode


def encode_transaction_open(
    producer_id: int,
    epoch: int,
    number: int,
    partitions: Sequence[tuple[TopicId, int]],
    checkpoints: Sequence[StagedCheckpoint] = (),
    acknowledgements: Sequence[Acknowledgement] = (),
) -> bytes:
    wanted = [(int(topic), partition) for topic, partition in partitions]
    if acknowledgements:
        return _encode(
            _AcknowledgingOpen(producer_id, epoch, number, wanted, list(checkpoints), list(acknowledgements))
        )
    return _encode(TransactionOpen(producer_id, epoch, number, wanted, list(checkpoints)))


def encode_marker(
    producer_id: int, epoch: int, number: int, timestamp_ms: int, *, commit: bool, unless_whole: bool = False
) -> bytes:
    head = _encode(Marker(producer_id, epoch, number, commit, unless_whole))
    return b"".join((_LENGTH.pack(len(head)), head, control_batch(producer_id, epoch, timestamp_ms, commit=commit)))


def control_batch(producer_id: int, epoch: int, timestamp_ms: int, *, commit: bool) -> bytes:
    """Return the batch that ends a transaction in a partition (KIP-98)."""
    record = (_CONTROL_KEY.pack(0, commit), _CONTROL_VALUE.pack(0, 0), (), timestamp_ms)
    plain = encode_batch([record], producer_id=producer_id, producer_epoch=epoch, base_sequence=-1)
    out = bytearray(plain)
    out[:HEADER_BYTES] = HEADER.pack(*parse_header(plain)._replace(attributes=_CONTROL))
    sign(out)
    return bytes(out)


def apply_open(state: GroupState, body: Buffer) -> Verdict:
    """Apply TRANSACTION_OPEN, completely or not at all."""
    if (wanted := decode_or_none(_open, body)) is None:
        return _MALFORMED_OPEN
    if any(one.offset < 0 and not one.is_pending(state.level) for one in wanted.checkpoints):
        return _MALFORMED_OPEN
    partitions = [(TopicId(topic), partition) for topic, partition in wanted.partitions]
    try:
        fence = state.transactions.fences.get(wanted.producer_id)
        known = fence.parts if fence is not None and fence.number == wanted.number else {}
        new = sum(partition not in known for partition in set(partitions))
        state.transactions.check_open(wanted.producer_id, wanted.epoch, wanted.number, new, state.level)
        if any(partition not in state.partitions for partition in partitions):
            return errors.PARTITION_NOT_OPEN, ""
        if any(state.partitions[partition].mirror is not None for partition in partitions):
            return errors.TOPIC_MIRRORED, ""  # even the marker of an empty transaction would take an offset
        for partition in (*partitions, *[(one.topic, one.partition) for one in wanted.checkpoints]):
            check_not_frozen(state.partitions, *partition)
        if len(wanted.checkpoints) > CHECKPOINTS_MAX:
            raise CorgiError("invalid-argument", f"a transaction moves at most {CHECKPOINTS_MAX} checkpoints")
        staged = dict(_stage(state, wanted.producer_id, one) for one in wanted.checkpoints)
        acknowledgements = _stage_acknowledgements(state, wanted) if state.level >= levels.QUEUE_TRANSACTIONS else []
    except CorgiError as error:
        return error.kind.number, error.message
    state.transactions.open(
        wanted.producer_id, wanted.epoch, wanted.number, partitions, staged.items(), state.cursors, state.elapsed_ms
    )
    for key, cursor in staged.items():
        if cursor.owner_epoch == PENDING:  # it may have created the consumer group
            state.cursors.committed_ms[key.group] = state.elapsed_ms
    state.queue_transactions.stage(wanted.producer_id, acknowledgements)
    return _DONE


def _stage_acknowledgements(state: GroupState, opening: _AcknowledgingOpen) -> list[StagedAcknowledgement]:
    """Return the acknowledgements that the transaction has not staged yet. Raises CorgiError if one is not allowed."""
    transactions = state.queue_transactions
    new: dict[tuple[SettledKey, int], StagedAcknowledgement] = {}
    for wanted in opening.acknowledgements:
        key = SettledKey(wanted.group, TopicId(wanted.topic), wanted.partition)
        if not transactions.is_staged_by(opening.producer_id, key, wanted.offset):
            new[key, wanted.offset] = _stage_acknowledgement(state, key, Offset(wanted.offset), wanted.resets)
    if len(new) + len(transactions.staged.get(opening.producer_id, ())) > CHECKPOINTS_MAX:
        raise CorgiError("invalid-argument", f"a transaction acknowledges at most {CHECKPOINTS_MAX} messages")
    return list(new.values())


def _stage_acknowledgement(state: GroupState, key: SettledKey, offset: Offset, resets: int) -> StagedAcknowledgement:
    """Apply the checks of a settlement with results."""
    log = state.partitions.get((key.topic, key.partition))
    if log is None:
        raise CorgiError("partition-not-open")
    if not log.settings.queues:
        raise CorgiError("invalid-argument", "a transaction acknowledges single messages only on a topic with queues")
    check_not_frozen(state.partitions, key.topic, key.partition)
    if log.mirror is not None and key.group not in state.settled.own_groups(log):
        raise CorgiError("topic-mirrored")
    settled = state.settled.find(key)
    if settled is None or resets not in (-1, settled.resets):
        raise CorgiError("consumer-fenced", "the consumer group was reset or deleted after the message was delivered")
    if offset >= log.end:
        raise CorgiError("offset-out-of-range", f"cannot settle offset {offset}: the partition ends at {log.end}")
    if offset < log.start or settled.has(offset):
        raise CorgiError("checkpoint-moved", f"message {offset} is already settled")
    state.queue_transactions.check_not_staged(key, [(offset, offset + 1)])
    return StagedAcknowledgement(key, offset, settled.resets, settled.created_ms)


def _stage(state: GroupState, producer_id: int, wanted: StagedCheckpoint) -> tuple[CursorKey, Cursor]:
    """Return the cursor as it will be after the commit. Raises CorgiError if the move is not allowed."""
    key = CursorKey(wanted.group, TopicId(wanted.topic), wanted.partition, wanted.slice)
    check_ranges(wanted.offset, wanted.ranges)
    log = state.partitions.get((key.topic, key.partition))
    if log is None:
        raise CorgiError("partition-not-open")
    state.consumer_groups.check_may_commit(key.group, state.level)
    cursor = state.cursors.get(key)
    if wanted.version not in (-1, cursor.version):
        raise CorgiError("checkpoint-moved", f"the checkpoint has version {cursor.version}, not {wanted.version}")
    is_pending = wanted.is_pending(state.level)
    moved = state.cursors.move(
        key,
        (wanted.owner_epoch, wanted.member),
        (wanted.offset, wanted.ranges, wanted.metadata),
        end_for(log, beyond=wanted.beyond, level=state.level),
        state.log_time_ms,
        reset=wanted.reset,
        holder=producer_id,
        beside_pending=is_pending,
        level=state.level,
    )
    if is_pending:
        moved = moved._replace(owner_epoch=PENDING, member="")
    return key, moved if wanted.leader_epoch < 0 else moved._replace(leader_epoch=wanted.leader_epoch)


def _to_end(state: GroupState, wanted: Marker) -> Fence | None:
    """Return the open transaction that a marker ends, if any. Raises CorgiError if the marker is not allowed."""
    transactions = state.transactions
    if wanted.unless_whole and state.level >= levels.STAGED_TRANSACTIONS:
        transactions.check_incomplete(wanted.producer_id, wanted.epoch - 1, wanted.number)
    return transactions.check_end(wanted.producer_id, wanted.epoch, wanted.number)


def apply_marker(state: GroupState, value: Buffer, at: int, end: int) -> Verdict:
    """Apply the MARKER whose body is ``value[at:end]``. Repeating it has no effect."""
    if end - at < _LENGTH.size:
        return errors.INVALID_ARGUMENT, "a marker does not decode"
    (length,) = _LENGTH.unpack_from(value, at)
    batch_at = at + _LENGTH.size + length
    if batch_at + HEADER_BYTES > end:
        return errors.INVALID_ARGUMENT, "a marker does not decode"
    if (wanted := decode_or_none(_marker, value[at + _LENGTH.size : batch_at])) is None:
        return errors.INVALID_ARGUMENT, "a marker does not decode"
    header = parse_header(value, batch_at)
    if (
        header.length + LENGTH_OVERHEAD != end - batch_at
        or (header.magic, header.attributes, header.last_offset_delta, header.record_count) != (MAGIC, _CONTROL, 0, 1)
        or (header.producer_id, header.producer_epoch) != (wanted.producer_id, wanted.epoch)
    ):
        return errors.INVALID_ARGUMENT, "a marker has an invalid control batch"
    try:
        fence = _to_end(state, wanted)
    except CorgiError as error:
        return error.kind.number, error.message
    if fence is not None:
        _append_markers(state, fence, wanted, batch_at, end - batch_at, header.max_timestamp)
        for key, offset in state.queue_transactions.end(state.settled, wanted.producer_id, commit=wanted.commit):
            state.record_ending(key, (offset, offset + 1), Reason.NO_RESULT)
        for cursor_key, cursor in fence.staged.items():
            state.cursors.release(cursor_key, wanted.producer_id)
            if wanted.commit and (cursor_key.topic, cursor_key.partition) in state.partitions:
                state.cursors.commit_staged(cursor_key, cursor._replace(log_time_ms=state.log_time_ms))
                if state.level >= levels.IDLE_GROUPS:
                    state.cursors.committed_ms[cursor_key.group] = state.elapsed_ms
    state.transactions.end(wanted.producer_id, wanted.epoch, wanted.number, state.elapsed_ms)
    return _DONE


def _append_markers(state: GroupState, fence: Fence, marker: Marker, at: int, length: int, time_ms: int) -> None:
    """Append the control batch to each partition that has a batch of the transaction."""
    for key, first in fence.parts.items():
        log = state.partitions.get(key)
        if first < 0 or log is None or log.transactions is None:
            continue
        state.moved(log)
        last = log.append(state.applied, at, length, 1, time_ms, state.epoch)
        state.stored += 1
        log.transactions.open.pop(marker.producer_id, None)
        if not marker.commit:
            log.transactions.abort(marker.producer_id, first, last)
        elif log.settings.results_group:
            state.dedup_ids.committed(log.topic, log.partition, first)
        if state.tracks_void(log):
            state.queue_transactions.decided(state.settled, log, marker.producer_id, last, commit=marker.commit)
