"""Messages delivered to a consumer group, and the state of the partitions that they come from."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from enum import Enum
from types import SimpleNamespace, TracebackType
from typing import Any, Final, NamedTuple, Protocol, Self, override

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.trace_records import FailedAttempt
from corgi.base.records import RecordFields
from corgi.client.consume.verdicts import ACKNOWLEDGE, Action, Decision
from corgi.client.core.attempt_counts import AttemptCounts
from corgi.client.core.lanes import Lanes
from corgi.client.core.parked_keys import ParkedKeys
from corgi.client.core.progress import Progress, Range
from corgi.client.core.unit_notes import NO_NOTES, PREFIX, UnitNotes, decode_notes
from corgi.client.job_ids import job_id_of
from corgi.client.messages import Message
lazy from corgi.client.arguments import Duration
lazy from corgi.client.core.routing import TopicRoute
lazy from corgi.client.publish.transactions import Part
lazy from corgi.wire.group_messages import Assigned, CommitEntry, CursorInfo, Unit

logger = logging.getLogger("corgi.client")
ABANDONED: Final = "abandoned"  # the verdict of a handler's copy whose outcome the worker ignores
Checkpoint = tuple[int, tuple[Range, ...]]


class Delivered[V](Message[V], gc=False):
    """A message delivered to a member of a consumer group.

    `async with message:` acknowledges the message when the block ends. If the block raises an exception, the exception
    is suppressed and counts as a failed attempt. In a handler of `Corgi.run`, the calls below take effect when the
    handler ends.

    Attributes:
        attempt: The number of this delivery attempt, starting at 1.
        cancelled: Whether an operator has cancelled the job. A handler in a thread should check this and `abandoned`,
            and return. That return is not an acknowledgement.
    """

    attempt: int = 1
    held: Any = None  # the lease: an object whose ``keeper`` is the message's Settler
    verdict: Any = None  # not None once the application has settled the message
    _stored_value: bytes | None = None  # survives decoding, for the dead letter
    _suspect: bool = False  # its previous consumer died
    cancelled: bool = False

    @property
    def abandoned(self) -> bool:
        """Whether the worker has given up this attempt, so that the job may run again.

        That happens when the worker stops, the handler times out, or the lease is lost.
        """
        return self.verdict is ABANDONED

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the message without its lease. The copy cannot be settled."""
        return Delivered, (*message_fields(self), self.attempt, _DETACHED)

    @property
    def job_id(self) -> str | None:
        """The ID for `mq.job`, or None if the message was not submitted. Keep it as private as the result.

        It equals the `id` that the submitter got, unless the job was delayed. Then both name the same job.
        """
        return job_id_of(self)

    def ack(self) -> None:
        """Acknowledge the message.

        Raises:
            CorgiError: `not-delivered` if the message is already settled or its lease has ended.
        """
        self.held.keeper.settle(self, ACKNOWLEDGE)

    def retry(self, after: Duration | None = None) -> None:
        """Redeliver the message later.

        Args:
            after: The delay, from 0 to 30 days on a topic with queues. By default, the consumer's backoff.

        Raises:
            CorgiError: `invalid-argument` for an invalid delay, in which case the message stays unsettled, or
                `not-delivered`.
        """
        self.held.keeper.settle(self, Decision(Action.RETRY, after))

    def postpone(self, delay: Duration) -> None:
        """Redeliver the message later, without using up an attempt. The later messages of its key wait for it.

        Args:
            delay: The delay, from 0 to 30 days.

        Raises:
            CorgiError: `invalid-argument` for an invalid delay or a topic without queues, or `not-delivered`. The
                message then stays unsettled.
        """
        self.held.keeper.settle(self, Decision(Action.POSTPONE, delay))

    def reject(self, reason: str = "") -> None:
        """Move the message to the dead-letter topic without further attempts.

        Args:
            reason: Text for the dead letter's `corgi-error` header.

        Raises:
            CorgiError: `not-delivered` if the message is already settled or its lease has ended.
        """
        self.held.keeper.settle(self, Decision(Action.REJECT, reason=reason))

    def extend(self, by: Duration | None = None) -> None:
        """Restart the handler timeout. This has no effect without `handler_timeout`.

        Args:
            by: The time that the handler has from now. By default, `handler_timeout`.

        Raises:
            CorgiError: `not-delivered` if the attempt is over.
        """
        self.held.keeper.extend(self, by)

    def progress(self, value: object) -> None:
        """Report progress to the caller of a submitted job. This does not wait, and a later report may replace it.

        Args:
            value: Anything that has a JSON form of at most 4 KiB, such as a number, a text or a dict.

        Raises:
            CorgiError: `invalid-argument` outside a handler of `Corgi.run` that stores results, `codec`,
                `record-too-large`, or `not-delivered` if the attempt is over.
        """
        report = getattr(self.held.keeper, "report_progress", None)
        if report is None:
            raise cannot_report_progress()
        report(self, value)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return settle_block(self, error)


