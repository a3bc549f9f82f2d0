"""The handler runner behind ``mq.run_batches``: an attempt covers a list of messages, which are settled individually.

Messages stay in their source while a batch fills, so draining and revocation treat them like any prefetched message.
A batch in which nothing fails is settled without a function call for each message.

Invariant: no message is acknowledged before the earlier ones of its lane are settled. Those that follow a failed
message are put back, whatever their own outcome, and lose no attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Hashable, Sequence
from math import inf
from typing import Any, NamedTuple, TypeVar

from corgi.client.consume.delivered import BlockingDelivered, Delivered, blocking_copy
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.handlers.attempt import ACKNOWLEDGED, SETTLED, Attempt, BatchLease
from corgi.client.consume.handlers.runner import Decode, HandlerRunner, RunOptions, decoded_value
from corgi.client.consume.source import BatchSource
from corgi.client.trace.context import follow_trace
from corgi.client.transport.shell import Shell

V = TypeVar("V")
BatchHandler = Callable[[list[Delivered[V]]], object]
BlockingBatchHandler = Callable[[list[BlockingDelivered[V]]], object]


class BatchLimits(NamedTuple):
    """The largest batch, and how long a message waits for its batch to fill."""

    size: int
    wait_s: float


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

    def revoked(self, holder: object, kept: Container[int] = ()) -> None:
        """Cancel the batches with such messages. A thread continues, because its other messages are still its own."""
        self._monitor.revocations += 1
        if self._threads is not None:
            return
        for attempt, task in self._workers.items():
            if not attempt.revoked and any(one.held is holder and one.offset not in kept for one in attempt.batch):
                attempt.revoked = True
                task.cancel()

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

    async def _work(self, attempt: Attempt) -> None:
        task = self._workers[attempt]
        while not self._ended.is_set():
            if attempt.checked_at > self._gate.open_until:
                await self._gate.wait()
            async with self._filling:
                attempt.batch = await self._next_batch()
            if attempt.batch:
                await self._attempt_batch(attempt)
            if task.cancelling():
                await self._absorb_cancellation(task)

    async def _next_batch(self) -> list[Delivered[Any]]:
        """Wait for a batch that is full or due. Return an empty one when the run ends."""
        source, size = self._source, self._limits.size
        while not self._ended.is_set():
            count, now = source.ready_count(size), self._loop.time()
            self._due_at = min(self._due_at, now + self._limits.wait_s) if count else inf
            if count >= size or now >= self._due_at:
                batch = source.take_batch(size)
                if len(batch) in (0, size) or not source.ready_count(1):
                    self._due_at = inf
                if batch:
                    return batch
            await self._wait_for_messages()
        return []

    async def _wait_for_messages(self) -> None:
        """Return after a notification from the source, or when the batch is due."""
        notified = self._loop.create_future()
        self._idle.append(notified)
        timer = None if self._due_at == inf else self._loop.call_at(self._due_at, self._batch_due)
        try:
            await notified
        finally:
            if timer is not None:
                timer.cancel()

    def _batch_due(self) -> None:
        self._due_at = -inf  # a timer can fire slightly early
        self.notify()

    async def _attempt_batch(self, attempt: Attempt) -> None:
        """Call the handler once and settle its messages."""
        lease = attempt.lease = BatchLease(attempt)
        attempt.revoked = False
        copies: list[Delivered[Any]] = [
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
                await self._call(attempt, jobs, None)
        except (Exception, asyncio.CancelledError) as raised:  # noqa: BLE001 - whatever a handler raises
            error = raised
        finally:
            attempt.lease, attempt.copies = None, []
        self._check_blocking(attempt)
        messages, attempt.batch = attempt.batch, []
        if error is None and not [copy for copy in copies if copy.verdict is not None]:
            self._acknowledge(messages)
        else:
            self._settle_each(messages, copies, error, interrupted=attempt.revoked or self._is_cancelled())
        self.notify()  # successors may be ready

    def _screen(self, messages: Sequence[Delivered[Any]], copies: list[Delivered[Any]]) -> list[Delivered[Any]]:
        """Decode the copies, and return those that the handler receives. The others have their verdict already."""
        jobs = []
        failed: set[Hashable] = set()
        for message, copy in zip(messages, copies, strict=True):
            if message._suspect and not self._source.holds(message):
                continue  # its start was refused
            if failed and self._source.lane_of(message) in failed:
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

    def _settle_each(
        self,
        messages: Sequence[Delivered[Any]],
        copies: Sequence[Delivered[Any]],
        error: BaseException | None,
        *,
        interrupted: bool,
    ) -> None:
        """Apply each message's own verdict. For those without one, the handler's ``error`` decides."""
        source = self._source
        acknowledged = []
        failures: list[tuple[Delivered[Any], Any]] = []
        stopped: set[Hashable] = set()
        for message, copy in zip(messages, copies, strict=True):
            verdict, copy.verdict = copy.verdict, SETTLED  # see ``HandlerRunner._attempt``
            if stopped and source.lane_of(message) in stopped:
                source.put_back(message)
            elif verdict is ACKNOWLEDGED or (verdict is None and error is None):
                acknowledged.append(message)
            else:
                stopped.add(source.lane_of(message))
                if (verdict is None and interrupted) or message.cancelled:
                    source.put_back(message)
                else:
                    failures.append((message, error if verdict is None else verdict))
        self._acknowledge(acknowledged)
        for message, failure in failures:
            self._fail(message, failure)

    def _acknowledge(self, messages: Sequence[Delivered[Any]]) -> None:
        self._handled += len(messages)
        if self._monitor.attempts:
            for message in messages:
                self._monitor.succeeded(message)
        self._source.ack_batch(messages)

    @staticmethod
    def _for_thread(jobs: Any) -> object:
        return list(map(blocking_copy, jobs))
