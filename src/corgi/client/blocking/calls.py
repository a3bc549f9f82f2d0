"""Blocking calls into an event loop in another thread, for the synchronous client and the adapters (ADR 80).

While the loop runs, it enforces a call's timeouts. The caller checks that it does run, and otherwise gives up at the
call's limit.

Invariants:

- Every call returns or raises, even if the loop ends during the call.
- No lock is shared between calls, so a signal handler may call while the code that it interrupts is in a call.
- A call that cannot be served is refused at once: in a forked child, and in the loop's own thread.
- A call that was given up before it began never runs, unless it only cleans up.
"""

import _thread
import asyncio
import os
import threading
import time
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from corgi.base.errors import Code, CorgiError, write_error
from corgi.client.tasks import start_task
lazy from corgi.client.blocking.limits import Limit, limit_s
lazy from corgi.client.consume.handlers.threads import ExitRequest
lazy from corgi.client.core.options import ClientOptions
lazy from corgi.client.transport.shell import inherited_error
lazy from corgi.client.transport.write_calls import CANCELLED_IN_DOUBT

CHECK_S = 0.2  # between a waiting caller's checks for progress
GRACE_S = 0.6  # the shortest stall that ends a call; with CHECK_S, it must stay below a second
_SLEEP_S_MAX = 86_400.0  # locks refuse very long timeouts


class CallAbandonedError(CorgiError):
    """The ``timeout`` of a call that its caller has given up. It may have taken effect, and may still do so."""


class Waiter(Protocol):
    """A single wake-up, from any thread, for the thread or greenlet that created it."""

    def wake(self) -> None: ...

    def wait(self, timeout_s: float | None) -> bool:
        """Return whether `wake` was called before the timeout. After False, it may be called again."""
        ...

    def close(self) -> None: ...


class ThreadWaiter:
    """A `Waiter` that blocks a thread. Signal handlers still run."""

    __slots__ = ("_lock", "wake")

    def __init__(self) -> None:
        self._lock = _thread.allocate_lock()
        self._lock.acquire()
        self.wake: Callable[[], None] = self._lock.release

    def wait(self, timeout_s: float | None) -> bool:
        return self._lock.acquire(timeout=-1 if timeout_s is None else timeout_s)

    def close(self) -> None:
        """Do nothing: a lock needs no cleanup."""


class Call[T]:
    """One call, and its outcome on the way from the loop's thread to the caller."""

    __slots__ = ("_error", "_result", "done", "is_abandoned", "task", "waiter")

    def __init__(self, waiter: Waiter) -> None:
        self.waiter = waiter
        self.task: asyncio.Task[None] | None = None
        self.done = False
        self.is_abandoned = False
        self._result: Any = None
        self._error: BaseException | None = None

    @property
    def is_executing(self) -> bool:
        """Whether the loop's thread is in this call's code right now."""
        return self.task is not None and bool(getattr(self.task.get_coro(), "cr_running", False))

    @property
    def step(self) -> object:
        """What the call awaits. Each wait, such as that for a reply, has another object. For the loop's thread."""
        awaited = object() if self.task is None else self.task.get_coro()
        while (inner := getattr(awaited, "cr_await", None)) is not None:
            awaited = inner
        return awaited

    def finish(self, result: T | None, error: BaseException | None) -> None:
        """Set the outcome, unless it is known. Only the loop's thread calls this."""
        if not self.done:
            self._result = result
            self._error = error
            self.done = True
            self.waiter.wake()

    def cancel(self) -> None:
        if self.task is not None:
            self.task.get_loop().call_soon(self.task.cancel)  # after its first step, so that it cleans up

    def outcome(self) -> T:
        if self._error is None:
            result: T = self._result
            return result
        try:
            raise self._error
        finally:
            self._error = None  # its traceback refers to this object


