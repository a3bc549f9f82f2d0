"""Timers: messages that are stored but not yet published. This state is derived only from the batches in `__delay`.

A record's key is the timer's id, chosen by the client. Its value holds the due time, the destination partition and the
batch to publish. A record without a value ends the timer. The message is published in the same command, which is
refused if the timer has already ended. So each message is published once, and is invisible until then.

Ended ids are remembered with their outcome for REMEMBERED_MS, and until the retry horizon.
A client that repeats a request after a lost reply therefore does not start the timer again, and learns whether a
cancellation came too late.

An id that the application has named (``base.jobs.origin_headers``) is not remembered, so it can be used again at once.
A deduplication entry protects its request against retries instead, and the TIMERS_AT guard protects its successor
against a late release or cancellation. From feature level 7 a name applies to one partition, and from level 11 to one
message key (``timer_keys``).

A client may send many timers for one key at once, and retries can reorder them. Each record can therefore name its
predecessor. It is refused unless the predecessor was stored first and is not due later.

From feature level 6, a record can end a timer and start one for each of its messages (``timer_parts``).

Invariant: pending and remembered ids together never exceed TIMERS_MAX in a Paxos group, except in a standby
(``state.mirroring.copied_jobs``).
"""

import struct
from collections.abc import Iterable
from typing import NamedTuple

from corgi.base import levels
from corgi.base.batches.batch import ATTRIBUTE_CODEC, parse_header
from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.origin_headers import is_named, without_key
from corgi.base.levels import Level
from corgi.base.records import Header, encode_batch, iter_batch, read_batch
from corgi.core.state.delays.keyed_timers import plain_key
from corgi.core.state.delays.timer_history import Ended, TimerHistory
from corgi.core.state.delays.timer_keys import is_topic_key, name_holders, public_id
from corgi.core.state.delays.timer_parts import POSITION_BYTES, part_ids
from corgi.core.state.delays.timer_sizes import TimerSizes
from corgi.core.state.delays.timer_table import Timer, TimerTable, firing_key

TIMERS_MAX = 10_000_000  # in one Paxos group
ID_BYTES_MAX = 64
ADDED_MAX = 10_000  # keys that wait for the release service; beyond this it reads the table instead
_HEAD = struct.Struct(">QII")  # due time, topic, partition
_CANCELLED = "cancelled"  # header of a record that ends a timer without publishing its message
_AFTER = "after"  # header with the id of the predecessor; from levels.ORDERED_TIMERS on
_PARTS = "parts"  # header of a record that splits a timer: the number of its messages; from levels.SPLIT_TIMERS on
_FORGOTTEN = Ended(0, cancelled=False)  # the end of a named timer


class Parts(NamedTuple):
    """The timers into which one is split. In ``Changes``, this is stored under the first of the ``ids``."""

    ids: list[bytes]
    timer: Timer


Changes = dict[bytes, Timer | Ended | Parts]


def encode_timer(
    id_: bytes, due_ms: int, topic: TopicId, partition: int, batch: Buffer, timestamp_ms: int, after: bytes = b""
) -> bytes:
    """Return the batch for `__delay` that starts a timer. ``after`` is the id of its predecessor, if it has one."""
    return encode_batch([timer_record(id_, due_ms, topic, partition, batch, timestamp_ms, after)])


def timer_record(
    id_: bytes, due_ms: int, topic: TopicId, partition: int, batch: Buffer, timestamp_ms: int, after: bytes = b""
) -> tuple[bytes, bytes, tuple[Header, ...], int]:
    """Return the record that starts a timer, in the form that ``encode_batch`` takes."""
    return (
        id_,
        b"".join((_HEAD.pack(due_ms, topic, partition), batch)),
        ((_AFTER, after),) if after else (),
        timestamp_ms,
    )


def encode_ended(ids: Iterable[bytes], timestamp_ms: int, *, cancelled: bool) -> bytes:
    """Return the batch for `__delay` that ends timers."""
    headers = ((_CANCELLED, None),) if cancelled else ()
    return encode_batch([(id_, None, headers, timestamp_ms) for id_ in ids])


def encode_split(timers: Iterable[tuple[bytes, int]], timestamp_ms: int) -> bytes:
    """Return the batch for `__delay` that splits timers, given their ids and how many messages each has."""
    return encode_batch([(id_, None, ((_PARTS, count.to_bytes(4, "big")),), timestamp_ms) for id_, count in timers])


def is_valid_key(key: bytes) -> bool:
    return 0 < len(key) <= ID_BYTES_MAX or 0 < len(without_key(public_id(key))) <= ID_BYTES_MAX


def is_splittable(id_: bytes) -> bool:
    return len(id_) + POSITION_BYTES <= ID_BYTES_MAX and not is_named(id_)


def part_count(record: DecodedRecord) -> int:
    """Return the number of parts into which a tombstone splits its timer, or 0."""
    for name, count in record.headers:
        if name == _PARTS:
            return int.from_bytes(count or b"", "big")
    return 0


