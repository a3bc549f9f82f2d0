"""The state of an outgoing batch from publish to acknowledgement, and the per-partition send queue.

    filling -> sealed -> in flight -> gone
                           | ^
                           v |   lost or retryable error: resend all in-flight batches of the queue, in order
                          stale

A record shares the outcome of its batch, so no state is kept per record. The exception is a record whose publisher has
a shorter timeout than the batch. It is withdrawn, and left out when the batch is next encoded.
"""

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable
from math import inf
from typing import Protocol, override

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError, without_tracebacks
from corgi.base.ids import NodeId, TopicId
from corgi.base.records import BatchBuilder, restamped, without_records
from corgi.base.support.backoff import Backoff
from corgi.client.core.options import QUORUM
from corgi.client.core.routing import NO_NODE
from corgi.client.core.tickets import DirectAttempt, Ticket

SEQUENCE_MAX = 2**31 - 1
EPOCH_MAX = 2**15 - 1
UNKNOWN_OFFSET = -1
_SPENT = BatchBuilder(0)


class Identity:
    """The producer id and epoch, assigned by the cluster, that make retries idempotent."""

    __slots__ = ("epoch", "producer_id")

    def __init__(self, producer_id: int, epoch: int) -> None:
        self.producer_id = producer_id
        self.epoch = epoch


NOBODY = Identity(-1, -1)  # for queues that do not need idempotence


class Waiter(Protocol):
    """A waiter for an outcome, such as an ``asyncio.Future``. ``done`` is true if it was cancelled."""

    def done(self) -> bool: ...
    def set_result(self, result: None, /) -> None: ...


