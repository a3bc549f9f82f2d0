"""The attempt that one worker of the runner is executing, and the calls that its handler can make on the message.

A handler receives a copy of the message that is valid for one attempt. It can therefore change neither the bytes of a
dead letter nor, from an abandoned thread, the outcome of a later attempt.

``settle`` only records a verdict, which the runner applies when the handler ends.
That keeps the next message of the key waiting until then, and makes the calls safe from any thread.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, seconds
from corgi.client.consume.delivered import ABANDONED, Delivered, cannot_report_progress, not_delivered
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.verdicts import ACKNOWLEDGE, Action, Decision

ACKNOWLEDGED: Final = "acknowledged"
SETTLED: Final = "settled"  # replaces the verdict once the runner has read it


class BatchLease(NamedTuple):
    """The ``held`` of the copies in one batch. Its identity distinguishes them from those of earlier batches."""

    keeper: Attempt


def was_interrupted(error: BaseException | None) -> bool:
    """Return whether an attempt was ended from outside, so that a thread may still be working on it."""
    is_timeout = isinstance(error, CorgiError) and error.code == "handler-timeout"
    return isinstance(error, asyncio.CancelledError) or is_timeout


def abandon(copy: Delivered[Any]) -> None:
    """Ask a thread to return. Call this only once its outcome is ignored, or its return would acknowledge the job."""
    if not copy.cancelled:
        copy.verdict = ABANDONED


class Attempt:
    """Reused by one worker for each of its attempts.

    Attributes:
        message: The source's message, or None between attempts.
        copy: The handler's copy, or None once the handler has ended. Its ``verdict`` is None, ``ACKNOWLEDGED`` or the
            exception that fails the attempt.
        batch: In a run of batches, the source's messages. They take the place of ``message``.
        copies: The handler's copies of them.
        lease: What their copies refer to, or None once the handler has ended.
        timeout: The running handler timeout, if there is one.
        timeout_s: The time limit of a handler, or 0.
        revoked: Whether the lease was lost during this attempt.
        checked_at: When the worker last resumed or finished a handler.
        progress: Stores a job's progress, in a run with results.
        task: The worker's task, or None once the worker has ended.
        is_task_exposed: Whether the application may have kept that task; see ``attempt_scope``.
        is_lent: Whether its handler only waits, and another worker has its slot; see ``lending``.
    """

    __slots__ = (
        "_at_most_once", "_delay_max_s", "_failures", "_loop", "batch", "checked_at", "copies", "copy",
        "is_lent", "is_task_exposed", "keeper", "lease", "message", "progress", "revoked", "task", "timeout",
        "timeout_s",
    )  # fmt: skip

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        timeout_s: float,
        delay_max_s: float,
        failures: FailureHandler,
        *,
        at_most_once: bool,
    ) -> None:
        self.keeper = self
        self.message: Delivered[Any] | None = None
        self.copy: Delivered[Any] | None = None
        self.batch: list[Delivered[Any]] = []
        self.copies: Sequence[Delivered[Any]] = []
        self.lease: BatchLease | None = None
        self.timeout: asyncio.Timeout | None = None
        self.revoked = False
        self.checked_at = 0.0
        self.progress: Callable[[Delivered[Any], object], None] | None = None
        self.task: Any = None
        self.is_task_exposed = False
        self.is_lent = False
        self._loop: asyncio.AbstractEventLoop | None = loop
        self.timeout_s = timeout_s
        self._delay_max_s = delay_max_s
        self._failures: FailureHandler | None = failures
        self._at_most_once = at_most_once

    @property
    def messages(self) -> Sequence[Delivered[Any]]:
        """The source's messages that are being handled."""
        return self.batch if self.message is None else (self.message,)

    @property
    def handed(self) -> Sequence[Delivered[Any]]:
        """The copies that a running handler has. Any thread may read this."""
        copy = self.copy
        return self.copies if copy is None else (copy,)

    @property
    def is_running(self) -> bool:
        """Whether it has messages, other than a lent one, or a suspect that waits for the leader's consent."""
        if self.message is None:
            return bool(self.batch)
        return not self.is_lent and (self.copy is not None or not self.message._suspect)

    def end(self) -> None:
        """Drop the references that may lead back to a copy. The garbage collector does not traverse messages."""
        self._loop = None
        self._failures = None
        self.progress = None
        self.task = None

    def settle(self, message: Delivered[Any], verdict: Decision) -> None:
        if verdict is ACKNOWLEDGE:
            if not self._at_most_once:
                self._check(message)
            if message.verdict is None:
                message.verdict = ACKNOWLEDGED
        elif verdict.action is Action.FAIL:
            self._check(message)
            if message.verdict is None:
                message.verdict = verdict.error
        else:
            self._check_unsettled(message)
            failures = self._failures
            if failures is None:
                raise not_delivered(message)
            message.verdict = failures.failure_for(verdict, self._delay_max_s)

    def extend(self, message: Delivered[Any], by: Duration | None) -> None:
        if not self._at_most_once:
            self._check(message)
        by_s = self.timeout_s if by is None else seconds(by, "by")
        if self.timeout_s and self._is_current(message) and (loop := self._loop) is not None:
            loop.call_soon_threadsafe(self._reschedule, message, by_s)

    def report_progress(self, message: Delivered[Any], value: object) -> None:
        job = self.message  # only this has the token; it is read before the check, because a thread may call this
        self._check(message)
        if (progress := self.progress) is None or job is None:
            raise cannot_report_progress()
        progress(job, value)

    def _reschedule(self, message: Delivered[Any], by_s: float) -> None:
        if self._is_current(message) and self.timeout is not None and not self.timeout.expired():
            self.timeout.reschedule(asyncio.get_running_loop().time() + by_s)

    def _is_current(self, message: Delivered[Any]) -> bool:
        return message is self.copy or message.held is self.lease

    def _check(self, message: Delivered[Any]) -> None:
        if not self._is_current(message) or self.revoked:
            raise not_delivered(message)

    def _check_unsettled(self, message: Delivered[Any]) -> None:
        self._check(message)
        if self._at_most_once:
            raise not_delivered(message)
