"""The handler runner behind ``mq.run`` and ``mq.run_in``.

It takes messages from a ``Source`` and owns everything about an attempt: concurrency, decoding, trace propagation,
timeouts, threads, cancellation and shutdown. Failed attempts go to the ``FailureHandler``.

There is no task per message. ``concurrency`` worker tasks call the handler in a loop, so a handler that never waits
costs only its coroutine. ``attempt_scope`` keeps the attempts of one worker apart.

Invariant: every attempt ends in one of five ways. The message is acknowledged, it goes to the failure handler, its
source has taken it back, it was cancelled and is released, or the run is shutting down and the source returns it to the
consumer group.
"""

import asyncio
import inspect
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from contextlib import nullcontext
from contextvars import Context, copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Protocol, cast

from corgi.base.errors import CorgiError
from corgi.client.consume.delivered import BlockingDelivered, Delivered, blocking_copy, location
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.handlers.attempt import ACKNOWLEDGED, SETTLED, Attempt, abandon, was_interrupted
from corgi.client.consume.handlers.attempt_scope import in_scope
from corgi.client.consume.handlers.event_loop import BlockingMonitor, StartGate, observed
from corgi.client.consume.handlers.placement import Placement
from corgi.client.consume.handlers.results import Results, has_results, is_invalid_result, placed
from corgi.client.consume.handlers.supervision import JobReport, SupervisedRun
from corgi.client.consume.handlers.threads import (
    THREADS_MAX,
    DaemonPool,
    ExitRequest,
    HandlerThreads,
    ends_run,
    future_safe,
)
from corgi.client.consume.lookups import in_exactly_once, in_handler
from corgi.client.consume.retry_policy import Postponed, Rejected
from corgi.client.consume.source import AttemptWithdrawn, BatchSource, Source
from corgi.client.hosts import contexts, django_connections, sentry
from corgi.client.messages import Message
from corgi.client.tasks import start_task
from corgi.client.trace_context import current_trace, follow, handled_from
from corgi.client.transport.shell import Shell

type Handler[V] = Callable[[Delivered[V]], object] | Callable[[Delivered[V], Results], object]
type BlockingHandler[V] = Callable[[BlockingDelivered[V]], object] | Callable[[BlockingDelivered[V], Results], object]
Decode = Callable[[Message[bytes]], Message[Any]]

CANCEL_AGAIN_S = 1.0  # at shutdown, for handlers that keep running after a cancellation
ABANDONED_S = 1.0  # at shutdown, for abandoned threads to return before their jobs go to other workers


class TopicHandler(Protocol):
    """The handler of one topic, in a run that has one for each. A ``timeout_s`` of 0 means no timeout."""

    in_thread: bool
    timeout_s: float

    def __call__(self, attempt: Attempt, job: Delivered[Any], threads: HandlerThreads | None, /) -> Awaitable[object]:
        """Start a job, on the event loop. A handler that is ``in_thread`` passes its work on to ``threads``."""

    def encode(self, returned: object, /) -> bytes | None:
        """Return the result to store, or None if there is no value."""


Handlers = Callable[..., Any] | Mapping[str, TopicHandler]  # one for all topics, or one for each


@dataclass(frozen=True, slots=True)
class RunOptions:
    """Validated options of the runner. A ``handler_timeout_s`` of 0 means no timeout."""

    concurrency: int
    semantics: str
    handler_timeout_s: float
    session_s: float
    shutdown_s: float
    threads: bool = False
    retry_missing_outputs: bool = False
    supervised: SupervisedRun | None = None  # None for the SDK's own handlers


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