class BlockingDelivered[V](Message[V]):
    """A `Delivered` message for synchronous code. It has the same methods, and is used with `with message:`."""

    attempt: int = 1
    inner: Any = None  # the Delivered message
    call: Any = None  # runs a function of ``inner`` in the thread where that is safe

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the message without its lease. The copy cannot be settled."""
        return blocking_copy, (Delivered(*message_fields(self), self.attempt),)

    @property
    def job_id(self) -> str | None:
        """The ID for `mq.job`, or None if the message was not submitted."""
        return job_id_of(self)

    def ack(self) -> None:
        """Acknowledge the message."""
        self.call(self.inner.ack)

    def retry(self, after: Duration | None = None) -> None:
        """Redeliver the message later."""
        self.call(lambda: self.inner.retry(after))

    def postpone(self, delay: Duration) -> None:
        """Redeliver the message later, without using up an attempt."""
        self.call(lambda: self.inner.postpone(delay))

    @property
    def cancelled(self) -> bool:
        """Whether an operator has cancelled the job."""
        return bool(self.inner.cancelled)

    @property
    def abandoned(self) -> bool:
        """Whether the worker has given up this attempt, so that the job may run again."""
        return bool(self.inner.abandoned)

    def reject(self, reason: str = "") -> None:
        """Move the message to the dead-letter topic without further attempts."""
        self.call(lambda: self.inner.reject(reason))

    def extend(self, by: Duration | None = None) -> None:
        """Restart the handler timeout."""
        self.call(lambda: self.inner.extend(by))

    def progress(self, value: object) -> None:
        """Report progress to the caller of a submitted job."""
        self.call(lambda: self.inner.progress(value))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return bool(self.call(lambda: settle_block(self.inner, error)))


def blocking_copy[V](
    message: Delivered[V], call: Callable[[Callable[[], Any]], Any] = lambda function: function()
) -> BlockingDelivered[V]:
    """Wrap a message for use in another thread. The default ``call`` suits a settler that is thread-safe."""
    return BlockingDelivered(
        message.topic, message.partition, message.offset, message.timestamp, message.key, message.value,
        message.headers, message.attempt, message, call,
    )  # fmt: skip


def settle_block(message: Delivered[Any], error: BaseException | None) -> bool:
    """Settle a message at the end of its ``with`` block. Return whether to suppress the exception."""
    if error is None:
        if message.verdict is None:
            message.ack()
        return False
    if isinstance(error, Exception):
        message.held.keeper.settle(message, Decision(Action.FAIL, error=error))
        return True
    return False


def message_fields[V](message: Message[V]) -> tuple[str, int, int, int, bytes | None, V | None, Any]:
    """Return the arguments of ``Message``."""
    return (
        message.topic, message.partition, message.offset, message.timestamp, message.key, message.value, message.headers
    )  # fmt: skip


def stored_value(message: Delivered[Any]) -> bytes | None:
    """Return the value as it was published, even if ``value`` has been decoded or replaced."""
    return message._stored_value


def location(message: Message[Any]) -> str:
    """Identify a message in errors and log lines."""
    return f"{message.topic}/{message.partition} at offset {message.offset}"


def not_delivered(message: Message[Any]) -> CorgiError:
    return CorgiError("not-delivered", f"{location(message)} is already settled, or was taken from this consumer")


def cannot_postpone() -> CorgiError:
    text = "only a message of a topic with queues can be postponed"
    return CorgiError(
        "invalid-argument", text, hint='use message.retry(after=...), or create the topic with kind="events"'
    )


def cannot_report_progress() -> CorgiError:
    text = "only a handler whose results are stored can report progress"
    return CorgiError("invalid-argument", text, hint="use mq.run with the topic's results_group as its group")


class Settler(Protocol):
    """Receives the application's calls on a message. Every method raises "not-delivered" after the lease has ended."""

    def settle(self, message: Delivered[Any], verdict: Decision) -> None: ...

    def extend(self, message: Delivered[Any], by: Duration | None) -> None: ...