class Outcome:
    """The result of publishing some records: once ``done``, either ``error`` or the offset of the first record.

    ``base_offset`` is -1 if the offset was not reported (acks none and leader). ``timestamp_ms`` is the log time.
    ``unobserved`` is called when an outcome is garbage-collected with an error that was never retrieved.
    """

    __slots__ = (
        "_callbacks",
        "_waiters",
        "base_offset",
        "done",
        "error",
        "errors_read",
        "given_up",
        "partition",
        "spooled_on",
        "timestamp_ms",
        "topic",
        "unobserved",
        "withdrawn",
    )
    is_patient = False  # it belongs to a bulk publish, and times out only once its queue makes no progress

    def __init__(self, topic: str, partition: int) -> None:
        self.topic = topic
        self.partition = partition
        self.base_offset = UNKNOWN_OFFSET
        self.timestamp_ms = -1
        self.spooled_on = 0  # the node that holds the records until there is a quorum
        self.error: CorgiError | None = None
        self.done = False
        self.given_up = 0  # number of publishers that have timed out
        self.unobserved: Callable[[Outcome], None] | None = None
        self.withdrawn: list[int] | None = None  # the sorted indexes of the records that are not sent
        self._callbacks: list[Callable[[], None]] | None = None
        self._waiters: list[Waiter] | None = None

    @property
    def count(self) -> int:
        """The number of records that share this outcome."""
        return 1

    @property
    def awaited(self) -> bool:
        """Whether any publisher may still be waiting for the result."""
        return self.given_up < self.count

    def position_of(self, index: int) -> int:
        """Return the position in the stored batch of the record that was added with this index."""
        return index - bisect_left(self.withdrawn or (), index)

    def give_up(self) -> None:
        """Record that the publisher of one record has timed out."""
        self.given_up += 1
        if not self.awaited:
            self.unobserved = None

    def observe_error(self) -> CorgiError | None:
        """Return the error and mark it as observed."""
        self.unobserved = None
        return self.error

    def __del__(self) -> None:
        if self.error is not None and self.unobserved is not None:
            self.unobserved(self)

    def when_done(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once the outcome is known, immediately if it already is."""
        if self.done:
            callback()
        elif self._callbacks is None:
            self._callbacks = [callback]
        else:
            self._callbacks.append(callback)

    def wake(self, waiter: Waiter) -> None:
        """Resolve ``waiter`` when this still pending outcome completes. Cheaper than a callback."""
        if self._waiters is None:
            self._waiters = [waiter]
        else:
            self._waiters.append(waiter)

    def succeed(self, base_offset: int, timestamp_ms: int) -> None:
        self.base_offset = base_offset
        self.timestamp_ms = timestamp_ms
        self._finish()

    def fail(self, error: CorgiError) -> None:
        self.errors_read: set[int] = set()  # the indexes of the records whose pending receipts have raised it
        self.error = without_tracebacks(error)
        self._finish()

    def _finish(self) -> None:
        self.done = True
        callbacks, self._callbacks = self._callbacks, None
        for callback in callbacks or ():
            callback()
        waiters, self._waiters = self._waiters, None
        for waiter in waiters or ():
            if not waiter.done():
                waiter.set_result(None)


class OutgoingBatch(Outcome):
    """A batch of one partition's records. It may stay in flight after its publisher has timed out."""

    __slots__ = (
        "_left_out",
        "attempt",
        "awaits_identity",
        "builder",
        "bytes",
        "deadline",
        "encoded",
        "gone",
        "is_patient",
        "live",
        "on_answer",
        "queue",
        "record_count",
        "refusals",
        "sent_at",
        "sequence",
        "unknown",
    )

    def __init__(self, queue: PartitionQueue, builder: BatchBuilder, deadline: float) -> None:
        super().__init__(queue.topic_name, queue.partition)
        self.queue = queue
        self.builder = builder
        self.bytes = 0  # keys, values and per-record overhead
        self.deadline = deadline
        self.is_patient = False
        self.sent_at = 0.0  # of its first attempt
        self.encoded: Buffer = b""
        self.sequence = -1
        self.attempt = 0  # number of attempts; a response to an earlier one counts only if it is a success
        self.live = False  # the latest attempt is unanswered
        self.unknown = False  # an attempt ended with an unknown outcome
        self.refusals = 0
        self.awaits_identity = False  # its sequence number is unusable; it waits for a new identity
        self.gone = False  # permanently removed from its queue
        self.record_count = 0  # set when encoded
        self.on_answer: list[Callable[[], None]] | None = None  # called once the latest attempt has failed
        self._left_out: tuple[int, ...] = ()  # the withdrawn records that ``encoded`` lacks

    @classmethod
    def in_flight(cls, queue: PartitionQueue, attempt: DirectAttempt) -> OutgoingBatch:
        """Return the batch of an attempt that another thread has sent."""
        batch = cls(queue, _SPENT, attempt.deadline)
        batch.encoded = attempt.encoded
        batch.sequence = attempt.sequence
        batch.sent_at = attempt.sent_at
        batch.record_count = batch.attempt = 1
        batch.live = True
        return batch

    @property
    @override
    def count(self) -> int:
        count = self.record_count or self.builder.count
        return count if self.withdrawn is None else count + len(self._left_out) - len(self.withdrawn)

    @property
    def in_doubt(self) -> bool:
        """Whether an attempt may have stored the batch, or may still do so."""
        return self.unknown or self.live

    def when_refused(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` if the attempt in flight is refused or lost."""
        if self.on_answer is None:
            self.on_answer = []
        self.on_answer.append(callback)

    def withdraw(self, index: int) -> None:
        """Leave a record out from the next ``encode`` on. Another record must remain."""
        if self.withdrawn is None:
            self.withdrawn = []
        insort(self.withdrawn, index)

    def encode(self, identity: Identity, sequence: int) -> None:
        """Encode the batch, or restamp it with a new identity and sequence if it is already encoded."""
        self.sequence = sequence
        if self.builder is _SPENT:
            self.encoded = restamped(self.encoded, identity.producer_id, identity.epoch, sequence)
        else:
            self.record_count = self.builder.count
            self.encoded = self.builder.build(identity.producer_id, identity.epoch, sequence)
            self.builder = _SPENT  # releases the builder's buffer
        if self.withdrawn is not None and len(self.withdrawn) > len(self._left_out):
            self._leave_out(self.withdrawn)

    def _leave_out(self, withdrawn: list[int]) -> None:
        earlier = self._left_out
        positions = {index - bisect_left(earlier, index) for index in set(withdrawn).difference(earlier)}
        self.encoded = without_records(self.encoded, positions)
        self.record_count -= len(positions)
        self._left_out = tuple(withdrawn)


class AnswerTimes:
    """``usual_s`` is the shorter of the last two times from a batch's first attempt to its success.

    The two do not overlap, so one outage cannot lengthen both.
    """

    __slots__ = ("_last_s", "noted_at", "usual_s")

    def __init__(self) -> None:
        self.usual_s = 0.0
        self.noted_at = 0.0
        self._last_s = 0.0

    def note(self, sent_at: float, now: float) -> None:
        """Take the success of a batch that was first sent at or after ``noted_at``."""
        taken_s = now - sent_at
        self.usual_s = taken_s if taken_s < self._last_s else self._last_s
        self._last_s = taken_s
        self.noted_at = now


class PartitionQueue:
    """The batches of one partition and acknowledgement mode, in publishing order.

    Invariants: at most five batches are in flight (KIP-98), all through the node ``via``. Sequence numbers are assigned
    at the first attempt, have no gaps, and are never reused for another batch.
    """

    __slots__ = (
        "acks",
        "answer_times",
        "backoff",
        "doubtful",
        "filling",
        "group",
        "has_spooled",
        "identity",
        "in_flight",
        "is_failing",
        "is_overloaded",
        "last_error",
        "next_sequence",
        "partition",
        "patient_until",
        "refused",
        "renew",
        "retry_at",
        "safe",
        "sealed",
        "spooling",
        "stale",
        "stored_at",
        "throttled_until",
        "ticket",
        "topic",
        "topic_name",
        "via",
        "wants_ticket",
    )

    def __init__(
        self, topic: TopicId, topic_name: str, partition: int, acks: int, group: GroupQueue, backoff: Backoff
    ) -> None:
        self.topic = topic
        self.topic_name = topic_name
        self.partition = partition
        self.acks = acks
        self.group = group
        self.backoff = backoff
        self.answer_times = AnswerTimes()
        self.safe = acks == QUORUM  # retries cannot create duplicates
        self.identity = NOBODY
        self.next_sequence = 0
        self.filling: OutgoingBatch | None = None
        self.sealed: deque[OutgoingBatch] = deque()
        self.in_flight: list[OutgoingBatch] = []
        self.via = NO_NODE
        self.stale = False  # an in-flight batch must be resent
        self.retry_at = 0.0
        self.is_overloaded = False  # that is why one of the current attempts was rejected
        self.throttled_until = 0.0  # until then, one batch is sent at a time
        self.refused = False  # a node rejected it, so back off first
        self.renew = acks == QUORUM  # needs a new identity, given to held batches once earlier ones are answered
        self.last_error: CorgiError | None = None
        self.is_failing = False  # an attempt has failed since a batch was last stored
        self.stored_at = -inf  # when that was
        self.patient_until = -inf  # the earliest deadline of its patient batches
        self.spooling = False  # batches currently go to a node's spool (``spooling``)
        self.has_spooled = False  # batches have been spooled at some point
        self.doubtful = False  # a batch was permanently rejected, but an earlier attempt may have stored it
        self.ticket: Ticket | None = None  # while it is set, ``next_sequence`` is out of date
        self.wants_ticket = False  # a blocking caller publishes here; any thread may set this

    def __bool__(self) -> bool:
        return self.filling is not None or bool(self.sealed) or bool(self.in_flight)

    @property
    def waiting(self) -> bool:
        """Whether there is anything to send or resend."""
        return self.stale or self.renew or self.filling is not None or bool(self.sealed)

    @property
    def is_answered(self) -> bool:
        """Whether every attempt has been answered."""
        return not any(batch.live for batch in self.in_flight)

    def unfinished(self) -> list[OutgoingBatch]:
        """Return all batches in publishing order."""
        filling = [] if self.filling is None else [self.filling]
        return [*self.in_flight, *self.sealed, *filling]


class GroupQueue:
    """The partition queues of one Paxos group, and its in-flight produce requests."""

    __slots__ = ("acks", "group", "ready", "refused_by", "requests", "sent_at", "stored_at")

    def __init__(self, group: int, acks: int) -> None:
        self.group = group
        self.acks = acks
        self.requests = 0
        self.sent_at = -inf  # when the latest request was sent
        self.stored_at = -inf  # when a batch of one of its queues was last stored
        self.refused_by: set[NodeId] = set()  # nodes that could not serve the group since the last success
        self.ready: dict[PartitionQueue, None] = {}  # queues that may have data, longest waiting first


class ProduceRequest:
    """One in-flight produce request."""

    __slots__ = ("abandoned", "attempts", "batches", "direct", "group", "node", "patient", "probed", "sent_at", "term")

    def __init__(
        self, group: GroupQueue, node: NodeId, batches: list[OutgoingBatch], sent_at: float, term: int
    ) -> None:
        self.group = group
        self.node = node
        self.batches = batches
        self.attempts = [batch.attempt for batch in batches]
        self.sent_at = sent_at
        self.term = term  # of the Paxos group, as known when the request was sent
        self.patient = False  # the node was asked to keep trying for long
        self.direct = False  # it was sent through a direct line, about which the node's link says nothing
        self.probed = False  # the node was pinged because the response is late
        self.abandoned = False  # hedged: its batches were resent to another node
