"""Records in `__checkpoints` that exist for traces (feature level 3).

A trace note has its own key kind and changes no state. A detailed checkpoint is an ordinary checkpoint with one more
trailing field, which the state machine ignores.
"""

from __future__ import annotations

import msgspec

from corgi.base.records import encode_batch
from corgi.base.trace_records import CommitDetail, FailedAttempt
from corgi.state.cursors import CheckpointKey, CheckpointRecord, CursorKey

TRACE_NOTE = 3  # the key kind


class TraceNote(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Failed attempts, or the detail of a commit that a transaction made, which leaves no checkpoint record.

    A client may send a note twice when a reply is lost. Both copies have the same ``id``.
    """

    id: str
    by: str
    failures: tuple[FailedAttempt, ...] = ()
    commit: CommitDetail | None = None


class DetailedCheckpoint(CheckpointRecord, frozen=True, array_like=True, gc=False):
    """A checkpoint with its detail. Every checkpoint decodes as this type."""

    detail: CommitDetail | None = None


_encode = msgspec.msgpack.Encoder().encode


def with_detail(record: CheckpointRecord, detail: CommitDetail) -> DetailedCheckpoint:
    """Return ``record`` with ``detail`` appended."""
    return DetailedCheckpoint(*(*msgspec.structs.astuple(record), detail))


def encode_note(key: CursorKey, note: TraceNote, timestamp_ms: int) -> bytes:
    """Return the batch to append to `__checkpoints` in the Paxos group of the partition."""
    return encode_batch([(_encode(CheckpointKey(TRACE_NOTE, *key)), _encode(note), (), timestamp_ms)])
