"""Decoding of the records of `__checkpoints`, the history of all consumer groups.

The nodes define these records, and their code is not part of the client's distribution. Each type here declares the
leading fields that the client reads; later fields are ignored. A test compares the two definitions.
"""

from typing import NamedTuple

import msgspec

from corgi.base.jobs import legacy_settlements
from corgi.base.jobs.queue_controls import ControlChange
from corgi.base.jobs.settlements import Cause
from corgi.base.jobs.trace_records import CommitDetail, FailedAttempt
from corgi.client.messages import Message

SETTLEMENT, TRACE_NOTE = 2, 3  # kinds of key; any other is a checkpoint


class CheckpointKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The consumer group and the partition that a record is about."""

    kind: int
    group: str
    topic: int
    partition: int
    slice: int


class Checkpoint(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A committed offset."""

    owner_epoch: int
    member: str
    offset: int
    ranges: tuple[tuple[int, int], ...] = ()
    metadata: str = ""
    reset: bool = False
    leader_epoch: int = -1
    beyond: bool = False
    detail: CommitDetail | None = None


class Settlement(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A change to the settled messages of a topic with queues."""

    done: tuple[tuple[int, int], ...] = ()
    tries: tuple[tuple[int, int, int], ...] = ()
    reopened: tuple[int, ...] = ()
    joined: tuple[tuple[str, int], ...] = ()
    left: tuple[str, ...] = ()
    start: int = -1
    once: bool = False
    given: tuple[tuple[int, int, int], ...] = ()
    by: str = ""
    why: tuple[tuple[int, str], ...] = ()
    reset: int = -1
    controls: ControlChange | None = None
    holder: int = 0
    if_locked: bool = False
    resets: int = -1
    shift_ms: int = 0
    leased: tuple[tuple[int, int, int, int], ...] = ()  # the first offset, the end, the deadline and the attempt
    cause: int = Cause.CONSUMER
    verdicts: tuple[tuple[int, int], ...] = ()
    exact_by: str | None = None


class TraceNote(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Failed attempts, or the detail of a commit that a transaction made. It may be stored twice, with one ``id``."""

    id: str
    by: str
    failures: tuple[FailedAttempt, ...] = ()
    commit: CommitDetail | None = None


class HistoryRecord(NamedTuple):
    """A decoded record."""

    timestamp: int
    key: CheckpointKey
    body: Checkpoint | Settlement | TraceNote


_decode_key = msgspec.msgpack.Decoder(CheckpointKey).decode
_decode_checkpoint = msgspec.msgpack.Decoder(Checkpoint).decode
_decode_settlement = msgspec.msgpack.Decoder(Settlement).decode
_decode_note = msgspec.msgpack.Decoder(TraceNote).decode


def read_history(message: Message[bytes]) -> HistoryRecord | None:
    """Decode a record. Return None for a deletion, or if this release does not understand it."""
    try:
        key, value = _decode_key(message.key or b""), message.value or b""
        if key.kind == SETTLEMENT:
            return HistoryRecord(message.timestamp, key, legacy_settlements.decode_record(_decode_settlement(value)))
        if key.kind == TRACE_NOTE:
            return HistoryRecord(message.timestamp, key, _decode_note(value))
        return HistoryRecord(message.timestamp, key, _decode_checkpoint(value))
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
