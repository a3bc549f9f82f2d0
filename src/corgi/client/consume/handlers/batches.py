"""The handler runner behind ``mq.run_batches``: an attempt covers a list of messages, which are settled individually.

Messages stay in their source while a batch fills, so draining and revocation treat them like any prefetched message.
A batch in which nothing fails is settled without a function call for each message.

By default a batch has one message of each lane. Its outcomes are then independent, so it does not matter whether a
handler skips the rest of a key after a failure. ``several_per_key`` adds the *followers* of each lane.

Invariant: no message is acknowledged before the earlier ones of its lane are settled. Those that follow a failed
message are put back, whatever their own outcome, and lose no attempt. A rejection is final, so those that follow it
keep their outcomes, which are applied once its dead letter is stored.
"""

import asyncio
import logging
from collections.abc import Callable, Container, Hashable, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, Final, NamedTuple, override

from corgi.client.consume.delivered import BlockingDelivered, Delivered, blocking_copy
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.handlers.attempt import ACKNOWLEDGED, SETTLED, Attempt, BatchLease, abandon, was_interrupted
from corgi.client.consume.handlers.attempt_scope import in_scope
from corgi.client.consume.handlers.runner import Decode, HandlerRunner, RunOptions, decoded_value
from corgi.client.consume.retry_policy import Rejected, reason_text
from corgi.client.consume.source import AttemptWithdrawn, BatchSource, Supply
from corgi.client.hosts import sentry
from corgi.client.trace_context import follow_trace
from corgi.client.transport.shell import Shell

logger = logging.getLogger("corgi.client")
SHORT_BATCHES_MAX = 100  # that a backlog of few lanes causes before the remedy is logged
type BatchHandler[V] = Callable[[list[Delivered[V]]], object]
type BlockingBatchHandler[V] = Callable[[list[BlockingDelivered[V]]], object]
_SKIPPED: Final = "skipped"  # the verdict of a message that was not handled, because an earlier one of its lane failed


class BatchLimits(NamedTuple):
    """The largest batch, how long a message waits for its batch to fill, and whether a batch takes followers."""

    size: int
    wait_s: float
    followers: bool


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


