"""The runner behind ``mq.run``, ``run_batches``, ``run_in`` and apps. It has three parts:

- The *source* decides which messages start next.
- The *slots* limit how many attempts run at once.
- The *finisher* calls the handler, and settles the messages when it has ended.

Each attempt has its own task, which starts eagerly. A handler that never waits has therefore ended, and its message is
acknowledged, before the next one starts. That is how a crash is attributed to the right job.

Invariant: every attempt ends in one of five ways. The message is acknowledged, it goes to the failure handler, its
source has taken it back, it was cancelled and is released, or the run is shutting down and the source returns it to the
consumer group.
"""

import asyncio
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from contextvars import copy_context
from typing import NamedTuple, Protocol, final

from corgi.base.errors import CorgiError
from corgi.client.consume.delivered import BlockingDelivered, Delivered
from corgi.client.consume.handlers.attempt import Attempt, Messages, Terms
from corgi.client.consume.handlers.event_loop import ENDED, StartGate
from corgi.client.consume.handlers.outcomes import Outcomes
from corgi.client.consume.handlers.results import Results
from corgi.client.consume.handlers.slots import Slots
from corgi.client.consume.lookups import in_exactly_once, in_handler
from corgi.client.consume.source import Source
from corgi.client.hosts import contexts, sentry
from corgi.client.publish.dropped_receipts import receipt_owner
from corgi.client.tasks import start_task
from corgi.client.trace_context import handled_from

type Handler[V] = Callable[[Delivered[V]], object] | Callable[[Delivered[V], Results], object]
type BlockingHandler[V] = Callable[[BlockingDelivered[V]], object] | Callable[[BlockingDelivered[V], Results], object]
type Starts = Callable[[float], Iterator[Messages]]

_NOT_EAGER = "the event loop's task factory ignores eager_start, so no limit on concurrency would hold"
CANCEL_AGAIN_S = 1.0  # at shutdown, for handlers that keep running after a cancellation


class RunStatistics(NamedTuple):
    """Totals of one run.

    Attributes:
        handled: Messages whose handler succeeded.
        failed: Failed attempts, including calls of ``retry()`` and ``reject()``.
        retried: Failed attempts that were scheduled for another attempt.
        dead: Messages that were dead-lettered.
        handovers: Partitions, or slices of partitions, that were assigned to this consumer.
        lost_units: Assignments that were taken away without a handover. On topics with queues, lost messages.
        commits: Requests that stored committed offsets or acknowledgements.
        two_phase: Commits that needed two phases because their results were in other Paxos groups.
    """

    handled: int
    failed: int
    retried: int
    dead: int
    handovers: int
    lost_units: int
    commits: int
    two_phase: int


class Finisher(Protocol):
    """The course of an attempt, from the call of its handler to the settlement of its messages.

    Attributes:
        survives_revocation: Whether a handler continues when one of its messages is taken away.
    """

    outcomes: Outcomes
    survives_revocation: bool

    async def handle(self, attempt: Attempt, /) -> None:
        """Call the handler once, with ``attempt.copies`` set, and settle the messages."""

    async def close(self) -> None: ...