def message_count(record: Buffer) -> int:
    """Return the number of messages in the value of a timer's record."""
    return parse_header(record, _HEAD.size).record_count


def head_of(record: Buffer) -> tuple[int, int, int]:
    """Return the due time, topic and partition in the value of a timer's record."""
    return _HEAD.unpack_from(record)


def timer_of(record: Buffer, offset: Offset) -> Timer:
    """Return the timer that a record at this offset starts. Raises CorgiError "invalid-argument"."""
    if len(record) < _HEAD.size:
        raise CorgiError("invalid-argument", "a record of __delay is not a valid timer")
    due_ms, topic, partition = _HEAD.unpack_from(record)
    return Timer(offset, due_ms, TopicId(topic), partition)


def is_cancellation(record: DecodedRecord) -> bool:
    """Return whether a tombstone cancels its timer, as opposed to recording that the timer fired."""
    return any(name == _CANCELLED for name, _ in record.headers)


def message_of(record: Buffer) -> memoryview:
    """Return the batch in the value of a timer's record."""
    return memoryview(record)[_HEAD.size :]


def message_key(batch: Buffer) -> bytes | None:
    """Return the key to which a timer's name applies: that of its first message. Raises CorgiError."""
    return next((record.key for record in iter_batch(batch, checked=True)), None)