class BatchRunner(HandlerRunner):
    """One run of a batch handler, always at least once."""

    _source: BatchSource

    def __init__(
        self, shell: Shell, options: RunOptions, failures: FailureHandler, decode: Decode | None, limits: BatchLimits
    ) -> None:
        super().__init__(shell, options, failures, decode)
        self._limits = limits
        self._filling = asyncio.Lock()  # one batch fills at a time, or idle workers would split a short backlog
        self._due_at = inf  # when the messages that are ready stop waiting for more
        self._short_batches = 0
        self._collecting = 0

    @property
    @override
    def idle(self) -> bool:
        """Whether a handler waits for its batch to fill, even if a delivery has just woken it."""
        return self._collecting > 0

    @override
    def revoked(self, holder: object, kept: Container[int] = ()) -> None:
        """Cancel the batches with such messages. A thread continues, because its other messages are still its own."""
        self._monitor.revocations += 1
        if self._threads is not None:
            return
        for attempt, task in self._workers.items():
            if not attempt.revoked and any(one.held is holder and one.offset not in kept for one in attempt.batch):
                attempt.revoked = True
                task.cancel()

    @override
    def cancelled(self, messages: Sequence[Delivered[Any]]) -> None:
        """Mark the handlers' copies. A coroutine is cancelled only if no other message of its batch is left."""
        for attempt, task in self._workers.items():
            if attempt.lease is None or attempt.revoked:
                continue
            for message, copy in zip(attempt.batch, attempt.copies, strict=True):
                copy.cancelled = message.cancelled
            if self._threads is None and all(message.cancelled for message in attempt.batch):
                attempt.revoked = True
                task.cancel()

    @override
    async def _work(self, attempt: Attempt) -> None:
        task = attempt.task
        while not (attempt.is_task_exposed or self._is_ending()):
            if attempt.checked_at > self._gate.open_until:
                await self._gate.wait()
            async with self._filling:
                attempt.batch, left_followers = await self._next_batch()
            if attempt.batch:
                handling = self._attempt_batch(attempt)
                if sentry.is_initialized():
                    handling = sentry.in_own_scope(handling, attempt.batch[0])
                await in_scope(attempt, self._new_context(), handling.__await__())
            if left_followers:
                self._due_at = -inf  # they have waited already
            if task.cancelling():
                await self._absorb_cancellation(task)

    async def _next_batch(self) -> tuple[list[Delivered[Any]], bool]:
        """Wait for a batch that is due or cannot grow. Return an empty one when the run ends.

        The second result is whether a short batch has left followers behind.
        """
        source, (size, wait_s, followers) = self._source, self._limits
        while not self._is_ending():
            supply, now = source.supply(size, followers=followers), self._loop.time()
            self._due_at = min(self._due_at, now + wait_s) if supply.ready else inf
            if now >= self._due_at or self._is_complete(supply):
                batch = source.take_batch(size, followers=followers)
                if len(batch) in (0, size) or not source.supply(1, followers=followers).ready:
                    self._due_at = inf
                if batch:
                    left_behind = 0 if followers else supply.following
                    self._watch_backlog(len(batch), left_behind)
                    return batch, left_behind > 0
            await self._wait_for_messages()
        return [], False

    def _is_complete(self, supply: Supply) -> bool:
        """Return whether a batch is full, or could wait for more only by holding up the followers of its lanes."""
        if self._limits.followers:
            return supply.ready + supply.following >= self._limits.size
        return supply.ready >= self._limits.size or supply.following > 0 or supply.has_every_lane

    def _watch_backlog(self, taken: int, left_behind: int) -> None:
        """Log the remedy once if most batches could be twice as long with their followers."""
        if self._short_batches == SHORT_BATCHES_MAX:
            return
        if taken <= left_behind and 2 * taken <= self._limits.size:
            self._short_batches += 1
        elif self._short_batches:
            self._short_batches -= 1
        if self._short_batches == SHORT_BATCHES_MAX:
            logger.warning(
                "run_batches has a backlog, but its lists are short, because each takes one message of a key "
                '(of a partition, with order="partition"); pass several_per_key=True if the handler can take more'
            )

    async def _wait_for_messages(self) -> None:
        """Return after a notification from the source, or when the batch is due."""
        notified = self._loop.create_future()
        self._idle.append(notified)
        timer = None if self._due_at == inf else self._loop.call_at(self._due_at, self._batch_due)
        self._collecting += 1
        try:
            await notified
        finally:
            self._collecting -= 1
            if timer is not None:
                timer.cancel()

    def _batch_due(self) -> None:
        self._due_at = -inf  # a timer can fire slightly early
        self.notify()

    async def _attempt_batch(self, attempt: Attempt) -> None:
        """Call the handler once and settle its messages."""
        lease = attempt.lease = BatchLease(attempt)
        attempt.revoked = False
        copies = [
            Delivered(
                one.topic, one.partition, one.offset, one.timestamp, one.key, one.value, one.headers, one.attempt, lease
            )
            for one in attempt.batch
        ]
        attempt.copies = copies
        follow_trace(None)
        error: BaseException | None = None
        try:
            if suspects := [message for message in attempt.batch if message._suspect]:
                await asyncio.gather(*map(self._source.start, suspects))
            screened = suspects or self._decode is not None or self._monitor.attempts
            if jobs := self._screen(attempt.batch, copies) if screened else list(copies):
                returned = await self._call(attempt, jobs, None)
                error = AttemptWithdrawn() if self._ends_for_results(returned, attempt.batch) else None
        except BaseException as raised:  # noqa: BLE001 - whatever the application raises
            error = self._handler_error(raised)
        finally:
            attempt.lease, attempt.copies = None, []
        self._check_blocking(attempt)
        messages, attempt.batch = attempt.batch, []
        if error is None and not [copy for copy in copies if copy.verdict is not None]:
            self._acknowledge(messages)
        else:
            outcomes = [_Outcome(message, copy.verdict) for message, copy in zip(messages, copies, strict=True)]
            for copy in copies:
                verdict, copy.verdict = copy.verdict, SETTLED  # see ``HandlerRunner._attempt``
                if verdict is not ACKNOWLEDGED and was_interrupted(error):
                    abandon(copy)
            self._settle_each(outcomes, None if error is None else self._raised(attempt, error))
        self.notify()  # successors may be ready

    def _raised(self, attempt: Attempt, error: BaseException) -> _Raised:
        failure = self._failure(attempt, error)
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
                copy.verdict = self._remembered_verdict(message)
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
                self._fail(message, verdict)
        if raised is not None:
            self._fail_together([message for message, verdict in failures if verdict is None], raised)

    def _reject_before(
        self, message: Delivered[Any], rejection: Rejected, later: Sequence[_Outcome], raised: _Raised | None
    ) -> None:
        """Dead-letter a message, and then settle the later ones of its lane."""

        def settle_later() -> None:
            self._settle_each(later, raised)
            self.notify()

        self._failed += 1
        self._failures.fail(self._source, message, rejection, after_dead_letter=settle_later)

    def _fail_together(self, messages: Sequence[Delivered[Any]], raised: _Raised) -> None:
        self._failed += len(messages)
        held = list(filter(self._source.holds, messages))
        if held and not raised.reason:
            raised.reason = reason_text(raised.error)
            self._failures.log_batch_exception(held, raised.error)
        for message in held:
            self._failures.fail(self._source, message, raised.error, raised.reason, logged=True)

    def _acknowledge(self, messages: Sequence[Delivered[Any]]) -> None:
        self._handled += len(messages)
        if self._monitor.attempts:
            for message in messages:
                self._monitor.succeeded(message)
        self._source.ack_batch(messages)

    @staticmethod
    @override
    def _for_thread(jobs: Any) -> object:
        return list(map(blocking_copy, jobs))