class Calls:
    """The blocking calls into one event loop.

    Args:
        loop: The event loop. Its thread calls `begin` before it runs the loop, and `end` afterwards.
        new_waiter: Creates the waiter of a call, in the caller's thread.
        own_thread_code: The error code of a call from the loop's own thread.

    Attributes:
        options: The client's timeouts. Without them, a limit that refers to one is infinite.
        is_refusing: Whether new calls raise "closed".
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, new_waiter: Callable[[], Waiter], own_thread_code: Code
    ) -> None:
        self.options: ClientOptions | None = None
        self.is_refusing = False
        self._loop = loop
        self._new_waiter = new_waiter
        self._own_thread_code: Code = own_thread_code
        self._process = os.getpid()
        self._thread_id: int | None = None
        self._has_ended = False
        self._pending: set[Call[Any]] = set()
        self._tasks: set[asyncio.Task[None] | None] = set()  # the loop refers to them only weakly

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child, which lacks the loop's thread. Not every fork runs Python's hooks."""
        return self._process != os.getpid()

    @property
    def in_own_thread(self) -> bool:
        return self._thread_id == threading.get_ident()

    @property
    def is_available(self) -> bool:
        """Whether a call from this thread would be accepted."""
        return not self.is_refusing and self._process == os.getpid() and self._thread_id != threading.get_ident()

    def check_process(self) -> None:
        """Raise "closed" in a forked child."""
        if self._process != os.getpid():
            raise inherited_error()

    def check_thread(self) -> None:
        """Refuse a wait in the loop's own thread, which would deadlock."""
        if self._thread_id == threading.get_ident():
            text = "the client cannot be called from its own event loop thread"
            hint = "call it from another thread; put a log handler behind a logging.handlers.QueueHandler"
            raise CorgiError(self._own_thread_code, text, hint=hint)

    def run[T](self, function: Callable[[], Awaitable[T]], limit: Limit) -> T:
        """Run a coroutine function on the loop, and wait for its result. An interrupt cancels it.

        Raises:
            CallAbandonedError: The limit has passed.
            CorgiError: `closed`, or the error of a call from the loop's own thread.
        """
        self.check_process()
        self.check_thread()
        call: Call[T] = Call(self._new_waiter())
        try:
            self._pending.add(call)  # before the check, so that either the check or `end` sees the call
            if self.is_refusing or not self._post(self._start, call, function):
                raise CorgiError("closed", "the client is closed")
            is_in_time = self._wait(call, limit)
        except BaseException:
            self._post(call.cancel)
            raise
        finally:
            self._pending.discard(call)
            call.waiter.close()
        if is_in_time or call.done:
            return call.outcome()
        if not limit.cleans_up:
            call.is_abandoned = True
            self._post(call.cancel)
        raise _abandoned(limit)

    def wait_for_end(self, limit: Limit) -> bool:
        """Wait until `end` is called. Return False at the limit, or at once if the caller cannot wait for it."""
        if self.is_inherited or self.in_own_thread:
            return False
        call: Call[None] = Call(self._new_waiter())
        try:
            self._pending.add(call)
            return self._has_ended or self._wait(call, limit)
        finally:
            self._pending.discard(call)
            call.waiter.close()

    def _post(self, function: Callable[..., object], *arguments: object) -> bool:
        """Have the loop call a function. Return False if the loop is closed."""
        try:
            self._loop.call_soon_threadsafe(function, *arguments)
        except RuntimeError:
            return False
        return True

    def _wait(self, call: Call[Any], limit: Limit) -> bool:
        """Return whether the call has finished within its limit."""
        if limit.total is None:
            return call.waiter.wait(None)
        if limit.is_strict:
            return call.waiter.wait(limit_s(limit.total, self.options))
        if call.waiter.wait(CHECK_S):
            return True
        stall_s = max(limit_s(limit.stall, self.options), GRACE_S)
        total_s = limit_s(limit.total, self.options)
        if stall_s == float("inf"):
            return call.waiter.wait(None)
        unchecked_s = total_s + GRACE_S - stall_s - CHECK_S  # a stall during this time cannot end the call
        while unchecked_s > 0:
            if call.waiter.wait(min(unchecked_s, _SLEEP_S_MAX)):
                return True
            unchecked_s -= _SLEEP_S_MAX
        return self._wait_while_progressing(call, limit, stall_s)

    def _wait_while_progressing(self, call: Call[Any], limit: Limit, stall_s: float) -> bool:
        """Return True once the call has finished, or False once it has made no progress for `stall_s`.

        That time counts from the start of the call's current step, so a loop that sticks during a request does not
        restart the request's limit. If a step outlasts the limit although the loop responds, the call has waits
        without a timeout. The time then counts from the loop's last answer.
        """
        probe = _Probe(self._post, call)
        progress = limit.progress or probe.answers
        times_steps = limit.progress is None and not limit.runs_callers_code
        seen = progress()
        step: object = None
        step_s = silent_s = 0.0
        while (left_s := max(stall_s - step_s, GRACE_S - silent_s)) > 0:
            started = time.monotonic()
            if call.waiter.wait(min(CHECK_S, left_s)):
                return True
            # If this thread wakes late, the whole process was frozen or starved, and the loop had no chance to run.
            waited_s = min(time.monotonic() - started, 2 * CHECK_S)
            step_s += waited_s
            silent_s += waited_s
            current = progress()
            if current != seen or (limit.runs_callers_code and call.is_executing):
                seen = current
                silent_s = 0.0
                times_steps = times_steps and step_s < stall_s
                if probe.step is not step or not times_steps:
                    step = probe.step
                    step_s = 0.0
        return False

    # In the loop's thread

    def begin(self) -> None:
        """Note that the calling thread runs the loop."""
        self._thread_id = threading.get_ident()

    def end(self) -> None:
        """Fail the remaining calls, once the loop has stopped for the last time."""
        self._thread_id = None  # a new thread may get the same ID
        self.is_refusing = True
        self._has_ended = True
        for call in self._pending.copy():
            call.finish(None, _closed_during_call())

    def _start[T](self, call: Call[T], function: Callable[[], Awaitable[T]]) -> None:
        if self.is_refusing:
            call.finish(None, _closed_during_call())
        else:
            call.task = start_task(self._serve(call, function), loop=self._loop)
            self._tasks.add(call.task)

    async def _serve[T](self, call: Call[T], function: Callable[[], Awaitable[T]]) -> None:
        try:
            if not call.is_abandoned:
                call.finish(await function(), None)
        except asyncio.CancelledError as cancellation:
            in_doubt = CANCELLED_IN_DOUBT in getattr(cancellation, "__notes__", ())
            call.finish(None, write_error(_closed_during_call(), in_doubt=in_doubt))
        except ExitRequest as request:
            call.finish(None, request.error)
        except BaseException as error:  # noqa: BLE001 - raised in the caller; SystemExit would stop the loop
            call.finish(None, error)
        finally:
            self._tasks.discard(call.task)


