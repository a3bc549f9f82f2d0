"""The messages that one attachment holds, and their order. The SDK's workers and the gateway's streams share this.

The leader can deliver several messages of a key at once. They form a *line*, whose first message is its *head*. A
message without a key, or of a key with a concurrency above one, has no line and counts as a head.

Invariants: only a head can be ready. The started messages of a line precede its other messages.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Container, Iterable, Sequence
from itertools import dropwhile, repeat
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple, Self, cast

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.job_headers import priority_of
from corgi.base.records import read_batch
from corgi.client.consume.delivered import DETACHED, Delivered, Holder, Settler
from corgi.client.core.queue_workers import QueueWorkers, WorkerSpec
from corgi.wire.queue_messages import Taken

RESERVED, STARTED, REPORTED = range(3)  # the states of a message; the leader has heard of a reported start

MANY = 8  # from this many messages on, a loop in C is faster than one in Python

_offset_of, _timestamp_of, _key_of, _value_of, _headers_of = map(
    attrgetter, ("offset", "timestamp", "key", "value", "headers")
)

Lane = bytes | int  # names a message's queue: its key, or its offset if it has no line


class CrashRecord(NamedTuple):
    """How many workers have died while they ran a message, and the longest that it had run by then."""

    times: int = 0
    longest_s: float = 0.0


NO_CRASHES = CrashRecord()


class QueueMessage[H: Holder = Holder](Delivered[Any], gc=True):
    """A message of a queue. The garbage collector tracks it, since it and its partition refer to each other."""

    if TYPE_CHECKING:
        held: H = ...  # type: ignore[assignment]
    lane: Lane = b""
    line: Any = None  # the list of its queue's messages that are held here
    ready_since: int = 0
    state: int = RESERVED
    handed_over: bool = False  # it was settled or extended with its receipt
    rejected: bool = False  # the leader was asked to dead-letter it
    committing: bool = False  # its handler has ended, and its results are being stored
    lapsed: bool = False  # it has started, and may since have been delivered to another consumer
    crashes: CrashRecord = NO_CRASHES  # of a suspect
    forgiven: int = 0  # the failed attempts that do not count, because its flow has stored a step since

    @property
    def is_head(self) -> bool:
        return not self.line or self.line[0] is self

    def with_followers(self) -> list[Self]:
        """Return this message and those after it in its line."""
        return list(dropwhile(lambda other: other is not self, self.line)) if self.line else [self]


class HeldMessages[H: Holder](ABC):
    """The ``Listener`` of one attachment, and the ``held`` of its messages. ``H`` is the subclass.

    Attributes:
        keeper: The settler of its messages, if the application receives these and not copies.
        open: The leased and unsettled messages, by offset.
        ready: The heads that may start, in order.
    """

    def __init__(self, workers: QueueWorkers, topic: str, spec: WorkerSpec) -> None:
        self.keeper: Settler = DETACHED
        self.topic = topic
        self.open: dict[int, QueueMessage[H]] = {}
        self.ready: deque[QueueMessage[H]] = deque()
        self._lines: dict[Lane, list[QueueMessage[H]]] = {}
        self.work = workers.begin(spec, self)

    def has(self, message: Delivered[Any]) -> bool:
        """Return whether this very object is leased. After a lost lease, a new object can have the same offset."""
        return self.open.get(message.offset) is message

    def waiting_followers(self) -> list[QueueMessage[H]]:
        """Return the messages that wait after a head."""
        return [message for line in self._lines.values() for message in line[1:] if message.state == RESERVED]

    def admit(self, delivery: Taken, payload: memoryview, skipped: Container[Lane] = ()) -> None:
        """Add the messages of a delivery, except those of the ``skipped`` queues."""
        records: list[Any] = []
        at = 0
        for length in delivery.lengths:
            records += read_batch(payload[at : at + length], checked=True)
            at += length
        is_usual = not (delivery.tries or delivery.unordered or delivery.orphans or skipped)
        if is_usual and len(records) >= MANY and self._admit_new(records):
            return
        tries, unordered, suspects = dict(delivery.tries), frozenset(delivery.unordered), frozenset(delivery.orphans)
        topic, partition, leased, lines = self.topic, self.work.spec.partition, self.open, self._lines
        crashes = _crashes_in(delivery) if suspects else {}
        holder, heads = cast("H", self), []
        for record in records:
            offset, key, value = record.offset, record.key, record.value
            lane = offset if key is None or offset in unordered else key
            if offset in leased or lane in skipped:
                continue
            attempt = 1 + tries[offset] if offset in tries else 1
            message = leased[offset] = QueueMessage(
                topic, partition, offset, record.timestamp, key, value, tuple(record.headers), attempt, holder, None,
                value, offset in suspects, False, lane,
            )  # fmt: skip
            if offset in crashes:
                message.crashes = crashes[offset]
            if lane in lines:
                message.line = lines[lane]
                message.line.append(message)
                continue
            if lane is key:
                message.line = lines[lane] = [message]
            heads.append(message)
        self.reached_head(heads)

    def _admit_new(self, records: Sequence[Any]) -> bool:
        """Add first attempts with little work for each, unless one is already held or only some have keys."""
        offsets, keys, values = (list(map(field, records)) for field in (_offset_of, _key_of, _value_of))
        keyless = keys.count(None)
        if 0 < keyless < len(keys) or not self.open.keys().isdisjoint(offsets):
            return False
        messages = list(map(
            QueueMessage, repeat(self.topic), repeat(self.work.spec.partition), offsets, map(_timestamp_of, records),
            keys, values, map(tuple, map(_headers_of, records)), repeat(1), repeat(self), repeat(None), values,
            repeat(False), repeat(False), offsets if keyless else keys,
        ))  # fmt: skip
        self.open.update(zip(offsets, messages, strict=True))
        self.reached_head(messages if keyless else self._line_up(messages))
        return True

    def _line_up(self, messages: list[QueueMessage[H]]) -> list[QueueMessage[H]]:
        """Append messages with keys to their lines, and return those that are heads."""
        lines, heads = self._lines, []
        for message in messages:
            line = message.line = lines.setdefault(message.lane, [])
            if not line:
                heads.append(message)
            line.append(message)
        return heads

    def advance(self, settled: Iterable[Any]) -> None:
        """Remove settled heads from their lines, so that their successors may start."""
        heads = []
        for message in settled:
            line = message.line
            if line and line[0] is message:  # otherwise its lease was lost
                del line[0]
                if not line:
                    del self._lines[message.lane]
                elif line[0].state == RESERVED:
                    heads.append(line[0])
        if heads:
            self.reached_head(heads)

    def forget(self, messages: Sequence[QueueMessage[H]]) -> None:
        """Remove held messages in any state and position. Those that remain move up in their lines."""
        gone = set(map(id, messages))
        self.work.spent.update([message.offset for message in messages if message.state != RESERVED])
        for message in messages:
            del self.open[message.offset]
        if any(message.state == RESERVED and message.is_head for message in messages):
            self.ready = deque([message for message in self.ready if id(message) not in gone])
        heads = []
        for lane, line in {message.lane: message.line for message in messages if message.line}.items():
            head = line[0]
            line[:] = [message for message in line if id(message) not in gone]
            if not line:
                del self._lines[lane]
            elif line[0] is not head and line[0].state == RESERVED:
                heads.append(line[0])
        if heads:
            self.reached_head(heads)

    def forget_all(self) -> None:
        self.work.spent.update(self.started(unreported=False))
        for line in self._lines.values():
            line.clear()
        self.open.clear()
        self.ready.clear()
        self._lines.clear()

    @abstractmethod
    def reached_head(self, messages: list[QueueMessage[H]]) -> None:
        """Classify new heads. Most are added to ``ready``."""

    # Listener

    def started(self, *, unreported: bool) -> Sequence[Offset]:
        states = (STARTED,) if unreported else (STARTED, REPORTED)
        messages = [message for message in list(self.open.values()) if message.state in states]
        if unreported:
            for message in messages:
                message.state = REPORTED
        return [Offset(message.offset) for message in messages]

    def held_unordered(self) -> Sequence[Offset]:
        messages = list(self.open.values())
        return [Offset(one.offset) for one in messages if one.line is None and one.key is not None]

    def queue_of(self, offset: Offset) -> tuple[bytes | None, int]:
        message = self.open.get(offset)
        if message is None:
            return None, 0
        return message.key, priority_of(message.headers)

    def attached(self) -> None:
        for message in self.open.values():
            if message.state == REPORTED:
                message.state = STARTED

    @abstractmethod
    def held(self) -> Sequence[Offset]: ...

    @abstractmethod
    def taken(self, message: Taken, payload: memoryview) -> None: ...

    @abstractmethod
    def withdraw(self) -> None: ...

    @abstractmethod
    def cancel(self, offsets: Sequence[Offset]) -> None: ...

    @abstractmethod
    def lapsed(self) -> None: ...

    @abstractmethod
    def lost(self) -> None: ...

    @abstractmethod
    def failed(self, error: CorgiError) -> None: ...


def _crashes_in(delivery: Taken) -> dict[int, CrashRecord]:
    """Return the crashes by offset."""
    return {offset: CrashRecord(times, longest_ms / 1000) for offset, times, longest_ms in delivery.crashes or ()}