class UnitSettler(Settler, Protocol):
    """The settler of messages that an application iterates over in a consumer group."""

    def finished(self, unit: AssignedUnit) -> None:
        """Note that messages of the unit were acknowledged."""
        ...

    @property
    def at_most_once(self) -> bool:
        """Whether offsets are committed before their messages are delivered."""
        ...


class Result(NamedTuple):
    """A record to store atomically with the acknowledgement of the message that caused it."""

    topic: TopicId
    partition: int
    fields: RecordFields
    group: int
    batch_bytes_max: int


def result_in(route: TopicRoute, partition: int, fields: RecordFields) -> Result:
    return Result(route.topic, partition, fields, int(route.groups[partition]), route.batch_bytes_max)


class Finished(NamedTuple):
    """A message whose results wait for the next commit."""

    offset: int
    results: tuple[Result, ...]
    failure: FailedAttempt | None = None  # for traces: it was moved to the dead-letter or retry topic


class InFlightCommit(NamedTuple):
    """A commit that is resent unchanged until its outcome is known."""

    entry: CommitEntry
    parts: tuple[Part, ...]  # the results
    two_phase: bool  # some results are in another Paxos group than the unit
    handed: list[Any]  # at most once: the messages to deliver after this commit
    finished: Sequence[Finished] = ()  # the messages whose results it has


class UnitState(Enum):
    STARTING = "starting"  # the start offset is not known yet
    ACTIVE = "active"
    DRAINING = "draining"  # being handed over or rewound: started messages finish, and no others start
    GONE = "gone"


