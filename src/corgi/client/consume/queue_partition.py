"""The messages that a consumer has leased from one partition of a topic with queues, and their settlement.

The leader can deliver several messages of a queue at once. Each of them waits here until its predecessor is settled.
A failed message goes back to the leader together with the rest of its queue, and is redelivered after its backoff.

Invariant: each queue has at most one message that is ready or started.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple, Protocol

from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import Offset, TopicId
from corgi.base.job_headers import priority_of
from corgi.base.records import encode_batch, read_batch
from corgi.client.consume.delivered import Delivered, Result, Settler
from corgi.client.core.links import Answer
from corgi.client.core.queue_workers import WorkerSpec
from corgi.client.core.requests import PendingRequest
from corgi.client.core.routing import NO_NODE
from corgi.client.shell import Shell
from corgi.client.topics import ask_for
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.messages import WireMessage
from corgi.wire.queue_bounds import REASON_MAX
from corgi.wire.queue_messages import SettleMessages, SettleMessagesReply, Taken

logger = logging.getLogger("corgi.client")
ENTRIES_MAX = 5_000  # acknowledgements, and as many retries, in one request
SETTLE_TIMEOUT_S = 30.0
REFUSED_DELAY_S = 1.0  # before a message whose settlement was refused is given back for redelivery

Watcher = Callable[[CorgiError | None], None]


class QueueMessage(Delivered[Any], gc=True):
    """A message of a queue. The garbage collector tracks it, since it and its partition refer to each other."""

    followers: Any = None  # the deque of messages that wait behind it in its queue
    lane: bytes | int = b""  # what names its queue: its key, or its offset if it is leased alone
    ready_since: int = 0


class _Retry(NamedTuple):
    """A failure that the leader has not confirmed yet."""

    attempt: int
    delay_ms: int
    reason: str


class PartitionEvents(Protocol):
    """The consumer, as its partitions see it."""

    def reached_head(self, message: QueueMessage) -> None:
        """The message is now the first unsettled one of its queue."""
        ...

    def delivered(self, partition: QueuePartition, count: int, size: int) -> None: ...

    def attached(self, partition: QueuePartition) -> None: ...

    def left(self, partition: QueuePartition, offsets: Collection[int]) -> None:
        """These messages were returned, or their settlement was answered."""
        ...

    def lost(self, partition: QueuePartition, count: int) -> None:
        """The lease on ``count`` messages has expired."""
        ...

    def fail(self, error: CorgiError) -> None: ...


class QueuePartition:
    """The ``Listener`` of one attachment, and the ``held`` of its messages.

    Attributes:
        open: The leased and unsettled messages, by offset.
        ready: Messages that may start, in order.
        orphans: Offsets of unstarted messages whose previous consumer died.
        watchers: Callbacks for the outcome of the next settlement of an offset.
    """

    def __init__(
        self, shell: Shell, topic: str, spec: WorkerSpec, events: PartitionEvents, settler: Settler | None
    ) -> None:
        self.keeper = settler
        self.topic = topic
        self.credit = spec.room
        self.commits = 0
        self.attached_once = False
        self.open: dict[int, QueueMessage] = {}
        self.ready: deque[QueueMessage] = deque()
        self.orphans: set[int] = set()
        self.watchers: dict[int, Watcher] = {}
        self._release_watchers: list[Watcher] = []
        self._shell = shell
        self._events = events
        self._followers: dict[bytes | int, deque[QueueMessage]] = {}  # by lane, for each queue that has a head here
        self._acks: dict[int, None] = {}
        self._retries: dict[int, _Retry] = {}
        self._failed_queues: dict[bytes | int, int] = {}  # the offset of a failure that the leader has not confirmed
        self._inherited: frozenset[int] = frozenset()  # from an earlier leader, which may have queued them differently
        self._term: int | None = None
        self._in_flight: frozenset[int] = frozenset()
        self._refused: set[int] = set()
        self._entries_max = ENTRIES_MAX
        self._flush_due = False
        self._reattaching = False  # for a change of credit
        self._renew_when_attached = False
        self._settled_in_term: int | None = None  # the oldest term of acknowledgements confirmed while detached
        self.work = shell.core.queue_workers.begin(spec, self)

    def has(self, message: Delivered[Any]) -> bool:
        """Return whether this very object is leased. After a lost lease, a new object can have the same offset."""
        return self.open.get(message.offset) is message

    @property
    def flushed(self) -> bool:
        """Whether the leader knows about every settlement and change of credit."""
        return not (self._acks or self._retries or self._in_flight or self._reattaching)

    # Listener

    def held(self) -> Sequence[Offset]:
        unconfirmed = (*self._acks, *self._retries, *self._in_flight, *self._refused)
        return [Offset(offset) for offset in (*self.open, *unconfirmed)]

    def queue_of(self, offset: Offset) -> tuple[bytes | None, int]:
        message = self.open.get(offset)
        if message is None or isinstance(message.lane, int):
            return None, 0
        return message.lane, priority_of(message.headers)

    def taken(self, message: Taken, payload: memoryview) -> None:
        tries, unordered = dict(message.tries), frozenset(message.unordered)
        self.orphans.update(message.orphans)
        before, at = len(self.open), 0
        for length in message.lengths:
            for record in read_batch(payload[at : at + length], checked=True):
                self._admit(record, 1 + tries.get(Offset(record.offset), 0), unordered)
            at += length
        self._events.delivered(self, len(self.open) - before, at)

    def attached(self) -> None:
        self.attached_once = True
        if self._term != self.work.term:
            self._term, self._inherited = self.work.term, frozenset(self.held())
        term, self._settled_in_term = self._settled_in_term, None
        if self._renew_when_attached or term not in (None, self.work.term):
            self._renew_when_attached = False
            self._shell.core.queue_workers.renew(self.work)
        else:
            self._reattaching = False
            self._report_releases(None)
        self._events.attached(self)

    def lost(self) -> None:
        count = len(self.open)
        for state in (self.open, self.ready, self.orphans, self._followers, self._failed_queues):
            state.clear()
        for unsent in (self._acks, self._retries, self._refused):
            unsent.clear()
        if self.watchers:
            error = CorgiError("not-delivered", f"the lease on the messages of {self.topic!r} has ended")
            self._report(self.watchers.keys() - self._in_flight, error)
        self._events.lost(self, count)

    def failed(self, error: CorgiError) -> None:
        self._reattaching = False
        self.abandon(error)
        self.lost()
        self._events.fail(error)

    # CreditedPartition

    @property
    def held_count(self) -> int:
        return len(self.open) + len(self._acks) + len(self._retries) + len(self._in_flight)

    @property
    def ready_since(self) -> int | None:
        return self.ready[0].ready_since if self.ready else None

    @property
    def has_unstarted(self) -> bool:
        return bool(self.ready) or any(self._followers.values())

    def set_credit(self, credit: int, *, return_unstarted: bool = False) -> None:
        """Reattach with a new credit. The leader takes back what the request does not list, without an attempt."""
        if return_unstarted:
            self._drop_unstarted()
        self.credit = credit
        self.work.spec = self.work.spec._replace(room=credit)
        self._reattaching = not self.work.ended
        if self.work.node != NO_NODE:
            self._shell.core.queue_workers.renew(self.work)
        elif self.work.number != -1:  # a request with the old values is in flight
            self._renew_when_attached = True

    # Queues

    def make_ready(self, message: QueueMessage, checks: int) -> None:
        """Let the head of a queue start. ``checks`` is the prefetch policy's clock."""
        message.ready_since = checks
        self.ready.append(message)

    def advance_queue(self, message: Any) -> None:
        """Release the successor of a settled message."""
        followers = message.followers
        if self._followers.get(message.lane) is not followers:
            return  # the lease was lost
        if followers:
            self._events.reached_head(followers.popleft())
        else:
            del self._followers[message.lane]

    def _admit(self, record: Any, attempt: int, unordered: Collection[int]) -> None:
        key = record.key
        lane = record.offset if key is None or record.offset in unordered else key
        if record.offset in self.open or lane in self._failed_queues:
            return  # sent before the leader learned of a failure in this queue; it will be redelivered in order
        followers = self._followers.get(lane)
        first = followers is None
        if followers is None:
            followers = self._followers[lane] = deque()
        message = self.open[record.offset] = QueueMessage(
            self.topic, self.work.spec.partition, record.offset, record.timestamp, key, record.value,
            tuple(record.headers) if record.headers else (), attempt, self, None, record.value, followers, lane,
        )  # fmt: skip
        if first:
            self._events.reached_head(message)
        else:
            followers.append(message)

    def _drop_unstarted(self) -> None:
        dropped = {message.offset for message in self.ready}
        for followers in self._followers.values():
            dropped.update([message.offset for message in followers])
            followers.clear()
        for message in self.ready:
            del self._followers[message.lane]
        self.ready.clear()
        for offset in dropped:
            del self.open[offset]
        self.orphans -= dropped
        self._events.left(self, dropped)

    # Settlement

    def ack(self, message: Delivered[Any]) -> None:
        """Acknowledge a leased message with the next request."""
        del self.open[message.offset]
        self._acks[message.offset] = None
        if not self._flush_due:
            self._flush_soon()

    def retry(self, message: Any, delay_s: float, reason: str) -> None:
        """Return a leased message, and the rest of its queue, with the next request."""
        for returned in (message, *self._followers.pop(message.lane, ())):
            del self.open[returned.offset]
        self._retries[message.offset] = _Retry(message.attempt, int(delay_s * 1000), reason[:REASON_MAX])
        self._failed_queues[message.lane] = message.offset
        self._flush_soon()

    def release(self, message: Any, then: Watcher) -> None:
        """Return a leased message, and the rest of its queue, without counting an attempt."""
        returned = {one.offset for one in (message, *self._followers.pop(message.lane, ()))}
        for offset in returned:
            del self.open[offset]
        self.orphans -= returned
        self._release_watchers.append(then)
        self._events.left(self, returned)
        self.set_credit(self.credit)

    def abandon(self, error: CorgiError) -> None:
        """Fail all watchers, because the attachment has ended."""
        self._report(list(self.watchers), error)
        self._report_releases(error)

    async def commit(self, message: Delivered[Any], results: Sequence[Result], dead_reason: str | None) -> bool:
        """Acknowledge one message atomically with its results. Return whether its lease lasted. Raises CorgiError."""
        records: dict[tuple[TopicId, int], list[Any]] = {}
        for result in results:
            records.setdefault((result.topic, result.partition), []).append(result.fields)
        batches = [encode_batch(fields) for fields in records.values()]
        offset, spec, term = Offset(message.offset), self.work.spec, self.work.term
        request = SettleMessages(
            spec.topic, spec.partition, spec.group, (offset,), (),
            tuple([(*target, len(batch)) for target, batch in zip(records, batches, strict=True)]),
            worker=self._worker_name(),
            reasons=() if dead_reason is None else ((offset, dead_reason[:REASON_MAX]),),
        )  # fmt: skip
        number = self.work.number
        try:
            await ask_for(
                self._shell, request, SettleMessagesReply, group=spec.home, payload=batches, timeout_s=SETTLE_TIMEOUT_S
            )
        except CorgiError as error:
            if error.code != "checkpoint-moved":  # that means it was acknowledged before, with its results
                raise
        leased = self.has(message)
        if leased:
            del self.open[offset]
        self.commits += 1
        self._acknowledged(number, term)
        self._report((offset,), None)
        self._events.left(self, (offset,))
        return leased

    def _worker_name(self) -> str:
        return self._shell.process_name[:NAME_CHARS_MAX]

    def _flush_soon(self) -> None:
        if not self._flush_due and (self._acks or self._retries):
            self._flush_due = True
            self._shell.before_end(self._flush)

    def _flush(self) -> None:
        """Send the pending settlements, unless a request is in flight."""
        self._flush_due = False
        if self._in_flight or not (self._acks or self._retries):
            return
        if self.work.number == -1 and not self.work.ended:
            self._flush_soon()  # after the attach request of this iteration, which would otherwise have to be repeated
            return
        acks = tuple([Offset(offset) for offset in self._acks][: self._entries_max])
        space = self._entries_max if self._entries_max == ENTRIES_MAX else self._entries_max - len(acks)
        retries = {Offset(offset): self._retries.pop(offset) for offset in list(self._retries)[:space]}
        for offset in acks:
            del self._acks[offset]
        self._in_flight = frozenset((*acks, *retries))
        self.commits += 1
        spec, number, term = self.work.spec, self.work.number, self.work.term
        request = SettleMessages(
            spec.topic, spec.partition, spec.group, acks,
            tuple([(offset, retry.delay_ms) for offset, retry in retries.items()]),
            worker=self._worker_name(),
            reasons=tuple([(offset, retry.reason) for offset, retry in retries.items()]),
            attempts=tuple([(offset, retry.attempt) for offset, retry in retries.items()]),
        )  # fmt: skip

        def answered(_: PendingRequest, answer: Answer, __: memoryview) -> None:
            offsets, self._in_flight = self._in_flight, frozenset()
            error = answer if isinstance(answer, CorgiError) else _error_in(answer)
            if error is not None and error.code in _ENTRY_ERRORS and not self.work.ended:
                self._isolate(acks, retries, error)
            else:
                self._entries_max = min(ENTRIES_MAX, 2 * self._entries_max)
                self._forget(offsets)
                if error is not None:
                    self._warn(len(offsets), error)
                partial = answer.refused if isinstance(answer, SettleMessagesReply) else ()
                if self.watchers:
                    self._report(partial, CorgiError("offset-out-of-range", "the message is no longer stored"))
                    self._report(offsets, error)
                unsure = retries and (self.work.number != number or not self._inherited.isdisjoint(retries))
                if error is not None or partial or unsure:
                    self._shell.core.queue_workers.renew(self.work)
                else:
                    self._acknowledged(number, term)
            self._flush_soon()
            self._events.left(self, offsets)

        self._shell.core.ask(request, answered, group=spec.home, judge=_error_in, timeout_s=SETTLE_TIMEOUT_S)

    def _isolate(self, acks: Sequence[Offset], retries: dict[Offset, _Retry], error: CorgiError) -> None:
        """Bisect a refused request, so that only the invalid entry fails."""
        offsets = frozenset((*acks, *retries))
        if len(offsets) > 1:
            self._entries_max = len(offsets) // 2
            self._acks = {**dict.fromkeys(acks), **self._acks}
            self._retries = {**retries, **self._retries}  # type: ignore[dict-item]
            return
        self._warn(1, error)
        self._report(offsets, error)
        self._refused |= offsets
        self._shell.loop.call_later(REFUSED_DELAY_S, self._release_refused, offsets)

    def _release_refused(self, offsets: frozenset[int]) -> None:
        if self._refused & offsets:
            self._refused -= offsets
            self._forget(offsets)
            self._shell.core.queue_workers.renew(self.work)

    def _report(self, offsets: Iterable[int], error: CorgiError | None) -> None:
        for offset in offsets:
            if (watcher := self.watchers.pop(offset, None)) is not None:
                watcher(error)

    def _report_releases(self, error: CorgiError | None) -> None:
        watchers, self._release_watchers = self._release_watchers, []
        for watcher in watchers:
            watcher(error)

    def _forget(self, offsets: frozenset[int]) -> None:
        for key in [key for key, offset in self._failed_queues.items() if offset in offsets]:
            del self._failed_queues[key]

    def _warn(self, count: int, error: CorgiError) -> None:
        logger.warning("%s/%d: %d messages may be redelivered because their settlement failed: %s",
                       self.topic, self.work.spec.partition, count, error)  # fmt: skip

    def _acknowledged(self, number: int, term: int) -> None:
        """Correct a new leader that was notified of a message whose acknowledgement another node has processed.

        ``number`` and ``term`` are those of the attachment when the acknowledgement was sent.
        """
        if self.work.number == number != -1:
            return
        if self.work.node == NO_NODE:
            self._settled_in_term = term if self._settled_in_term is None else min(term, self._settled_in_term)
        elif self.work.term != term:
            self._shell.core.queue_workers.renew(self.work)


_ENTRY_ERRORS = frozenset(("invalid-argument", "offset-out-of-range"))  # a single entry can cause these


def _error_in(answer: WireMessage) -> CorgiError | None:
    if not isinstance(answer, SettleMessagesReply):
        return CorgiError("malformed-frame", f"expected a SettleMessagesReply, got a {type(answer).__name__}")
    return error_from_number(answer.error, answer.message) if answer.error else None