class Timers:
    """The timers of one Paxos group.

    Attributes:
        by_id: The pending timers.
        history: The timers that ended recently.
        added: The firing keys of the timers added since the release service last took them. Not replicated.
        renewed: Whether ``added`` is incomplete, because it overflowed or a snapshot was installed. Not replicated.
        unsplit: Whether there may be timers that can be split now. Not replicated.
        measured: The sizes of the timers, only for the topics that ``sizes_of`` was called for. Not replicated.
    """

    __slots__ = ("added", "by_id", "history", "measured", "renewed", "unsplit")

    def __init__(self) -> None:
        self.by_id = TimerTable()
        self.history = TimerHistory()
        self.added: list[bytes] = []
        self.renewed = False
        self.unsplit = False
        self.measured: dict[TopicId, TimerSizes] = {}

    def sizes_of(self, topic: TopicId) -> TimerSizes:
        """Return the sizes of a topic's timers, and keep them up to date for as long as it has any."""
        if topic not in self.measured:
            self.measured[topic] = TimerSizes(self.by_id, topic)
        return self.measured[topic]

    def ask_for_split(self) -> None:
        """Have the release service read the table again, and look for timers with several messages."""
        self.renewed = True
        self.unsplit = True

    def stage(self, batch: Buffer, base_offset: Offset, elapsed_ms: int, level: Level, horizon_ms: int) -> Changes:
        """Return the changes that a batch would make.

        Raises:
            CorgiError: The same on every replica. "unsettled" if a new timer's id is in use or an ended timer is not
                pending, "out-of-order-sequence" if a predecessor is missing, "overloaded" at TIMERS_MAX.
        """
        header = parse_header(batch)
        if header.attributes & ATTRIBUTE_CODEC:
            raise CorgiError("corrupt-batch", "batches of __delay must not be compressed")
        self.history.expire(min(elapsed_ms - levels.remembered_ms(level), horizon_ms))
        changes: Changes = {}
        parts: set[bytes] = set()  # their ids
        started = 0
        for offset, record in enumerate(read_batch(batch), base_offset):
            id_, value = record.key or b"", record.value
            if not is_valid_key(id_) or (value is not None and len(value) < _HEAD.size):
                raise CorgiError("invalid-argument", "a record of __delay is not a valid timer")
            pending = id_ in self.by_id
            if id_ in changes or id_ in parts or (not pending if value is None else pending or id_ in self.history):
                raise CorgiError("unsettled", "the timer has ended, or exists already")
            if value is None:
                reusable = level >= levels.DATA_RECORDS and is_named(id_)
                changes[id_] = _FORGOTTEN if reusable else Ended(elapsed_ms, is_cancellation(record))
                if record.headers and level >= levels.SPLIT_TIMERS:
                    started += self._stage_parts(id_, part_count(record), changes, parts)
                continue
            if level >= levels.PARTITION_TIMER_NAMES and is_named(id_):
                self._check_name(id_, value, level)
            due_ms, topic, partition = _HEAD.unpack_from(value)
            if record.headers and level >= levels.ORDERED_TIMERS:
                self._check_predecessor(record.headers, due_ms)
            changes[id_] = Timer(Offset(offset), due_ms, TopicId(topic), partition)
            started += 1
        if started and len(self.by_id) + len(self.history) + started > TIMERS_MAX:
            raise CorgiError("overloaded", f"a Paxos group holds at most {TIMERS_MAX} timers")
        return changes

    def destinations(self, changes: Changes) -> set[tuple[TopicId, int]]:
        """Return the partitions of the timers that staged changes start or end. Parts have that of their whole."""
        timers = [change if isinstance(change, Timer) else self.by_id.get(id_) for id_, change in changes.items()]
        return {(timer.topic, timer.partition) for timer in timers if timer is not None}

    def commit(self, changes: Changes, batch_bytes: int = 0) -> dict[bytes, Timer | None]:
        """Apply the staged changes of a batch, and return the argument with which ``roll_back`` undoes them."""
        self.history.free(2 * len(changes))  # faster than ids are added, so expired ids cannot pile up
        before: dict[bytes, Timer | None] = {}
        for id_, change in changes.items():
            if isinstance(change, Timer):
                before[id_] = None
                self._add(id_, change)
            elif isinstance(change, Parts):
                before.update(dict.fromkeys(change.ids))
                self._add_parts(change)
            else:
                before[id_] = self.by_id.pop(id_)
                if change is not _FORGOTTEN:
                    self.history.add(id_, change)
        if self.measured:
            self._update_sizes(changes, before, batch_bytes)
        return before

    def roll_back(self, before: dict[bytes, Timer | None]) -> None:
        """Undo the most recent ``commit``."""
        for id_, timer in reversed(before.items()):
            if timer is None:
                self._forget_sizes(self.by_id.pop(id_))
            else:
                self._forget_sizes(timer)
                if id_ in self.history:
                    self.history.remove_last(id_)
                self._add(id_, timer)

    def copy(self, id_: bytes, timer: Timer | None) -> None:
        """Set or remove a timer of a mirrored partition. The release service learns of it at the promotion."""
        self._forget_sizes(self.by_id.pop(id_))
        self._forget_sizes(timer)
        if timer is not None and id_ not in self.history:
            self.by_id.add(id_, timer)

    def set_time_back(self, log_time_ms: int) -> None:
        self.history.set_time_back(log_time_ms)

    def _update_sizes(self, changes: Changes, before: dict[bytes, Timer | None], batch_bytes: int) -> None:
        ended_bytes = 0  # of the previous change; parts directly follow the end of their whole
        for id_, change in changes.items():
            if isinstance(change, Timer):
                if change.topic in self.measured:
                    self.measured[change.topic].add(id_, batch_bytes // len(changes))
            elif isinstance(change, Parts):
                if not ended_bytes:  # the scan had not reached the whole, and does not know the parts
                    self._forget_sizes(change.timer)
                elif change.timer.topic in self.measured:
                    self.measured[change.timer.topic].add(change.ids[-1], ended_bytes)
            elif (timer := before[id_]) is not None and timer.topic in self.measured:
                ended_bytes = self.measured[timer.topic].pop(id_)
                if timer.topic not in self.by_id.counts:
                    del self.measured[timer.topic]

    def _forget_sizes(self, timer: Timer | None) -> None:
        """Have the next measurement of a timer's topic start again."""
        if timer is not None:
            self.measured.pop(timer.topic, None)

    def _stage_parts(self, id_: bytes, count: int, changes: Changes, parts: set[bytes]) -> int:
        """Add the parts of a pending timer to ``changes`` and their ids to ``parts``, and return their number."""
        timer = self.by_id.get(id_) if count else None
        if timer is None:
            return 0
        if count > TIMERS_MAX or not is_splittable(id_):
            raise CorgiError("invalid-argument", "the timer cannot be split")
        ids = part_ids(id_, count)
        if not changes.keys().isdisjoint(ids) or self.by_id.has_any(ids) or self.history.has_any(ids):
            raise CorgiError("unsettled", "the timer has ended, or exists already")
        changes[ids[0]] = Parts(ids, timer)
        parts.update(ids)
        return count

    def _add_parts(self, parts: Parts) -> None:
        keys = self.by_id.add_parts(parts.ids, parts.timer)
        if len(self.added) + len(keys) <= ADDED_MAX:
            self.added += keys
        else:
            self.renewed = True

    def _add(self, id_: bytes, timer: Timer) -> None:
        self.by_id.add(id_, timer)
        if len(self.added) < ADDED_MAX:
            self.added.append(firing_key(id_, timer))
        else:
            self.renewed = True

    def _check_name(self, key: bytes, record: Buffer, level: Level) -> None:
        must_be_keyless = level >= levels.KEYED_TIMER_NAMES and plain_key(key) == key
        if is_topic_key(key) or (must_be_keyless and message_key(message_of(record)) is not None):
            raise CorgiError("unsettled", "the timer was named under an earlier feature level")
        if name_holders(self.by_id, key):
            raise CorgiError("unsettled", "the timer exists already")

    def _check_predecessor(self, headers: Iterable[Header], due_ms: int) -> None:
        for name, id_ in headers:
            if name == _AFTER and id_ and id_ not in self.history:
                predecessor = self.by_id.get(id_)
                if predecessor is None or predecessor.due_ms > due_ms:
                    raise CorgiError("out-of-order-sequence", "the timer's predecessor is not stored, or is due later")
