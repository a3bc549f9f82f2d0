"""The finisher of attempts that have one message each."""

import asyncio
from collections.abc import Awaitable, Coroutine
from contextlib import suppress
from typing import Any, Protocol, cast

from corgi.client.consume.delivered import Decode, Delivered, decoded_value
from corgi.client.consume.handlers.attempt import ACKNOWLEDGED, SETTLED, Attempt, abandon, was_interrupted
from corgi.client.consume.handlers.calls import HandlerCalls
from corgi.client.consume.handlers.outcomes import Outcomes
from corgi.client.consume.retry_policy import Rejected
from corgi.client.consume.source import BatchSource
from corgi.client.tasks import start_task
from corgi.client.trace_context import current_trace, follow


class ResultStore(Protocol):
    """Stores what a handler produces, atomically with the acknowledgement of its message."""

    def call(self, attempt: Attempt, copy: Delivered[Any], /) -> Awaitable[object]:
        """Call the handler. ``store`` receives the value."""

    def store(self, message: Any, returned: Any, /) -> Coroutine[Any, Any, None] | None:
        """Settle the message of a handler that has succeeded. Return the rest of that work, if it has to wait."""

    async def close(self) -> None: ...


class JobFinisher:
    """Implements ``Finisher``. Without ``results``, a message whose handler succeeds is only acknowledged."""

    survives_revocation = False

    def __init__(
        self, outcomes: Outcomes, calls: HandlerCalls, decode: Decode | None = None, results: ResultStore | None = None
    ) -> None:
        self.outcomes = outcomes
        self._source = outcomes.source
        self._monitor = outcomes.monitor
        self._at_most_once = outcomes.at_most_once
        self._calls = calls
        self._decode = decode
        self._is_traced = current_trace() is not None  # then a message without a trace must not inherit this one
        self._results = results
        self._direct = calls.direct if results is None else None
        self._call = calls.call if results is None else results.call

    async def handle(self, attempt: Attempt) -> None:  # noqa: C901 - runs for each job, so each call counts
        message, outcomes, monitor = attempt.messages[0], self.outcomes, self._monitor
        if (message._suspect or self._at_most_once or monitor.attempts) and not await self._admit(message):
            return
        copy = Delivered(
            message.topic, message.partition, message.offset, message.timestamp, message.key, message.value,
            message.headers, message.attempt, attempt,
        )  # fmt: skip
        attempt.copies = (copy,)
        if message.headers or self._is_traced:
            follow(copy)
        returned = error = None
        try:
            if self._decode is not None:
                copy.value = decoded_value(self._decode, message)
            returned = await (self._call(attempt, copy) if self._direct is None else self._direct(copy))
        except BaseException as raised:  # noqa: BLE001 - whatever the application raises
            error = outcomes.handler_error(raised)
        finally:
            attempt.copies, attempt.has_ended = (), True
        monitor.check(attempt)
        if returned is not None and self._results is None:
            if outcomes.ends_for_results(returned, attempt.messages):
                return
            returned = None  # it may be a receipt
        if attempt.ledgers:
            error = await attempt.await_outputs((copy,), error)
        if error is not None or copy.verdict is not None or copy.cancelled:
            has_succeeded = self._apply_verdict(attempt, copy, error)
            del error  # its traceback refers to this frame, and that cycle would keep the handler's values
            if not has_succeeded:
                return
        outcomes.handled += 1
        if monitor.attempts:
            monitor.succeeded(message)
        if self._results is None:
            self._source.ack(message)
        elif (commit := self._results.store(message, returned)) is not None:
            await _in_new_task(attempt, commit)

    async def close(self) -> None:
        try:
            await self._calls.close()
        finally:
            if self._results is not None:
                await self._results.close()

    async def _admit(self, message: Delivered[Any]) -> bool:
        """Return whether a handler may start. A suspect, or an at-most-once message, waits for the leader first."""
        if (verdict := self.outcomes.remembered_verdict(message)) is not None:
            if isinstance(verdict, Rejected):
                self.outcomes.fail(message, verdict)
            else:
                self._source.ack(message)
            return False
        if message._suspect and not await self._source.start(message):
            return False
        if self._at_most_once and not await self._source.ack_first(message):
            return False
        if message.cancelled:
            self._release_cancelled(message)
        return not message.cancelled

    def _release_cancelled(self, message: Delivered[Any]) -> None:
        """Let the next message of the key start. The leader has settled this one already."""
        if self._at_most_once:
            self._source.ack(message)
        else:
            cast("BatchSource", self._source).put_back(message)

    def _apply_verdict(self, attempt: Attempt, copy: Delivered[Any], error: BaseException | None) -> bool:
        """Record a failure if there was one, and return whether the handler has succeeded.

        The handler's own call of ``ack``, ``retry`` or ``reject`` takes precedence over a later exception, except that
        an exactly-once handler that raises may have incomplete results.
        """
        if copy.cancelled:
            copy.verdict = SETTLED
            self._release_cancelled(attempt.messages[0])
            return False
        # An exception's traceback refers to the copy, and the garbage collector cannot free a cycle through that.
        verdict, copy.verdict = copy.verdict, None if copy.verdict is None else SETTLED
        if verdict is ACKNOWLEDGED and (error is None or not self.outcomes.exactly_once):
            return True
        failure = verdict if isinstance(verdict, BaseException) else self.outcomes.failure(attempt, cast("Any", error))
        if failure is not None:
            self.outcomes.fail(attempt.messages[0], failure)
        if was_interrupted(error) and not self._at_most_once:  # else no attempt would do the rest
            abandon(copy)
        return False


async def _in_new_task(attempt: Attempt, commit: Coroutine[Any, Any, None]) -> None:
    """Run a commit that only the runner can cancel. The application may still cancel the task of its handler."""
    task = attempt.task = start_task(commit, eager=True)
    if attempt.revoked:
        task.cancel()
    while not task.done():
        with suppress(asyncio.CancelledError):
            await asyncio.wait((task,))
    task.result()
