"""The finisher of ``mq.run_batches``: an attempt covers a list of messages, which are settled individually.

A batch in which nothing fails is settled without a function call for each message.

By default a batch has one message of each lane. Its outcomes are then independent, so it does not matter whether a
handler skips the rest of a key after a failure. ``several_per_key`` adds the *followers* of each lane.

Invariant: no message is acknowledged before the earlier ones of its lane are settled. Those that follow a failed
message are put back, whatever their own outcome, and lose no attempt. A rejection is final, so those that follow it
keep their outcomes, which are applied once its dead letter is stored.
"""

import asyncio
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from corgi.client.consume.delivered import BlockingDelivered, Decode, Delivered, decoded_value
from corgi.client.consume.handlers.attempt import ACKNOWLEDGED, SETTLED, Attempt, abandon, was_interrupted
from corgi.client.consume.handlers.batch_filler import BatchFiller
from corgi.client.consume.handlers.calls import HandlerCalls
from corgi.client.consume.handlers.outcomes import Outcomes
from corgi.client.consume.retry_policy import Rejected, reason_text
from corgi.client.consume.source import AttemptWithdrawn
from corgi.client.trace_context import follow_trace

type BatchHandler[V] = Callable[[list[Delivered[V]]], object]
type BlockingBatchHandler[V] = Callable[[list[BlockingDelivered[V]]], object]
_SKIPPED: Final = "skipped"  # the verdict of a message that was not handled, because an earlier one of its lane failed


class _Outcome(NamedTuple):
    """A message of the source, and the ``verdict`` that the handler has left on its copy."""

    message: Delivered[Any]
    verdict: Any


@dataclass(slots=True)
class _Raised:
    """The exception of a handler. ``interrupted``: the runner caused it. ``reason`` is set when it is logged."""

    error: BaseException
    interrupted: bool
    reason: str = ""


