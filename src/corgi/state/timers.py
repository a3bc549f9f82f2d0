"""Timers: messages that are stored and not published yet. A view of `__delay/i`, made of nothing but the batches there.

A record's key is the timer's id, which its client has chosen; its value says when the message is due and where it goes,
and holds the batch to publish. A record without a value ends the timer. Whoever publishes the message does so in the
same command, which is refused if the timer is over: so each is published once, and nobody reads it before.

Ids that are over are remembered for a while, and how: a client that asks again, because an answer was lost, starts
nothing anew, and learns whether it came too late.

Invariant: what a Paxos group keeps here is bounded in number.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from corgi.base.batch import ATTRIBUTE_CODEC, parse_header
from corgi.base.command import Buffer
from corgi.base.compiled_codec import DecodedRecord
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.records import encode_batch, read_batch
from corgi.state.timer_table import Timer, TimerTable

TIMERS_MAX = 10_000_000  # in one Paxos group
ID_BYTES_MAX = 64
REMEMBERED_MS = 60_000
SOON_MS = 60_000  # those that are due by then take more memory and less time
_HEAD = struct.Struct(">QII")  # due, topic, partition


class Over(NamedTuple):
    """``cancelled``: or else published. ``since_ms``: log time."""

    since_ms: int
    cancelled: bool


Changes = dict[bytes, Timer | Over]
_CANCELLED = "cancelled"  # the header of a record that ends a timer without its message


def encode_timer(id_: bytes, due_ms: int, topic: TopicId, partition: int, batch: Buffer, timestamp_ms: int) -> bytes:
    """The batch to append to `__delay/i`."""
    return encode_batch([timer_record(id_, due_ms, topic, partition, batch, timestamp_ms)])


def timer_record(
    id_: bytes, due_ms: int, topic: TopicId, partition: int, batch: Buffer, timestamp_ms: int
) -> tuple[bytes, bytes, tuple[()], int]:
    """One record of such a batch, as ``encode_batch`` takes it."""
    return id_, b"".join((_HEAD.pack(due_ms, topic, partition), batch)), (), timestamp_ms


def encode_over(ids: list[bytes], timestamp_ms: int, *, cancelled: bool) -> bytes:
    """The batch that ends timers."""
    headers = ((_CANCELLED, None),) if cancelled else ()
    return encode_batch([(id_, None, headers, timestamp_ms) for id_ in ids])


def head_of(record: Buffer) -> tuple[int, int, int]:
    """Return the due time, topic and partition in the value of a timer's record."""
    return _HEAD.unpack_from(record)


def is_cancellation(record: DecodedRecord) -> bool:
    """Return whether a tombstone cancels its timer, as opposed to recording that the timer fired."""
    return any(name == _CANCELLED for name, _ in record.headers)


def message_of(record: Buffer) -> memoryview:
    """The batch in the value of a timer's record."""
    return memoryview(record)[_HEAD.size :]


class Timers:
    """Those of one Paxos group. ``over``: ids that are remembered; ``changed``: since somebody looked, or ``renewed``:
    all of them."""

    __slots__ = ("by_id", "changed", "over", "renewed")

    def __init__(self) -> None:
        self.by_id = TimerTable()
        self.renewed = False
        self.over: dict[bytes, Over] = {}
        self.changed: dict[bytes, None] = {}

    def stage(self, batch: Buffer, base_offset: Offset, log_time_ms: int) -> Changes:
        """What a batch would change. Raises CorgiError, alike on every replica; "unsettled" for a timer that is there
        already, or is over."""
        if parse_header(batch).attributes & ATTRIBUTE_CODEC:
            raise CorgiError("corrupt-batch", "batches of __delay are not compressed")
        self._forget(log_time_ms)
        changes: Changes = {}
        for offset, record in enumerate(read_batch(batch), base_offset):
            id_, value = record.key or b"", record.value
            if not 1 <= len(id_) <= ID_BYTES_MAX or (value is not None and len(value) < _HEAD.size):
                raise CorgiError("invalid-argument", "a record of __delay names no timer")
            there = id_ in self.by_id
            if (not there or id_ in changes) if value is None else (there or id_ in self.over or id_ in changes):
                raise CorgiError("unsettled", "the timer is over, or is there already")
            if value is None:
                changes[id_] = Over(log_time_ms, any(name == _CANCELLED for name, _ in record.headers))
                continue
            due_ms, topic, partition = _HEAD.unpack_from(value)
            changes[id_] = Timer(Offset(offset), due_ms, TopicId(topic), partition)
        new = sum(isinstance(change, Timer) for change in changes.values())
        if new and len(self.by_id) + len(self.over) + new > TIMERS_MAX:
            raise CorgiError("overloaded", f"a Paxos group keeps at most {TIMERS_MAX} timers")
        return changes

    def commit(self, changes: Changes, log_time_ms: int) -> dict[bytes, Timer | None]:
        """Make ``changes`` true; returns what ``take_back`` needs."""
        before: dict[bytes, Timer | None] = {}
        for id_, change in changes.items():
            before[id_] = self.by_id.pop(id_)
            if isinstance(change, Timer):
                self.by_id.add(id_, change, soon=change.due_ms - log_time_ms < SOON_MS)
            else:
                self.over[id_] = change
            self.changed[id_] = None
        return before

    def take_back(self, before: dict[bytes, Timer | None]) -> None:
        for id_, timer in before.items():
            self.over.pop(id_, None)
            self.by_id.pop(id_)
            if timer is not None:
                self.by_id.add(id_, timer)
            self.changed[id_] = None

    def set_time_back(self, log_time_ms: int) -> None:
        self.over = {id_: over._replace(since_ms=min(over.since_ms, log_time_ms)) for id_, over in self.over.items()}

    def _forget(self, log_time_ms: int) -> None:
        while self.over:
            id_, over = next(iter(self.over.items()))
            if log_time_ms - over.since_ms < REMEMBERED_MS:
                return
            del self.over[id_]
