"""The messages of a pull receiver, which any thread may settle."""

import asyncio
import concurrent.futures
import threading
from collections.abc import Callable, Generator
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, Self, override

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, seconds
from corgi.client.consume.delivered import Delivered, message_fields, not_delivered
from corgi.client.consume.retry_policy import reason_text
from corgi.client.consume.verdicts import ACKNOWLEDGE, RELEASE, Action, Decision
from corgi.client.messages import Message
from corgi.client.transport.shell import check_process


class Settlement:
    """The outcome of settling or starting a message. To wait for it, `await` it, or call `result()` in a thread."""

    __slots__ = ("_done", "_error", "_futures", "_loop")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._done = False
        self._error: CorgiError | None = None
        self._futures: list[concurrent.futures.Future[None]] = []  # only of waiters, because they are costly
        self._loop = loop

    @property
    def done(self) -> bool:
        """Whether the outcome is known."""
        return self._done

    def result(self, timeout: Duration | None = None) -> None:
        """Block until the cluster has stored the settlement.

        Args:
            timeout: How long to wait. By default, until the outcome is known.

        Raises:
            CorgiError: `not-delivered` if the lease had ended, `closed`, or `timeout`. The message may then be
                delivered again.
        """
        if self._done and self._error is None:
            return
        if not self._done:
            check_process(self._loop)
        if not self.done and _is_own_thread(self._loop):
            raise CorgiError("invalid-argument", "result() would block the client's event loop", hint="use await")
        try:
            self._waited().result(None if timeout is None else seconds(timeout, "timeout"))
        except TimeoutError:
            raise CorgiError("timeout", "the settlement has not been stored yet") from None

    def add_done_callback(self, callback: Callable[[Settlement], object]) -> None:
        """Call a function with this object once the outcome is known: now, or later in the client's event loop."""
        self._waited().add_done_callback(lambda _: callback(self))

    def __await__(self) -> Generator[Any]:
        return asyncio.wrap_future(self._waited()).__await__()

    def resolve(self, error: CorgiError | None) -> None:
        """Set the outcome, unless it is known. Internal."""
        if not self._done:
            self._error, self._done = error, True
            for future in self._futures:
                self._complete(future)

    def _waited(self) -> concurrent.futures.Future[None]:
        """Return a new future. ``_done`` is read after it is listed, so this or ``resolve`` completes it."""
        future: concurrent.futures.Future[None] = concurrent.futures.Future()
        future.set_running_or_notify_cancel()  # a cancelled wait must not cancel it
        if not self._done:
            self._futures.append(future)
        if self._done:
            self._complete(future)
        return future

    def _complete(self, future: concurrent.futures.Future[None]) -> None:
        with suppress(concurrent.futures.InvalidStateError):  # it is complete already
            if self._error is None:
                future.set_result(None)
            else:
                future.set_exception(self._error.copy())


