"""The history in `__checkpoints`: how traces decode it, and the records that exist only for them (feature level 3).

A trace note has its own key kind and changes no state. A detailed checkpoint is an ordinary checkpoint with one more
trailing field, which the state machine ignores.
"""

from typing import Any, NamedTuple

import msgspec

from corgi.base.cluster.command import Buffer
from corgi.base.jobs import legacy_settlements
from corgi.base.jobs.trace_records import CommitDetail, FailedAttempt
from corgi.base.records import encode_batch, read_batch
from corgi.base.support.offset_ranges import Ranges
from corgi.core.state.consumers.cursors import SETTLEMENT, CheckpointKey, CheckpointRecord, CursorKey
from corgi.core.state.queues.settlement_records import Settlement

TRACE_NOTE = 3  # the key kind


class TraceNote(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Failed attempts, or the detail of a commit that a transaction made, which leaves no checkpoint record.

    A client may send a note twice when a reply is lost. Both copies have the same ``id``.
    """

    id: str
    by: str
    failures: tuple[FailedAttempt, ...] = ()
    commit: CommitDetail | None = None


class DeletionNote(TraceNote, frozen=True, array_like=True, gc=False):
    """A note of messages that were deleted while the consumer group did not exist. Every note decodes as this type."""

    deleted: Ranges = ()


class DetailedCheckpoint(CheckpointRecord, frozen=True, array_like=True, gc=False):
    """A checkpoint with its detail. Every checkpoint decodes as this type."""

    detail: CommitDetail | None = None


class HistoryRecord(NamedTuple):
    """A record of `__checkpoints`. ``body`` is None if it deletes the consumer group's state in the partition.

    A Kafka client's negative offset counts as a deletion, because it does not say where the consumer group continues.
    """

    timestamp: int
    key: CheckpointKey
    body: DetailedCheckpoint | Settlement | TraceNote | None


_encode = msgspec.msgpack.Encoder().encode
_decode_key = msgspec.msgpack.Decoder(CheckpointKey).decode
_decode_checkpoint = msgspec.msgpack.Decoder(DetailedCheckpoint).decode
_decode_settlement = msgspec.msgpack.Decoder(Settlement).decode
_decode_note = msgspec.msgpack.Decoder(DeletionNote).decode


def with_detail(record: CheckpointRecord, detail: CommitDetail) -> DetailedCheckpoint:
    """Return ``record`` with ``detail`` appended."""
    fields: tuple[Any, ...] = (*msgspec.structs.astuple(record), detail)
    return DetailedCheckpoint(*fields)


def encode_note(key: CursorKey, note: TraceNote, timestamp_ms: int) -> bytes:
    """Return the batch to append to `__checkpoints` in the Paxos group of the partition."""
    return encode_batch([(_encode(CheckpointKey(TRACE_NOTE, *key)), _encode(note), (), timestamp_ms)])


def read_history(timestamp: int, key: bytes | None, value: bytes | None) -> HistoryRecord | None:
    """Decode a record of `__checkpoints`, or return None if this release does not understand it."""
    try:
        decoded = _decode_key(key or b"")
        if value is None:
            return HistoryRecord(timestamp, decoded, None)
        if decoded.kind == SETTLEMENT:
            return HistoryRecord(timestamp, decoded, legacy_settlements.decode_record(_decode_settlement(value)))
        if decoded.kind == TRACE_NOTE:
            return HistoryRecord(timestamp, decoded, _decode_note(value))
        checkpoint = _decode_checkpoint(value)
        return HistoryRecord(timestamp, decoded, checkpoint if checkpoint.offset >= 0 else None)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None


def read_history_batch(batch: Buffer) -> HistoryRecord | None:
    """Decode the only record of a batch that the state machine has accepted."""
    record = read_batch(batch, checked=True)[0]
    return read_history(record.timestamp, record.key, record.value)