class _Probe:
    """Counts the answers of an event loop. At most one question waits for it.

    Attributes:
        step: The step of the call at the last answer.
    """

    def __init__(self, post: Callable[[Callable[[], None]], bool], call: Call[Any]) -> None:
        self.step: object = None
        self._call = call
        self._post = post
        self._questions = 0
        self._answers = 0

    def answers(self) -> int:
        """Return the number of answers so far, and ask again."""
        answers = self._answers
        if answers == self._questions:
            self._questions += 1
            self._post(self._answer)
        return answers

    def _answer(self) -> None:
        self.step = self._call.step
        self._answers += 1


def _closed_during_call() -> CorgiError:
    return CorgiError("closed", "the client was closed during the call")


def _abandoned(limit: Limit) -> CallAbandonedError:
    outcome = "the call's outcome is unknown, and a write may have been stored, or may still be"
    if limit.is_strict:
        return CallAbandonedError("timeout", f"no answer from the cluster within {limit.total} s; {outcome}")
    if limit.progress is not None:
        return CallAbandonedError("timeout", f"no answer from the cluster in time; {outcome}", hint="see: corgi status")
    hint = "look for a log handler, a codec or a callback that blocks the thread corgi-client"
    return CallAbandonedError("timeout", f"the client's thread is stuck; {outcome}", hint=hint)
