"""The messages of a pull receiver, which any thread may settle."""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import Generator
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, seconds
from corgi.client.consume.retry_policy import error_text, retry_request
from corgi.client.messages import Message
from corgi.wire.queue_bounds import DELAY_MS_MAX

V = TypeVar("V")


class Settlement:
    """The outcome of settling a message. Waiting for it is optional: `await` it, or call `result()` in a thread."""

    __slots__ = ("_future", "_loop")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._future: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._future.set_running_or_notify_cancel()  # a cancelled wait must not cancel it
        self._loop = loop

    @property
    def done(self) -> bool:
        """Whether the outcome is known."""
        return self._future.done()

    def result(self, timeout: Duration | None = None) -> None:
        """Block until the cluster has stored the settlement.

        Args:
            timeout: How long to wait. By default, until the outcome is known.

        Raises:
            CorgiError: `not-delivered` if the lease had ended, `closed`, or `timeout`. The message may then be
                delivered again.
        """
        if not self.done and asyncio._get_running_loop() is self._loop:
            raise CorgiError("invalid-argument", "result() would block the client's event loop", hint="use await")
        try:
            self._future.result(None if timeout is None else seconds(timeout, "timeout"))
        except TimeoutError:
            raise CorgiError("timeout", "the settlement has not been stored yet") from None

    def __await__(self) -> Generator[Any, None, None]:
        return asyncio.wrap_future(self._future).__await__()

    def resolve(self, error: CorgiError | None) -> None:
        """Set the outcome, unless it is known. Internal."""
        if self._future.done():
            return
        if error is None:
            self._future.set_result(None)
        else:
            self._future.set_exception(error.copy())


class Received(Message[V], Generic[V]):
    """A message from a `Receiver`. Settle it once, from any thread. The methods return without waiting.

    `with message:` and `async with message:` acknowledge the message when the block ends. If the block raises an
    exception, the exception is suppressed and counts as a failed attempt.

    Attributes:
        attempt: The number of this delivery attempt, starting at 1.
        exhausted: The message has no attempts left, and should be rejected. See `deliver_exhausted` of
            `Corgi.receiver`.
    """

    attempt: int = 1
    exhausted: bool = False
    _lease: Any = None  # the receiver's record of this delivery

    def __repr__(self) -> str:
        return f"Received({self.topic!r}, partition={self.partition}, offset={self.offset}, attempt={self.attempt})"

    @property
    def settled(self) -> bool:
        """Whether `ack`, `retry`, `reject` or `release` has been called."""
        return bool(self._lease.settled)

    def ack(self) -> Settlement:
        """Acknowledge the message.

        Raises:
            CorgiError: `not-delivered` if the message is already settled.
        """
        return self._settle("ack", None, "")

    def retry(self, after: Duration | None = None, *, reason: str | BaseException = "") -> Settlement:
        """Count a failed attempt, and redeliver the message later. After the last attempt it is dead-lettered.

        Args:
            after: The delay, at most 30 days. By default, the receiver's backoff.
            reason: The error that traces show.

        Raises:
            CorgiError: `invalid-argument` for an invalid delay, or `not-delivered` if the message is already settled.
        """
        request = retry_request(after, DELAY_MS_MAX / 1000)
        return self._settle("retry", request, _text(reason or request))

    def reject(self, reason: str | BaseException = "") -> Settlement:
        """Move the message to the dead-letter topic without further attempts.

        Args:
            reason: The error for the dead letter's `corgi-error` header.

        Raises:
            CorgiError: `not-delivered` if the message is already settled.
        """
        return self._settle("reject", None, _text(reason or "rejected"))

    def release(self) -> Settlement:
        """Return the message for immediate redelivery, without counting an attempt.

        Raises:
            CorgiError: `not-delivered` if the message is already settled.
        """
        return self._settle("release", None, "")

    def record_failure(self, reason: str | BaseException, *, dead_letter: bool = False) -> Settlement:
        """Add a failure to the message's trace, without settling it. This also works after `ack`.

        It is meant for frameworks that acknowledge a task before they run it.

        Args:
            reason: The error that traces show.
            dead_letter: Also store a copy of the message in the dead-letter topic.
        """
        settlement: Settlement = self._lease.record_failure(_text(reason), dead_letter)
        return settlement

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if self.settled:
            return False
        if error is None:
            _ = self.ack()
        elif isinstance(error, Exception):
            _ = self.retry(reason=error)
            return True
        else:
            _ = self.release()
        return False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return self.__exit__(kind, error, trace)

    def _settle(self, verdict: str, request: Exception | None, reason: str) -> Settlement:
        settlement: Settlement = self._lease.settle(verdict, request, reason)
        return settlement


def _text(reason: str | BaseException) -> str:
    if isinstance(reason, BaseException):
        return error_text(reason)
    return str(reason).encode(errors="backslashreplace").decode()