def _is_own_thread(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the caller runs in this loop. Under gevent, every greenlet of its thread sees it as running."""
    caller = threading.get_ident()
    return asyncio._get_running_loop() is loop and getattr(loop, "_thread_id", None) in (None, caller)


class Received[V](Message[V], gc=True):  # it is in a cycle with its receiver
    """A message from a `Receiver`. Settle it once, from any thread. The methods return without waiting.

    `with message:` and `async with message:` acknowledge the message when the block ends. If the block raises an
    exception, the exception is suppressed and counts as a failed attempt.

    Attributes:
        attempt: The number of this delivery attempt, starting at 1.
        exhausted: The message has no attempts left, and should be rejected. See `deliver_exhausted` of
            `Corgi.receiver`.
        suspect: Its previous consumer died. It may have run there, even if `attempt` is 1.
    """

    attempt: int = 1
    exhausted: bool = False
    suspect: bool = False
    _lease: Any = None  # the receiver's record of this delivery

    @override
    def __repr__(self) -> str:
        return f"Received({self.topic!r}, partition={self.partition}, offset={self.offset}, attempt={self.attempt})"

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the message without its lease. The copy cannot be settled."""
        return Received, (*message_fields(self), self.attempt, self.exhausted, self.suspect)

    @property
    def settled(self) -> bool:
        """Whether `ack`, `retry`, `postpone`, `reject` or `release` has been called."""
        return self._lease is not None and bool(self._lease.settled)

    @property
    def leased(self) -> bool:
        """Whether the message is unsettled, and no other consumer can have received it."""
        return self._lease is not None and bool(self._lease.leased)

    @property
    def cancelled(self) -> bool:
        """Whether an operator has cancelled the job. Its key waits until the message is settled or released."""
        return self._lease is not None and bool(self._lease.cancelled)

    @property
    def receipt(self) -> str:
        """Identifies this delivery to `mq.leases`, with which any client can settle the message or extend its lease."""
        return str(self._held().receipt)

    def start(self) -> Settlement:
        """Start a message of a receiver with `reserve=True`. Call this immediately before you handle it.

        From then on, the death of this process counts as a failed attempt. The outcome is normally known at once. For
        a message whose previous consumer died, it takes one round trip.

        Returns:
            The outcome, which raises `not-delivered` if the lease has ended. Then leave the message alone.
        """
        settlement: Settlement = self._held().start()
        return settlement

    def ack(self) -> Settlement:
        """Acknowledge the message.

        Raises:
            CorgiError: `not-delivered` if the message is already settled.
        """
        return self._settle(ACKNOWLEDGE)

    def retry(self, after: Duration | None = None, *, reason: str | BaseException = "") -> Settlement:
        """Count a failed attempt, and redeliver the message later. After the last attempt it is dead-lettered.

        Args:
            after: The delay, from 0 to 30 days. By default, the receiver's backoff.
            reason: The error that traces show.

        Raises:
            CorgiError: `invalid-argument` for an invalid delay, or `not-delivered` if the message is already settled.
        """
        return self._settle(Decision(Action.RETRY, after, reason_text(reason or "")))

    def postpone(self, delay: Duration) -> Settlement:
        """Redeliver the message later, without counting an attempt. The later messages of its key wait.

        Args:
            delay: The delay, from 0 to 30 days.

        Raises:
            CorgiError: `invalid-argument` for an invalid delay or after `mq.leases.extend`, or `not-delivered` if the
                message is already settled.
        """
        return self._settle(Decision(Action.POSTPONE, delay))

    def reject(self, reason: str | BaseException = "") -> Settlement:
        """Move the message to the dead-letter topic without further attempts.

        Args:
            reason: The error for the dead letter's `corgi-error` header.

        Raises:
            CorgiError: `not-delivered` if the message is already settled.
        """
        return self._settle(Decision(Action.REJECT, reason=reason_text(reason or "rejected")))

    def release(self) -> Settlement:
        """Return the message for immediate redelivery, without counting an attempt.

        Raises:
            CorgiError: `not-delivered` if the message is already settled.
        """
        return self._settle(RELEASE)

    def record_failure(self, reason: str | BaseException, *, dead_letter: bool = False) -> Settlement:
        """Add a failure to the message's trace, without settling it. This also works after `ack`.

        It is meant for frameworks that acknowledge a task before they run it.

        Args:
            reason: The error that traces show.
            dead_letter: Also store a copy of the message in the dead-letter topic.
        """
        settlement: Settlement = self._held().record_failure(reason_text(reason), dead_letter)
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

    def _settle(self, verdict: Decision) -> Settlement:
        settlement: Settlement = self._held().settle(verdict)
        return settlement

    def _held(self) -> Any:
        if self._lease is None:
            raise not_delivered(self)
        return self._lease


def keep_running(message: Received[Any]) -> None:
    """Report a job as running until `finish_running`, even once it is acknowledged. Any thread may call this."""
    message._held().keep_running()


def dead_letter_other(message: Received[Any], other: Message[bytes], reason: str) -> Settlement:
    """Have a message's receiver dead-letter another message, which its consumer group has already acknowledged."""
    pump, copy = message._held().pump, Delivered(*message_fields(other), _stored_value=other.value)
    settlement: Settlement = pump.submit(partial(pump.record_failure, copy, reason, True))
    return settlement


def record_ending(message: Received[Any], outcome: int, text: str) -> Settlement:
    """Add to a message's trace how its job has really ended, as one of ``trace_records.NOTED_ENDINGS``."""
    settlement: Settlement = message._held().record_ending(outcome, text)
    return settlement


def finish_running(message: Received[Any]) -> None:
    """Reverse `keep_running`, if that was called. Any thread may call this."""
    message._held().finish()


def tenure_of(message: Received[Any]) -> tuple[int, tuple[str, int]]:
    """Return the Paxos group of a message, and a value that changes with that group's leader."""
    lease = message._held()
    work = lease.message.held.work
    return work.spec.home, (lease.pump.shell.core.routing.history, work.term)