@final
class Runner:
    """One run of a handler, and the ``SourceListener`` of its source. Create it in the task that calls ``run``."""

    def __init__(self, source: Source, slots: Slots, finisher: Finisher, starts: Starts | None = None) -> None:
        """``starts`` takes the place of the source's own method, to start its messages in batches."""
        self._starts = starts or source.starts
        self._source = source
        self._slots = slots
        self._finisher = finisher
        outcomes = self._outcomes = finisher.outcomes
        self._shutdown = outcomes.shutdown
        self._monitor = outcomes.monitor
        self._loop = outcomes.shell.loop
        self._clock = outcomes.shell.precise_time
        self._gate = StartGate(self._clock)
        delay_max_s, report = self._source.delay_max_s, outcomes.report_progress
        self._terms = Terms(self._loop, self._shutdown, outcomes.failures, delay_max_s, outcomes.at_most_once, report)
        self._context = copy_context()  # each attempt gets a copy
        self._context.run(in_handler.set, True)
        self._context.run(in_exactly_once.set, outcomes.exactly_once)
        self._context.run(handled_from.set, outcomes.shell.seeds[0])
        self._new_context = contexts.copier_of(self._context)
        self._attempts: dict[Attempt, None] = {}
        self._is_dispatch_due = False
        self._is_starved = False  # the source had no further message when it was last asked
        self._all_ended: asyncio.Event | None = None  # exists once the shutdown waits for attempts
        source.listener = self
        slots.on_free = self.notify

    async def run(self, stop: asyncio.Event | None) -> RunStatistics:
        """Run until ``stop`` is set, the caller is cancelled or an error occurs, and then close the source."""
        outcomes, shutdown = self._outcomes, self._shutdown
        if shutdown.supervised is not None:
            shutdown.supervised.attempts.append(self._attempts)
        try:
            self.notify()
            await shutdown.wait(stop)
            if shutdown.fault is None and self._source.error is None:
                self._source.drain()
                self._slots.evict_lenders()
                await self._wait_for_attempts(shutdown.grace_s)
        finally:
            error = shutdown.fault or self._source.error
            await self._close()
        if error is not None:
            raise error
        failures = outcomes.failures
        totals = outcomes.handled, outcomes.failed, failures.retried, failures.dead
        return RunStatistics(*totals, *self._source.statistics())

    def abort(self, fault: BaseException) -> None:
        """End the run, which raises ``fault``."""
        self._shutdown.abort(fault)

    @property
    def finished(self) -> int:
        """The number of messages that were handled or dead-lettered."""
        return self._outcomes.handled + self._outcomes.failures.dead

    # SourceListener

    @property
    def idle(self) -> bool:
        return self._is_starved and self._slots.free > 0

    @property
    def running(self) -> int:
        return len([attempt for attempt in self._attempts if attempt.is_running])

    @property
    def computes(self) -> bool:
        return self._monitor.computes

    def notify(self) -> None:
        if self._source.error is not None:
            self._shutdown.begin()
        elif not self._is_dispatch_due and self._slots.free > 0:
            self._is_dispatch_due = True
            self._loop.call_soon(self._dispatch, context=self._context)

    def revoked(self, holder: object, kept: Container[int] = ()) -> None:
        """Cancel the handlers of these messages, since their next owner may already be working on the same keys."""
        self._monitor.revocations += 1
        if self._finisher.survives_revocation:
            return
        for attempt in self._attempts:
            if not attempt.revoked and any(one.held is holder and one.offset not in kept for one in attempt.messages):
                attempt.revoked = True
                attempt.cancel()

    def cancelled(self, messages: Messages) -> None:
        """Mark the handlers' copies of these messages, and interrupt the handlers that have no other message."""
        cancelled = set(map(id, messages))
        for attempt in list(self._attempts):
            if not attempt.copies or cancelled.isdisjoint(map(id, attempt.messages)):
                continue
            for message, copy in zip(attempt.messages, attempt.copies, strict=True):
                copy.cancelled = message.cancelled
            if attempt.threads is not None:
                self._slots.evict(attempt)  # a thread cannot be stopped, and one that waits would not see the mark
            elif all(message.cancelled for message in attempt.messages):
                attempt.cancel()

    # Attempts

    def _dispatch(self) -> None:
        """Start attempts, and continue in the next event loop iteration if the gate has stopped that."""
        try:
            is_done = self._shutdown.is_due or self._start_attempts()
        except BaseException as fault:  # noqa: BLE001 - raised by run()
            self._shutdown.abort(fault)
            return
        self._is_dispatch_due = False
        if not is_done:
            self.notify()

    def _start_attempts(self) -> bool:
        """Start as many attempts as the slots and the gate allow. Return whether the source has run out."""
        slots, shutdown, gate = self._slots, self._shutdown, self._gate
        admitted = gate.open(self._monitor.take_used_s(), was_idle=self._is_starved)
        if not admitted or slots.free <= 0:
            return False
        free_min, has_sentry, now = max(slots.free - admitted, 0), sentry.is_initialized(), self._clock()
        self._is_starved = False
        for messages in self._starts(gate.open_until):
            attempt = Attempt(self._terms, messages, now)
            self._attempts[attempt] = None
            work = sentry.in_own_scope(self._attempt(attempt), messages[0]) if has_sentry else self._attempt(attempt)
            task = start_task(work, context=self._new_context(), eager=True, loop=self._loop)
            if not task.done() and attempt.task is None:
                raise CorgiError("invalid-argument", _NOT_EAGER, hint="let it pass on all its keyword arguments")
            now = attempt.checked_at
            if slots.free <= free_min or now > gate.open_until or shutdown.has_begun:
                return False
        self._is_starved = True
        return True

    async def _attempt(self, attempt: Attempt) -> None:
        """Run an attempt, as the whole life of its task. Only one that waits needs a slot, or further checks."""
        attempt.task, has_slot = asyncio.current_task(), False
        receipt_owner.set(attempt)
        try:
            steps = self._finisher.handle(attempt).__await__()
            if (awaited := next(steps, ENDED)) is not ENDED:
                has_slot = True
                self._slots.take()
                await self._monitor.observe(attempt, steps, awaited)
        except asyncio.CancelledError as cancellation:
            self._outcomes.interrupted(attempt, cancellation)
        except GeneratorExit:
            raise
        except BaseException as fault:  # noqa: BLE001 - raised by run()
            self._shutdown.abort(fault)
        del self._attempts[attempt]
        attempt.task, attempt.messages = None, ()  # the collector frees no cycle through a copy
        if has_slot:
            self._slots.release()
            if self._all_ended is not None and not self._attempts:
                self._all_ended.set()

    # Shutdown

    async def _wait_for_attempts(self, timeout_s: float) -> None:
        if self._attempts:
            self._all_ended = asyncio.Event()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._all_ended.wait(), timeout_s)

    async def _close(self) -> None:
        self._shutdown.interrupt(has_handlers=self.running > 0)
        try:
            while self._attempts:
                for attempt in self._attempts:
                    attempt.cancel()
                await self._wait_for_attempts(CANCEL_AGAIN_S)
        finally:
            self._terms.failures = self._terms.report = None
            try:
                await self._finisher.close()
            finally:
                await self._source.close()