class AssignedUnit:
    """A partition, or a slice of one, that is assigned to this consumer.

    Attributes:
        is_added: The coordinator has reported that the partition was added after the consumer group started.
        running: Number of messages that the application has received and not settled.
        ready: Messages that the runner may start, in order.
        batched: The offsets of messages that have started in a batch, and are still queued in their lanes.
        finished: Messages whose results wait for the next commit.
        handed: At most once, the messages that wait for the next commit before they are delivered.
        failing: The messages that hold their lanes during retries. The runner lists only those that it may park.
        metadata: The text that is stored with the checkpoint, without the notes.
        notes: The notes of the last commit, or those that the unit started with.
    """

    __slots__ = (
        "batched", "committed", "counts", "failing", "finished", "full", "handed", "has_copies",
        "head_offsets", "in_flight", "is_added", "keeper", "lanes", "metadata", "notes",
        "owner_epoch", "parked", "partition", "progress", "ready", "reset", "retry_at", "running", "sending", "slice",
        "start", "state", "topic", "topic_id", "version",
    )  # fmt: skip

    def __init__(
        self, settler: UnitSettler | None, topic: str, key: Unit, owner_epoch: int, version: int, metadata: str
    ) -> None:
        """``settler`` is None if the application never sees these messages, but only copies of them."""
        self.keeper = settler or _Unassigned(at_most_once=False)
        self.topic = topic
        self.topic_id, self.partition, self.slice = key
        self.is_added = False
        self.owner_epoch = owner_epoch
        self.version = version
        self.metadata = metadata
        self.notes = NO_NOTES
        self.counts = AttemptCounts()
        self.parked = ParkedKeys()
        self.failing: dict[int, Delivered[Any]] = {}
        self.head_offsets: dict[bytes | None, int] = {}  # of the failing messages by key, for an iterator
        self.state = UnitState.STARTING
        self.progress = Progress(0)
        self.committed: Checkpoint | None = None
        self.reset = False  # the next commit may move the offset back
        self.start = 0
        self.running = 0
        self.full = False  # backpressure: do not read from this unit
        self.lanes: Lanes[Delivered[Any]] = Lanes()
        self.ready: deque[Delivered[Any]] = deque()
        self.batched: set[int] = set()
        self.finished: list[Finished] = []
        self.handed: list[Any] = []
        self.has_copies = False  # uncommitted results include a dead letter or a retry record
        self.in_flight: InFlightCommit | None = None
        self.sending = False  # the commit in flight has no response yet
        self.retry_at = 0.0

    @property
    def key(self) -> Unit:
        return self.topic_id, self.partition, self.slice

    def may_begin(self) -> bool:
        """Return whether messages of this unit may be started."""
        return self.state is UnitState.ACTIVE

    def take_cursor(self, cursor: Assigned | CursorInfo) -> None:
        """Record the cursor that the unit starts from. It keeps its notes of that version, which are not shortened."""
        if self.notes is NO_NOTES or self.version != cursor.version:
            self.notes = decode_notes(cursor.metadata, (cursor.offset, cursor.ranges))
        self.version = cursor.version
        self.metadata = cursor.metadata.partition(PREFIX)[0]

    def begin(
        self, offset: int, ranges: tuple[Range, ...] = (), notes: UnitNotes = NO_NOTES, suspects_end: int = 0
    ) -> None:
        """Start consuming at a checkpoint. Messages below ``suspects_end`` may have killed the previous owner."""
        self.start, self.progress = offset, Progress(offset, ranges)
        self.counts, self.parked = notes.attempt_counts(suspects_end), notes.parked_keys()
        self.state = UnitState.ACTIVE

    def end(self) -> None:
        """Mark the unit as gone and drop its references to messages and to the consumer.

        The garbage collector does not traverse messages, so it could not free a cycle that runs through one.
        """
        self.state = UnitState.GONE
        self.keeper = _Unassigned(at_most_once=self.keeper.at_most_once)
        self.lanes = Lanes()
        self.failing.clear()
        self.finished.clear()
        self.handed.clear()
        self.progress.open.clear()


class _Unassigned:
    """The settler of a unit that is gone."""

    def __init__(self, *, at_most_once: bool) -> None:
        self.at_most_once = at_most_once

    def settle(self, message: Delivered[Any], verdict: Decision) -> None:
        if verdict.action is Action.FAIL and (self.at_most_once or message.verdict is not None):
            logger.warning("%s failed after this consumer lost its partition: %s", location(message), verdict.error)
        elif verdict is not ACKNOWLEDGE or not self.at_most_once:
            raise not_delivered(message)

    def extend(self, message: Delivered[Any], by: Duration | None) -> None:
        if not self.at_most_once:
            raise not_delivered(message)

    def finished(self, unit: AssignedUnit) -> None:
        """Do nothing: a unit that is gone commits no offsets."""


_DETACHED = SimpleNamespace(keeper=_Unassigned(at_most_once=False))


def is_held(message: Delivered[Any]) -> bool:
    """Return whether a message of a partition is unsettled and still belongs to this consumer."""
    return message.offset in message.held.progress.open


def check_held(message: Delivered[Any]) -> AssignedUnit:
    """Return the unit of an unsettled message. Raises "not-delivered"."""
    if not is_held(message):
        raise not_delivered(message)
    unit: AssignedUnit = message.held
    return unit
