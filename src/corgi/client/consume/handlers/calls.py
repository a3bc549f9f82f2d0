"""The call of an application's handler: on the event loop or in a thread, within its timeout, and with its report."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any, Protocol

from corgi.base.errors import CorgiError
from corgi.client.consume.delivered import Delivered, blocking_copy
from corgi.client.consume.handlers.attempt import Attempt
from corgi.client.consume.handlers.outcomes import RunOptions
from corgi.client.consume.handlers.supervision import JobReport, SupervisedRun
from corgi.client.consume.handlers.threads import THREADS_MAX, DaemonPool, HandlerThreads, future_safe
from corgi.client.consume.lookups import in_handler
from corgi.client.hosts import django_connections
from corgi.client.transport.shell import Shell

ABANDONED_S = 1.0  # at shutdown, for abandoned threads to return before their jobs go to other workers


class TopicHandler(Protocol):
    """The handler of one topic, in a run that has one for each. A ``timeout_s`` of 0 means no timeout."""

    in_thread: bool
    timeout_s: float

    def __call__(self, attempt: Attempt, job: Delivered[Any], threads: HandlerThreads | None, /) -> Awaitable[object]:
        """Start a job, on the event loop. A handler that is ``in_thread`` passes its work on to ``threads``."""

    def encode(self, returned: object, /) -> bytes | None:
        """Return the result to store, or None if there is no value."""


type Handlers = Callable[..., Any] | Mapping[str, TopicHandler]  # one for all topics, or one for each


class HandlerCalls:
    """Calls the handlers of one run.

    Attributes:
        concurrency: How many can run at once.
        direct: The handler, if it is a coroutine function that needs nothing of ``call``.
    """

    def __init__(self, shell: Shell, options: RunOptions, handler: Handlers) -> None:
        supervised = options.supervised if SupervisedRun.supervision else None
        self.handler = future_safe(handler) if options.threads and callable(handler) else handler
        self.concurrency = min(options.concurrency, THREADS_MAX) if options.threads else options.concurrency
        self.threads: HandlerThreads | None = None
        self._timeout_s = options.handler_timeout_s
        self._clock = shell.precise_time
        self._report = supervised.job_reporter if supervised else None
        self._django: django_connections.SharedThread | None = None
        if options.threads:
            self.threads = HandlerThreads(shell.loop, self.concurrency, daemon=supervised is not None)
        # Under gevent, that thread would be a greenlet beside this loop: useless to the ORM, and blocking the exit.
        if options.supervised is not None and django_connections.is_configured() and not DaemonPool.start_greenlet:
            self._django = django_connections.SharedThread()
            django_connections.cover_default_executor(shell.loop, in_handler.get)
        self._has_limits = bool(self.threads or self._report or self._django or self._timeout_s)
        self.direct = handler if inspect.iscoroutinefunction(handler) and not self._has_limits else None

    def call(self, attempt: Attempt, given: Any, *more: object) -> Awaitable[object]:
        """Call the handler with a copy, or with a list of copies."""
        call: Callable[[], Awaitable[object]]
        if callable(self.handler):
            attempt.timeout_s, attempt.threads = self._timeout_s, self.threads
            call = partial(self._invoke, self.handler, attempt, given, more)
        else:
            handler = self.handler[given.topic]
            attempt.timeout_s, attempt.threads = handler.timeout_s, self.threads if handler.in_thread else None
            call = partial(handler, attempt, given, self.threads)
        return self._within_limits(attempt, call) if self._has_limits or attempt.timeout_s else call()

    async def close(self) -> None:
        if self.threads is not None:
            try:
                await self.threads.wait_until_idle(ABANDONED_S)
            finally:
                self.threads.close()

    async def _within_limits(self, attempt: Attempt, call: Callable[[], Awaitable[object]]) -> object:
        """Wait for a thread, and then make the call within the timeout and report it."""
        if self.threads is not None:
            await self.threads.wait_for_thread()
        if self._django is not None:
            await self._django.check(is_retry=attempt.messages[0].attempt > 1)
        if self._report is None and not attempt.timeout_s:
            return await call()
        with nullcontext() if self._report is None else JobReport(self._report, attempt.copies, self._clock):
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

    async def _invoke(
        self, handler: Callable[..., Any], attempt: Attempt, given: Any, more: tuple[object, ...]
    ) -> object:
        if self.threads is None:
            returned = handler(given, *more)
        else:
            blocking = list(map(blocking_copy, given)) if isinstance(given, list) else blocking_copy(given)
            returned = await self.threads.call(attempt.timeout, handler, blocking, *more)
        return await returned if returned is not None and inspect.isawaitable(returned) else returned
