"""One attempt at a message or a batch, and the calls that its handler can make on the messages.

A handler receives copies of the messages that are valid for one attempt. It can therefore change neither the bytes of a
dead letter nor, from an abandoned thread, the outcome of a later attempt.

``settle`` only records a verdict, which the finisher applies when the handler ends.
That keeps the next message of the key waiting until then, and makes the calls safe from any thread.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Self

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, seconds
from corgi.client.consume.delivered import ABANDONED, Delivered, cannot_report_progress, not_delivered
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.handlers.shutdown import Shutdown
from corgi.client.consume.handlers.threads import HandlerThreads
from corgi.client.consume.verdicts import ACKNOWLEDGE, Action, Decision
from corgi.client.publish.dropped_receipts import Habit, ReceiptOwner

type Messages = Sequence[Delivered[Any]]

ACKNOWLEDGED: Final = "acknowledged"
SETTLED: Final = "settled"  # replaces the verdict once the finisher has read it


@dataclass(slots=True)
class Terms:
    """What the attempts of one run share. ``report`` stores a job's progress. It and ``failures`` end with the run."""

    loop: asyncio.AbstractEventLoop
    shutdown: Shutdown
    failures: FailureHandler | None
    delay_max_s: float
    at_most_once: bool
    report: Callable[[Delivered[Any], object], None] | None
    habit: Habit = field(default_factory=Habit)


class Attempt(ReceiptOwner):
    """The ``held`` of the handler's copies, and their ``Settler``.

    Attributes:
        messages: The source's messages, until the attempt ends.
        checked_at: When it last resumed, or was last checked for blocking the event loop.
        copies: The handler's copies of the messages, while it runs. Any thread may read this. The ``verdict`` of a copy
            is None, ``ACKNOWLEDGED`` or the exception that fails the attempt.
        task: The task of the handler, and then that of the commit.
        threads: The pool in which the handler runs, unless it runs on the event loop.
        timeout: The running handler timeout, if there is one.
        timeout_s: The time limit of the handler, or 0.
        revoked: Whether the lease was lost during this attempt.
        is_lent: Whether its handler only waits, and has lent out its slot.
    """

    # Most attempts never change these.
    threads: HandlerThreads | None = None
    timeout: asyncio.Timeout | None = None
    timeout_s: float = 0.0
    revoked: bool = False
    is_lent: bool = False

    def __init__(self, terms: Terms, messages: Messages, now: float) -> None:
        self.terms = terms
        self.messages = messages
        self.checked_at = now
        self.copies: Messages = ()
        self.task: asyncio.Task[Any] | None = None

    @property
    def keeper(self) -> Self:
        return self

    @property
    def is_running(self) -> bool:
        """Whether it neither has lent out its slot, nor is a suspect that waits for the leader's consent."""
        return not self.is_lent and (bool(self.copies) or not self.messages[0]._suspect)

    @property
    def is_abandoned(self) -> bool:
        """Whether a lost lease, a timeout or a stop has ended it."""
        has_expired = self.timeout is not None and self.timeout.expired()
        return self.revoked or has_expired or self.terms.shutdown.is_interrupting

    @property
    def is_interrupted(self) -> bool:
        """Whether the worker has a reason to end it. The application cancels tasks for reasons of its own."""
        copies = self.copies
        return not copies or copies[0].cancelled or self.is_abandoned

    def cancel(self) -> None:
        if self.task is not None:
            self.task.cancel()

    def restart_timeout(self, timeout_s: float) -> None:
        if self.timeout is not None and self.timeout_s and not self.timeout.expired():
            self.timeout.reschedule(self.terms.loop.time() + timeout_s)

    async def await_outputs(self, copies: Messages, error: BaseException | None) -> BaseException | None:
        """Wait for the dropped receipts of a handler that has ended with ``error``. Return the error of the attempt.

        Their failure also overrides the handler's own calls of ``ack``.
        """
        if any(copy.verdict is ACKNOWLEDGED or (copy.verdict is None and error is None) for copy in copies):
            try:
                await self.await_dropped(self.terms.habit)
            except (CorgiError, asyncio.CancelledError) as failure:
                for copy in copies:
                    copy.verdict = None if copy.verdict is ACKNOWLEDGED else copy.verdict
                return failure
        return error

    # Settler

    def settle(self, message: Delivered[Any], verdict: Decision) -> None:
        terms = self.terms
        if verdict is ACKNOWLEDGE:
            if not terms.at_most_once:
                self._check(message)
            if message.verdict is None:
                message.verdict = ACKNOWLEDGED
        elif verdict.action is Action.FAIL:
            self._check(message)
            if message.verdict is None:
                message.verdict = verdict.error
        else:
            self._check(message)
            if terms.at_most_once or (failures := terms.failures) is None:
                raise not_delivered(message)
            message.verdict = failures.failure_for(verdict, terms.delay_max_s)

    def extend(self, message: Delivered[Any], by: Duration | None) -> None:
        if not self.terms.at_most_once:
            self._check(message)
        by_s = self.timeout_s if by is None else seconds(by, "by")
        if self.timeout_s and self.copies:
            self.terms.loop.call_soon_threadsafe(self.restart_timeout, by_s)

    def report_progress(self, message: Delivered[Any], value: object) -> None:
        jobs, report = self.messages, self.terms.report  # read before the check, because a thread may call this
        self._check(message)
        if report is None:
            raise cannot_report_progress()
        report(jobs[0], value)  # the copy lacks the token

    def _check(self, message: Delivered[Any]) -> None:
        if not self.copies or self.revoked:
            raise not_delivered(message)


def was_interrupted(error: BaseException | None) -> bool:
    """Return whether an attempt was ended from outside, so that a thread may still be working on it."""
    is_timeout = isinstance(error, CorgiError) and error.code == "handler-timeout"
    return isinstance(error, asyncio.CancelledError) or is_timeout


def abandon(copy: Delivered[Any]) -> None:
    """Ask a thread to return. Call this only once its outcome is ignored, or its return would acknowledge the job."""
    if not copy.cancelled:
        copy.verdict = ABANDONED
