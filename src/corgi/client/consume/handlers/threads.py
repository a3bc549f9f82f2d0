"""A thread pool for handlers that are plain functions.

Python cannot stop a thread. When an attempt times out, loses its lease or is stopped, its thread is abandoned: its
message is marked, its result is ignored, and a spare thread takes its place.
"""

import asyncio
import concurrent.futures
import inspect
import logging
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import partial, wraps
from queue import SimpleQueue
from typing import Any, ClassVar, override

from corgi.client.hosts.django_connections import as_request

logger = logging.getLogger("corgi.client")
THREADS_MAX = 512  # handlers that run at once
SPARE_THREADS = 256  # abandoned threads that do not reduce the concurrency
LENT_MAX = 1_000  # attempts of one run that wait in memory, and do not reduce it either
REST_S = 0.01  # how long a thread waits for further jobs before it returns to its pool


class ExitRequest(BaseException):
    """Carries SystemExit or KeyboardInterrupt through an event loop, which the bare exception would stop."""

    def __init__(self, error: BaseException) -> None:
        super().__init__(error)
        self.error = error


def ends_run(error: BaseException) -> bool:
    """Return whether an application's exception asks the process to exit, or Python is closing an abandoned task."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(ends_run, error.exceptions))
    if isinstance(error, GeneratorExit):  # ``close`` raises a new one in each coroutine, so it has no inner frame
        return error.__traceback__ is None or error.__traceback__.tb_next is None
    return isinstance(error, SystemExit | KeyboardInterrupt | ExitRequest)


def future_safe[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Wrap an application's function so that an asyncio future can carry every exception that it raises."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return function(*args, **kwargs)
        except (StopIteration, GeneratorExit) as error:
            raise RuntimeError(f"the function raised {type(error).__name__}") from error
        except (SystemExit, KeyboardInterrupt) as error:
            raise ExitRequest(error) from None

    return call


class _Call(Future[Any]):
    is_abandoned = False

    @override
    def cancel(self) -> bool:
        self.is_abandoned = True
        return super().cancel()

    def run(self, function: Callable[[], object]) -> None:
        if self.set_running_or_notify_cancel():
            try:
                self.set_result(function())
            except BaseException as error:  # noqa: BLE001 - the caller gets it
                self.set_exception(error)


class HandlerPool(ThreadPoolExecutor):
    """An executor for an application's code."""

    @override
    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        return super().submit(as_request(function), *args, **kwargs)


class DaemonPool(ThreadPoolExecutor):
    """An executor whose abandoned calls delay neither ``shutdown`` nor the interpreter's exit.

    It uses none of its base class, which asyncio requires of a default executor.

    Attributes:
        start_greenlet: Starts a call in a greenlet of the main thread. A worker sets this under gevent.
    """

    start_greenlet: ClassVar[Callable[[Callable[[], None]], None] | None] = None

    def __init__(self, size: int, name: str) -> None:
        self._size = size
        self._name = name
        self._started = 0
        self._calls: set[_Call] = set()  # the unfinished ones
        self._waiting: SimpleQueue[Callable[[], None] | None] = SimpleQueue()

    @override
    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        start_greenlet = DaemonPool.start_greenlet
        if start_greenlet is None and self._started <= len(self._calls) and self._started < self._size:
            threading.Thread(target=self._serve, name=f"{self._name}_{self._started}", daemon=True).start()
            self._started += 1
        call = _Call()
        self._calls.add(call)
        call.add_done_callback(self._calls.discard)
        (start_greenlet or self._waiting.put)(partial(call.run, partial(as_request(function), *args, **kwargs)))
        return call

    @override
    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        if cancel_futures:
            for call in self._calls.copy():
                call.cancel()
        for _ in range(self._started):
            self._waiting.put(None)
        if wait:
            concurrent.futures.wait([call for call in self._calls.copy() if not call.is_abandoned])

    def _serve(self) -> None:
        while run := self._waiting.get():
            run()
            del run  # an idle thread must not keep a message


class _Job:
    """One call of a handler. ``waiter`` is cancelled if the call is abandoned."""

    __slots__ = ("arguments", "context", "error", "handler", "is_done", "result", "waiter")

    def __init__(
        self, waiter: asyncio.Future[None], handler: Callable[..., Any], arguments: tuple[object, ...]
    ) -> None:
        self.waiter = waiter
        self.handler = handler
        self.arguments = arguments
        self.context = copy_context()
        self.is_done = False
        self.result: Any = None
        self.error: BaseException | None = None

    def run(self) -> None:
        if self.waiter.cancelled():
            return
        try:
            self.result = self.context.run(self.handler, *self.arguments)
        except BaseException as error:  # noqa: BLE001 - the caller gets it
            self.error = error
        finally:
            self.is_done = True
            del self  # the error's traceback keeps this frame

    def outcome(self) -> Any:
        try:
            if self.error is not None:
                raise self.error
            return self.result
        finally:
            self.result = None  # the thread may keep this job for a moment
            self.error = None  # its traceback refers to this job


