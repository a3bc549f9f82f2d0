"""Messages delivered to a consumer group, and the interface through which an application settles them."""

import logging
from collections.abc import Callable
from types import TracebackType
from typing import Any, Final, Protocol, Self, override

from corgi.base.errors import CorgiError
from corgi.client.consume.retry_policy import Rejected
from corgi.client.consume.verdicts import ACKNOWLEDGE, Action, Decision
from corgi.client.job_ids import job_id_of
from corgi.client.messages import Message
lazy from corgi.client.arguments import Duration

logger = logging.getLogger("corgi.client")
ABANDONED: Final = "abandoned"  # the verdict of a handler's copy whose outcome the worker ignores
Decode = Callable[[Message[bytes]], Message[Any]]


class Settler[M = Any](Protocol):
    """Receives the application's calls on a message. Every method raises "not-delivered" after the lease has ended."""

    def settle(self, message: M, verdict: Decision) -> None: ...

    def extend(self, message: M, by: Duration | None) -> None: ...


class Holder(Protocol):
    """The ``held`` of a message: the partition that has leased it, or the attempt whose handler has received it."""

    @property
    def keeper(self) -> Settler: ...


class Detached:
    """The holder and the settler of messages that have no lease, or no longer have one."""

    def __init__(self, *, at_most_once: bool) -> None:
        self.at_most_once = at_most_once

    @property
    def keeper(self) -> Self:
        return self

    def settle(self, message: Delivered[Any], verdict: Decision) -> None:
        if verdict.action is Action.FAIL and (self.at_most_once or message.verdict is not None):
            logger.warning("%s failed after this consumer lost its partition: %s", location(message), verdict.error)
        elif verdict is not ACKNOWLEDGE or not self.at_most_once:
            raise not_delivered(message)

    def extend(self, message: Delivered[Any], by: Duration | None) -> None:
        if not self.at_most_once:
            raise not_delivered(message)

    def finished(self, unit: object) -> None:
        """Do nothing: a unit that is gone commits no offsets."""


DETACHED: Final = Detached(at_most_once=False)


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
    held: Holder = DETACHED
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
        return Delivered, (*message_fields(self), self.attempt)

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


def decoded_value(decode: Decode, message: Delivered[Any]) -> Any:
    """Decode the stored value. Raises Rejected if it is invalid, since a retry would not change that."""
    if message.value is None:
        return None
    try:
        return decode(message).value
    except CorgiError as error:
        raise Rejected(str(error)) from error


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