class HandlerRunner:
    """One run of a handler. Create the source with this object as its listener, then call ``run``."""

    _source: Source
    _handler: Callable[..., Any]  # unless there are ``_topic_handlers``
    _task: asyncio.Task[Any]
    _new_context: Callable[[], Context]  # for an attempt: a copy of that of the caller of ``run``

    def __init__(
        self, shell: Shell, options: RunOptions, failures: FailureHandler, decode: Decode | None = None
    ) -> None:
        self._shell = shell
        self._placement = Placement(shell.core.routing)
        self._loop = shell.loop
        self._options = options
        self._failures = failures
        failures.reports_rejections = options.supervised is not None
        self._decode = decode
        self._at_most_once = options.semantics == "at_most_once"
        self._exactly_once = options.semantics == "exactly_once"
        self._topic_handlers: Mapping[str, TopicHandler] = {}
        self._passes_results = False
        self._plain_await = False  # the common case: a coroutine function of one argument, without a timeout
        self._threads: HandlerThreads | None = None
        self._django: django_connections.SharedThread | None = None
        self._supervised = options.supervised if SupervisedRun.supervision else None
        self._report = self._supervised.job_reporter if self._supervised else None
        self._clock = shell.precise_time
        self._gate = StartGate(shell.loop, self._clock)
        self._monitor = BlockingMonitor(options.session_s, self._clock)
        self._workers: dict[Attempt, asyncio.Task[None]] = {}
        self._idle: deque[asyncio.Future[None]] = deque()
        self._reclaims: deque[asyncio.Future[None]] = deque()  # one for each worker too many; see ``lending``
        self._stop = asyncio.Event()
        self._ended = asyncio.Event()
        self._cancelling = False
        self._earlier_cancellations = 0
        self._fault: BaseException | None = None
        self._handled = self._failed = 0

    async def run(self, source: Source, handler: Handlers, stop: asyncio.Event | None) -> RunStatistics:
        """Run until ``stop`` is set, the caller is cancelled or an error occurs, and then close the source."""
        self._start(source, handler, stop)
        watcher = start_task(self._watch_stop(), loop=self._loop)
        try:
            self.notify(0)
            await self._ended.wait()
            if self._fault is None and source.error is None:
                self._drain()
                self.notify(len(self._idle))
                await asyncio.wait(self._workers.values(), timeout=self._grace_s())
        finally:
            error = self._fault or source.error
            watcher.cancel()
            await self._shut_down()
        if error is not None:
            raise error.error if isinstance(error, ExitRequest) else error
        failures = self._failures
        return RunStatistics(self._handled, self._failed, failures.retried, failures.dead, *source.statistics())

    # SourceListener

    @property
    def idle(self) -> bool:
        return bool(self._idle)

    @property
    def running(self) -> int:
        return len([attempt for attempt in self._workers if attempt.is_running])

    @property
    def computes(self) -> bool:
        return self._monitor.computes

    def notify(self, count: int = 1) -> None:
        if self._workers and self._source.error is not None:
            self._ended.set()
        idle = self._idle
        while idle and count > 0:
            future = idle.popleft()
            if not future.done():
                future.set_result(None)
                count -= 1

    def revoked(self, holder: object, kept: Container[int] = ()) -> None:
        """Cancel the handlers of these messages, since their next owner may already be working on the same keys."""
        self._monitor.revocations += 1
        for attempt, task in self._workers.items():
            message = attempt.message
            if message is not None and message.held is holder and message.offset not in kept and not attempt.revoked:
                attempt.revoked = True
                task.cancel()

    def cancelled(self, messages: Sequence[Delivered[Any]]) -> None:
        """Cancel the coroutines of these messages. A thread cannot be stopped, so its message is only marked."""
        cancelled = set(map(id, messages))
        for attempt, task in self._workers.items():
            if id(attempt.message) in cancelled and attempt.copy is not None:
                attempt.copy.cancelled = True
                if not self._is_in_thread(attempt.copy):
                    task.cancel()

    def _is_in_thread(self, message: Delivered[Any]) -> bool:
        return self._topic_handlers[message.topic].in_thread if self._topic_handlers else self._threads is not None

    def abort(self, fault: BaseException) -> None:
        """End the run, which raises ``fault``."""
        if self._fault is None:
            self._fault = fault
        self._ended.set()

    # Start and shutdown

    def _start(self, source: Source, handler: Handlers, stop: asyncio.Event | None) -> None:
        options, task = self._options, asyncio.current_task()
        assert task is not None
        self._source, self._task = source, task
        context = copy_context()
        context.run(in_handler.set, True)
        context.run(in_exactly_once.set, self._exactly_once)
        context.run(handled_from.set, self._shell.seeds[0])
        self._new_context = contexts.copier_of(context)
        self._earlier_cancellations = task.cancelling()
        self._stop = stop or self._stop
        # Under gevent, that thread would be a greenlet beside this loop: useless to the ORM, and blocking the exit.
        if options.supervised is not None and django_connections.is_configured() and not DaemonPool.start_greenlet:
            self._django = django_connections.SharedThread()
            django_connections.cover_default_executor(self._loop, in_handler.get)
        if callable(handler):
            self._handler = future_safe(handler) if options.threads else handler
            self._passes_results = self._exactly_once and takes_results(handler)
            has_host = self._django is not None or sentry.is_initialized()
            self._plain_await = inspect.iscoroutinefunction(handler) and not (
                self._passes_results or options.handler_timeout_s or self._report or has_host
            )
        else:
            self._topic_handlers = handler
        count = min(options.concurrency, THREADS_MAX) if options.threads else options.concurrency
        if options.threads:
            self._threads = HandlerThreads(self._loop, count, daemon=self._supervised is not None)
        for _ in range(count):
            self._add_worker()

    def _add_worker(self) -> Attempt:
        timeout_s, delay_max_s = self._options.handler_timeout_s, self._source.delay_max_s
        attempt = Attempt(self._loop, timeout_s, delay_max_s, self._failures, at_most_once=self._at_most_once)
        self._start_worker(attempt)
        if self._supervised is not None:
            self._supervised.attempts.append(attempt)
        return attempt

    def _retire(self, attempt: Attempt) -> None:
        """End a worker, and pass its slot to the attempt that has waited longest to get its own back."""
        del self._workers[attempt]
        if self._supervised is not None:
            self._supervised.attempts.remove(attempt)
        self._return_slot()

    def _return_slot(self) -> None:
        if not (reclaim := self._reclaims.popleft()).done():
            reclaim.set_result(None)

    def _start_worker(self, attempt: Attempt) -> None:
        attempt.task, attempt.is_task_exposed = None, False
        attempt.task = self._workers[attempt] = start_task(self._worker(attempt), loop=self._loop)

    def _drain(self) -> None:
        self._source.drain()

    def _grace_s(self) -> float:
        """Return how long the running handlers may continue. A stop of the whole process has its own limit."""
        supervised = self._supervised
        if supervised is None or supervised.grace_s is None:
            return self._options.shutdown_s
        return supervised.grace_s

    async def _watch_stop(self) -> None:
        await self._stop.wait()
        self._ended.set()

    async def _shut_down(self) -> None:
        self._cancelling = True
        self._ended.set()
        if self._supervised is not None and self.running:
            self._supervised.has_interrupted = True
        try:
            while running := [task for task in self._workers.values() if not task.done()]:
                for task in running:
                    task.cancel()
                await asyncio.wait(running, timeout=CANCEL_AGAIN_S)
            for attempt in self._workers:
                attempt.end()  # a task that is cancelled before its first step does not do that
            if self._threads is not None:
                await self._threads.wait_until_idle(ABANDONED_S)
        finally:
            if self._threads is not None:
                self._threads.close()
            await self._source.close()

    def _is_ending(self) -> bool:
        """Return whether no more handlers may start. A process's stop sets ``_ended`` only some iterations later."""
        return self._ended.is_set() or (self._supervised is not None and self._supervised.grace_s is not None)

    def _is_cancelled(self) -> bool:
        """Return whether a worker's cancellation is meant for the whole run.

        ``asyncio.run`` cancels all tasks at once, so a worker can notice it before the run's own task does.
        """
        return self._cancelling or self._task.cancelling() > self._earlier_cancellations

    # Workers

    async def _worker(self, attempt: Attempt) -> None:
        def report(duration_s: float) -> None:
            if attempt.messages:
                self._monitor.blocked(attempt.messages, duration_s)

        is_replaced = False
        try:
            if attempt.task is None:  # an eager task factory has started this inside ``create_task``
                await asyncio.sleep(0)
            await observed(self._work(attempt), attempt, self._clock, self._monitor.threshold_s, report)
            if self._reclaims:
                self._retire(attempt)
            elif attempt.is_task_exposed and not self._ended.is_set():
                self._start_worker(attempt)
                is_replaced = True
        except asyncio.CancelledError, GeneratorExit:
            raise
        except BaseException as fault:  # noqa: BLE001 - raised by run()
            self.abort(fault)
        finally:
            if not is_replaced:
                attempt.end()

    async def _work(self, attempt: Attempt) -> None:
        task, gate, take = attempt.task, self._gate, self._source.take
        while not (attempt.is_task_exposed or self._reclaims or self._ended.is_set()):
            try:
                if attempt.checked_at > gate.open_until:
                    await gate.wait()
                    if self._is_ending():
                        return
                message = take()
                if message is None:
                    await self._become_idle()
                elif not (self._monitor.attempts and self._settled_from_memory(message)):
                    attempt.message, attempt.revoked = message, False
                    await self._attempt(attempt, message)
            except asyncio.CancelledError as error:
                if self._is_cancelled():
                    raise
                while task.cancelling():
                    task.uncancel()
                if attempt.message is not None and not attempt.revoked:
                    self._fail(attempt.message, error)
            finally:
                attempt.message = None

    def _become_idle(self) -> asyncio.Future[None]:
        """Return the future that ``notify`` resolves to wake the calling worker."""
        future: asyncio.Future[None] = self._loop.create_future()
        self._idle.append(future)
        return future

    def _attempt(self, attempt: Attempt, message: Delivered[Any]) -> Awaitable[None]:
        handling = self._handle(attempt, message)
        if "sentry_sdk" in sys.modules and sentry.is_initialized():
            handling = sentry.in_own_scope(handling, message)
        return in_scope(attempt, self._new_context(), handling.__await__())

    async def _handle(self, attempt: Attempt, message: Delivered[Any]) -> None:
        """Call the handler once and settle the message."""
        if (message._suspect or self._at_most_once) and not await self._confirm_start(message):
            return
        results = Results() if self._exactly_once else None
        copy = attempt.copy = Delivered(
            message.topic, message.partition, message.offset, message.timestamp, message.key, message.value,
            message.headers, message.attempt, attempt,
        )  # fmt: skip
        if copy.headers or current_trace() is not None:
            follow(copy)
        returned: object = None
        error: BaseException | None = None
        try:
            if self._decode is not None:
                copy.value = decoded_value(self._decode, message)
            returned = await (self._handler(copy) if self._plain_await else self._call(attempt, copy, results))
        except BaseException as raised:  # noqa: BLE001 - whatever the application raises
            error = self._handler_error(raised)
        finally:
            attempt.copy = None
        if returned is not None and results is None and self._ends_for_results(returned, (message,)):
            return
        succeeded = self._finish(attempt, message, copy, error, acknowledges=results is None)
        del error  # its traceback refers to this frame, and that cycle would keep the handler's values
        if attempt.task.cancelling():
            await self._absorb_cancellation(attempt.task)
        if succeeded and results is not None:
            await self._commit(attempt, message, results, returned)

    def _ends_for_results(self, returned: object, handled: Sequence[Delivered[Any]]) -> bool:
        """End the run if a handler has returned results that nothing would publish. Its messages stay unsettled."""
        if not has_results(returned, handled):
            return False
        text = f'the handler of {location(handled[0])} returned results, which only semantics="exactly_once" publishes'
        hint = 'use mq.run with semantics="exactly_once", or publish in the handler and return None'
        self.abort(CorgiError("invalid-argument", text, hint=hint))
        return True

    def _finish(
        self,
        attempt: Attempt,
        message: Delivered[Any],
        copy: Delivered[Any],
        error: BaseException | None,
        *,
        acknowledges: bool,
    ) -> bool:
        """Apply the outcome of a handler that has ended, and return whether it has succeeded."""
        self._check_blocking(attempt)
        if copy.cancelled:
            error, copy.verdict = AttemptWithdrawn(), SETTLED
            self._release_cancelled(message)
        elif error is not None or copy.verdict is not None:
            # An exception's traceback refers to the copy, and the garbage collector cannot free a cycle through that.
            verdict, copy.verdict = copy.verdict, None if copy.verdict is None else SETTLED
            is_left_running = was_interrupted(error)
            error = self._apply_verdict(attempt, message, verdict, error)
            if is_left_running and error is not None and not self._at_most_once:  # else no attempt would do the rest
                abandon(copy)
        if error is None:
            self._handled += 1
            if self._monitor.attempts:
                self._monitor.succeeded(message)
            if acknowledges:
                self._source.ack(message)
        return error is None

    async def _commit(self, attempt: Attempt, message: Delivered[Any], results: Results, returned: object) -> None:
        """Acknowledge a message atomically with what its handler has published and returned."""
        try:
            results.add(returned)  # a generator runs the application's code
        except BaseException as error:  # noqa: BLE001 - whatever the application raises
            self._refuse(message, self._handler_error(error))
            return
        while True:
            try:
                await self._store(message, results)
            except asyncio.CancelledError:  # the application may cancel a task that its handler has kept
                await self._absorb_cancellation(attempt.task)
                if attempt.revoked:
                    return
            else:
                return

    async def _store(self, message: Delivered[Any], results: Results) -> None:
        """Commit the results. A repetition is safe, because a message is acknowledged with results only once."""
        try:
            records = await placed(self._shell, self._placement, results, message)
        except Exception as error:
            if not is_invalid_result(error, retry_missing_outputs=self._options.retry_missing_outputs):
                raise
            self._refuse(message, error)
        else:
            await self._source.commit(message, records)

    def _refuse(self, message: Delivered[Any], error: BaseException) -> None:
        """Fail an attempt whose handler has returned."""
        self._handled -= 1
        self._fail(message, error)

    async def _confirm_start(self, message: Delivered[Any]) -> bool:
        """Wait for the leader before a suspect or an at-most-once message starts. Return whether it may."""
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

    def _check_blocking(self, attempt: Attempt) -> None:
        """Report a handler that has occupied the event loop for too long since it last resumed."""
        now = self._clock()
        if now - attempt.checked_at > self._monitor.threshold_s:
            self._monitor.blocked(attempt.messages, now - attempt.checked_at)
        attempt.checked_at = now

    def _apply_verdict(
        self, attempt: Attempt, message: Delivered[Any], verdict: Any, error: BaseException | None
    ) -> BaseException | None:
        """Record a failure if there was one, and return None if the message is to be acknowledged.

        The handler's own call of ``ack``, ``retry`` or ``reject`` takes precedence over a later exception, except that
        an exactly-once handler that raises may have incomplete results.
        """
        if verdict is ACKNOWLEDGED:
            if error is None or not self._exactly_once:
                return None
        elif verdict is not None:
            error = verdict
        assert error is not None
        if (failure := error if error is verdict else self._failure(attempt, error)) is not None:
            self._fail(message, failure)
        return error

    def _failure(self, attempt: Attempt, error: BaseException) -> BaseException | None:
        """Return what fails an attempt that has ended with ``error``, or None if its messages lose no attempt."""
        if attempt.revoked or isinstance(error, AttemptWithdrawn):
            return None
        if self._is_cancelled():
            return self._supervised.failure if self._supervised else None
        return error

    def _handler_error(self, error: BaseException) -> BaseException:
        """Return the exception that fails a handler's attempt. Raise one that only ends the run.

        A supervised process is restarted, so its exit must also use an attempt, or the job would repeat for ever.
        """
        if not ends_run(error):
            return error
        if self._supervised is None or isinstance(error, GeneratorExit):
            raise error
        self.abort(error)
        return error.error if isinstance(error, ExitRequest) else error

    def _call(self, attempt: Attempt, copy: Any, results: Results | None) -> Awaitable[object]:
        """Call the handler with a copy, or with the copies of a batch."""
        call: Callable[[], Awaitable[object]]
        if self._topic_handlers:
            handler = self._topic_handlers[copy.topic]
            attempt.timeout_s = handler.timeout_s
            call = partial(handler, attempt, copy, self._threads)
        else:
            call = partial(self._invoke, attempt, copy, (results,) if self._passes_results else ())
        if self._threads is None and self._report is None and self._django is None and not attempt.timeout_s:
            return call()
        return self._within_limits(attempt, call)

    async def _within_limits(self, attempt: Attempt, call: Callable[[], Awaitable[object]]) -> object:
        """Wait for a thread, and then make the call within the timeout and report it."""
        if self._threads is not None:
            await self._threads.wait_for_thread()
        if self._django is not None:
            await self._django.check(is_retry=attempt.messages[0].attempt > 1)
        if self._report is None and not attempt.timeout_s:
            return await call()
        with nullcontext() if self._report is None else JobReport(self._report, attempt, self._clock):
            timeout = attempt.timeout = asyncio.timeout(attempt.timeout_s or None)
            try:
                async with timeout:
                    return await call()
            except TimeoutError:
                if timeout.expired():
                    raise CorgiError("handler-timeout") from None
                raise
            finally:
                attempt.timeout = None

    async def _invoke(self, attempt: Attempt, copy: object, more: tuple[object, ...]) -> object:
        if self._threads is None:
            returned = self._handler(copy, *more)
        else:
            returned = await self._threads.call(attempt.timeout, self._handler, self._for_thread(copy), *more)
        return await returned if returned is not None and inspect.isawaitable(returned) else returned

    @staticmethod
    def _for_thread(copy: Any) -> object:
        return blocking_copy(copy)

    async def _absorb_cancellation(self, task: asyncio.Task[None]) -> None:
        """Discard a cancellation that was aimed at a handler, so that it cannot hit the worker's next message."""
        if self._is_cancelled():
            raise asyncio.CancelledError
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            if self._is_cancelled():
                raise
        while task.cancelling():
            task.uncancel()

    def _fail(self, message: Delivered[Any], error: BaseException) -> None:
        self._failed += not isinstance(error, Postponed)
        if self._at_most_once:
            self._failures.discard(message, error)
            self._source.ack(message)
        elif self._source.holds(message):
            self._failures.fail(self._source, message, error)

    def _settled_from_memory(self, message: Delivered[Any]) -> bool:
        verdict = self._remembered_verdict(message)
        if isinstance(verdict, Rejected):
            self._fail(message, verdict)
        elif verdict is ACKNOWLEDGED:
            self._source.ack(message)
        return verdict is not None

    def _remembered_verdict(self, message: Delivered[Any]) -> str | Rejected | None:
        """Account for an earlier attempt whose outcome was lost because its handler blocked the event loop."""
        lost = self._monitor.lost_attempt(message)
        if lost is None or self._at_most_once:
            return None
        if lost.succeeded and not self._exactly_once:
            return ACKNOWLEDGED
        if not self._failures.policy_of(message.topic).allows(lost.attempt + 1):
            message.attempt = lost.attempt
            return Rejected("the handler blocked the event loop until the consumer's session expired")
        message.attempt = max(message.attempt, lost.attempt + 1)
        return None


def decoded_value(decode: Decode, message: Delivered[Any]) -> Any:
    """Decode the stored value. Raises Rejected if it is invalid, since a retry would not change that."""
    if message.value is None:
        return None
    try:
        return decode(message).value
    except CorgiError as error:
        raise Rejected(str(error)) from error


def takes_results(handler: Callable[..., Any]) -> bool:
    """Return whether the handler has a second required parameter, for ``tx``."""
    try:
        parameters = inspect.signature(handler).parameters.values()
    except TypeError, ValueError:
        return False
    kinds = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    return len([one for one in parameters if one.kind in kinds and one.default is one.empty]) >= 2