class HandlerThreads:
    """Calls handlers in threads, which are started on demand. With ``daemon``, an exit does not wait for them.

    Jobs and their outcomes cross between threads in bulk. One thread runs waiting jobs until none is left, and then
    wakes the event loop once. A handler may block, however, so a thread first calls a *relief*: another thread, which
    gets the interpreter's lock only if a handler blocks or computes for long.

    Invariant: while a job waits or an outcome is unreported, a relief is on its way, or a thread is between two jobs.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, concurrency: int, *, daemon: bool) -> None:
        self.lent = 0  # the threads whose flows only wait
        self._loop = loop
        self._size = concurrency + SPARE_THREADS
        self._pool = (DaemonPool if daemon else ThreadPoolExecutor)(self._size + LENT_MAX + 1, "corgi-handler")
        self._busy = 0
        self._freed = asyncio.Event()
        self._warned = False
        self._waiting: deque[_Job] = deque()
        self._finished: deque[_Job] = deque()
        self._relief = threading.Lock()  # held from the call for a relief until it arrives
        self._resting: list[threading.Lock] = []  # each is released to call its thread
        self._is_reported = False  # the event loop is about to collect the finished jobs

    async def wait_for_thread(self) -> None:
        """Return when ``call`` can start at once, so that waiting for a thread never counts towards a timeout."""
        while self._busy - self.lent >= self._size:
            if not self._warned:
                self._warned = True
                logger.warning("more than %d abandoned handler threads still run; new messages wait", SPARE_THREADS)
            self._freed.clear()
            await self._freed.wait()

    async def wait_until_idle(self, timeout_s: float) -> None:
        """Return when no handler runs, or after the timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._busy:
                    self._freed.clear()
                    await self._freed.wait()

    async def call(self, timeout: asyncio.Timeout | None, handler: Callable[..., Any], *arguments: object) -> Any:
        """Run a ``future_safe`` handler in the caller's context, which carries the message's trace."""
        job = _Job(self._loop.create_future(), as_request(handler), arguments)
        self._waiting.append(job)
        self._busy += 1
        try:
            self._call_relief()
            await job.waiter
        except RuntimeError:  # no thread could be started, but a running one may have taken the job
            job.waiter.cancel()
            raise
        except asyncio.CancelledError:  # a blocked loop learns of the outcome and the timeout at once; the outcome wins
            if timeout is None or not timeout.expired() or not job.is_done:
                raise
            if inspect.isawaitable(job.result):  # no time is left for it
                raise TimeoutError from None
        return job.outcome()

    def close(self) -> None:
        """Release the idle threads, without waiting for abandoned ones."""
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _call_relief(self) -> None:
        """Wake a thread unless one is on its way. Raises RuntimeError if none can be started."""
        if self._relief.acquire(blocking=False):
            with suppress(IndexError):
                self._resting.pop().release()
                return
            call = [self._relief]  # released once, also if a pool that has raised still makes the call
            try:
                self._pool.submit(self._serve, call)
            except RuntimeError:
                _answer(call)
                raise

    def _serve(self, call: list[threading.Lock]) -> None:
        _answer(call)
        while True:
            self._report()
            while self._run_next():
                pass
            self._report()
            if not self._rest():
                return

    def _rest(self) -> bool:
        """Wait briefly for a call, which is cheaper than one through the pool. Return whether one has come."""
        bell = threading.Lock()
        bell.acquire()
        self._resting.append(bell)
        if not bell.acquire(timeout=REST_S):
            with suppress(ValueError):  # otherwise a caller has just taken it
                self._resting.remove(bell)
                return False
        self._relief.release()
        return True

    def _run_next(self) -> bool:
        try:
            job = self._waiting.popleft()
        except IndexError:
            return False
        if self._waiting or (self._finished and not self._is_reported):
            try:
                self._call_relief()
            except RuntimeError:
                self._report()
        job.run()
        self._finished.append(job)
        del job  # as in ``_Job.run``
        return True

    def _report(self) -> None:
        if self._finished and not self._is_reported:
            self._is_reported = True
            with suppress(RuntimeError):  # an abandoned thread can outlive the loop
                self._loop.call_soon_threadsafe(self._collect)

    def _collect(self) -> None:
        self._is_reported = False
        while self._finished:
            waiter = self._finished.popleft().waiter
            self._busy -= 1
            if not waiter.done():
                waiter.set_result(None)
        self._freed.set()


def _answer(call: list[threading.Lock]) -> None:
    with suppress(IndexError):
        call.pop().release()