class BatchFinisher:
    """Implements ``Finisher``, always at least once."""

    def __init__(self, outcomes: Outcomes, calls: HandlerCalls, decode: Decode | None, filler: BatchFiller) -> None:
        self.outcomes = outcomes
        self.survives_revocation = calls.threads is not None  # a thread's other messages are still its own
        self._source = filler.source
        self._monitor = outcomes.monitor
        self._failures = outcomes.failures
        self._calls = calls
        self._decode = decode
        self._filler = filler

    async def handle(self, attempt: Attempt) -> None:
        messages = attempt.messages
        attempt.threads = self._calls.threads
        copies = attempt.copies = [
            Delivered(
                one.topic, one.partition, one.offset, one.timestamp, one.key, one.value, one.headers, one.attempt,
                attempt,
            )
            for one in messages
        ]  # fmt: skip
        follow_trace(None)
        error: BaseException | None = None
        try:
            if suspects := [message for message in messages if message._suspect]:
                await asyncio.gather(*map(self._source.start, suspects))
            is_screened = suspects or self._decode is not None or self._monitor.attempts
            if jobs := self._screen(messages, copies) if is_screened else list(copies):
                returned = await self._calls.call(attempt, jobs)
                error = AttemptWithdrawn() if self.outcomes.ends_for_results(returned, messages) else None
                del returned  # it may have receipts
        except BaseException as raised:  # noqa: BLE001 - whatever the application raises
            error = self.outcomes.handler_error(raised)
        finally:
            attempt.copies, attempt.has_ended = (), True
        self._monitor.check(attempt)
        if attempt.ledgers:
            error = await attempt.await_outputs(copies, error)
        if error is None and not [copy for copy in copies if copy.verdict is not None]:
            self._acknowledge(messages)
        else:
            outcomes = [_Outcome(message, copy.verdict) for message, copy in zip(messages, copies, strict=True)]
            for copy in copies:
                verdict, copy.verdict = copy.verdict, SETTLED  # an exception would form a cycle through its traceback
                if verdict is not ACKNOWLEDGED and was_interrupted(error):
                    abandon(copy)
            self._settle_each(outcomes, None if error is None else self._raised(attempt, error))
        del error  # its traceback refers to this frame
        self._filler.ended(messages)

    async def close(self) -> None:
        self._filler.stop_timer()
        await self._calls.close()

    def _raised(self, attempt: Attempt, error: BaseException) -> _Raised:
        failure = self.outcomes.failure(attempt, error)
        return _Raised(error if failure is None else failure, interrupted=failure is None)

    def _screen(self, messages: Sequence[Delivered[Any]], copies: list[Delivered[Any]]) -> list[Delivered[Any]]:
        """Decode the copies, and return those that the handler receives. The others have their verdict already."""
        jobs = []
        failed: set[Hashable] = set()
        for message, copy in zip(messages, copies, strict=True):
            if message._suspect and not self._source.holds(message):
                continue  # its start was refused
            if failed and self._source.lane_of(message) in failed:
                copy.verdict = _SKIPPED
                continue
            if self._monitor.attempts:
                copy.verdict = self.outcomes.remembered_verdict(message)
                copy.attempt = message.attempt
            if self._decode is not None and copy.verdict is None:
                try:
                    copy.value = decoded_value(self._decode, message)
                except Exception as error:  # noqa: BLE001 - whatever a decoder raises
                    copy.verdict = error
            if copy.verdict is None:
                jobs.append(copy)
            elif copy.verdict is not ACKNOWLEDGED:
                failed.add(self._source.lane_of(message))
        return jobs

    def _settle_each(self, outcomes: Sequence[_Outcome], raised: _Raised | None) -> None:
        """Apply each message's own verdict. For those without one, the handler's exception decides."""
        source = self._source
        acknowledged = []
        failures: list[_Outcome] = []
        stopped: set[Hashable] = set()
        after_rejection: dict[Hashable, list[_Outcome]] = {}
        for outcome in outcomes:
            message, verdict = outcome
            lane = source.lane_of(message)
            if lane in after_rejection:
                after_rejection[lane].append(outcome)
            elif lane in stopped or verdict is _SKIPPED:
                stopped.add(lane)
                source.put_back(message)
            elif verdict is ACKNOWLEDGED or (verdict is None and raised is None):
                acknowledged.append(message)
            elif isinstance(verdict, Rejected):
                if message.cancelled:  # the leader has settled it without a dead letter
                    acknowledged.append(message)
                else:
                    after_rejection[lane] = []
                    failures.append(outcome)
            elif message.cancelled or (verdict is None and raised is not None and raised.interrupted):
                stopped.add(lane)
                source.put_back(message)
            else:
                stopped.add(lane)
                failures.append(outcome)
        self._acknowledge(acknowledged)
        for message, verdict in failures:
            if later := after_rejection.get(source.lane_of(message)):
                self._reject_before(message, verdict, later, raised)
            elif verdict is not None:
                self.outcomes.fail(message, verdict)
        if raised is not None:
            self._fail_together([message for message, verdict in failures if verdict is None], raised)

    def _reject_before(
        self, message: Delivered[Any], rejection: Rejected, later: Sequence[_Outcome], raised: _Raised | None
    ) -> None:
        """Dead-letter a message, and then settle the later ones of its lane."""

        def settle_later() -> None:
            self._settle_each(later, raised)
            self._source.listener.notify()

        self.outcomes.failed += 1
        self._failures.fail(self._source, message, rejection, after_dead_letter=settle_later)

    def _fail_together(self, messages: Sequence[Delivered[Any]], raised: _Raised) -> None:
        self.outcomes.failed += len(messages)
        held = list(filter(self._source.holds, messages))
        if held and not raised.reason:
            raised.reason = reason_text(raised.error)
            self._failures.log_batch_exception(held, raised.error)
        for message in held:
            self._failures.fail(self._source, message, raised.error, raised.reason, logged=True)

    def _acknowledge(self, messages: Sequence[Delivered[Any]]) -> None:
        self.outcomes.handled += len(messages)
        if self._monitor.attempts:
            for message in messages:
                self._monitor.succeeded(message)
        self._source.ack_batch(messages)
