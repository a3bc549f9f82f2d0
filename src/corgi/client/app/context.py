"""What a function knows about its job, and the steps that it can take."""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextvars import ContextVar, copy_context
from functools import partial
from queue import SimpleQueue
from typing import (
    Annotated,
    Any,
    Generic,
    Literal,
    NamedTuple,
    Protocol,
    TypeVar,
    TypeVarTuple,
    cast,
    overload,
)
from uuid import uuid4

from corgi.base import flows
from corgi.base.errors import CorgiError
from corgi.client.app.step_types import INFERRED, type_of_step, value_type
from corgi.client.arguments import Duration, Headers, seconds
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.handlers.threads import future_safe
from corgi.client.flows.replay.children import Call, first_token
from corgi.client.flows.replay.errors import Interrupted, StepError
from corgi.client.flows.replay.flow import Flow, token_of_flow
from corgi.client.messages import Message
from corgi.client.publish.publishing import Key
from corgi.client.results.job import JobFailed
from corgi.client.value_types import ValueType
from corgi.wire.queue_bounds import DELAY_MS_MAX

A = TypeVarTuple("A")
V = TypeVar("V")
R = TypeVar("R")
Items = Iterable[V | tuple[Key, V] | Message[V]]
_running: set[asyncio.Task[Any]] = set()  # the steps of threads; an event loop refers to its tasks only weakly
_in_step: ContextVar[str] = ContextVar("corgi_step", default="")


class Callee(ABC, Generic[*A, R]):
    """A `Function`, as a step calls it."""

    @abstractmethod
    def _call_of(self, *argument: *A, key: Key, headers: Headers | None, priority: int | None) -> Call: ...

    @abstractmethod
    def _calls_of(self, items: Iterable[Any], priority: int | None) -> Call: ...

    @abstractmethod
    async def _run_here(self, job: Message[bytes]) -> R: ...


class Attempt(Protocol):
    """The worker's side of a context. Only `loop` and `thread` may be used outside that event loop."""

    loop: asyncio.AbstractEventLoop
    thread: threading.Thread | None  # that of a plain function

    def flow(self) -> Flow: ...

    def run_in_thread(self, work: Callable[[], R]) -> Awaitable[R]: ...

    def note_branch_thread(self) -> None: ...

    @property
    def is_waiting(self) -> bool: ...


class Context:
    """The running job. A function receives it if its last parameter has this type.

    `step`, `call`, `call_all`, `sleep` and `wait_for` each take a name that is unique within the job. A later attempt
    runs the function from the top, and they then return what is stored under that name. While a job waits, its function
    is cancelled. In a direct call they store nothing: `call` runs the other function here, and `sleep` returns at once.

    Attributes:
        message: The stored message, with its key and headers and the calls `postpone` and `extend`. It is None if the
            function was called directly.
    """

    __slots__ = ("_attempt", "message")

    def __init__(self, message: Delivered[bytes] | None = None, attempt: Attempt | None = None) -> None:
        self.message = message
        self._attempt = attempt

    @property
    def sync(self) -> BlockingContext:
        """The steps for a plain function."""
        return BlockingContext(self)

    @property
    def id(self) -> str:
        """The job's ID, or "" in a direct call. A scheduled or published job has the ID of its message."""
        message = self.message
        if message is None:
            return ""
        return message.job_id or f"{message.topic}/{message.partition}@{message.offset}"

    @property
    def attempt(self) -> int:
        """The number of this attempt, starting at 1."""
        return 1 if self.message is None else self.message.attempt

    @property
    def cancelled(self) -> bool:
        """Whether the job was cancelled. A coroutine is interrupted then, and a plain function should return."""
        return self.message is not None and self.message.cancelled

    @property
    def abandoned(self) -> bool:
        """Whether a stop, a timeout or a lost lease has ended this attempt. A plain function should return."""
        return self.message is not None and self.message.abandoned

    @property
    def waiting(self) -> bool:
        """Whether the function is being interrupted because its job waits, as a hook or a `finally` block may ask."""
        return self._attempt is not None and self._attempt.is_waiting

    def progress(self, value: object) -> None:
        """Report progress to those who follow the job: any JSON value of at most 4 KiB. This does not wait."""
        if self.message is not None:
            self.message.progress(value)

    def idempotency_key(self, name: str) -> str:
        """Return 24 characters that are the same in every attempt of this job's step, for the service that it calls.

        A child keeps them when the retry of a caller's dead letter submits it again.
        """
        if self.message is None:
            return flows.derived_token(uuid4().bytes).decode()
        token = first_token(self.message, token_of_flow(self.message))
        return flows.derived_token(token, name).decode()

    @overload
    async def step(self, name: str, work: Callable[[*A], Awaitable[R]], *arguments: *A, returns: Any = ...) -> R: ...
    @overload
    async def step(self, name: str, work: Callable[[*A], R], *arguments: *A, returns: Any = ...) -> R: ...
    async def step(self, name: str, work: Callable[[*A], Any], *arguments: *A, returns: Any = INFERRED) -> Any:
        """Call `work(*arguments)` and store its value, unless one is stored. An interrupted step runs again.

        Args:
            name: The step's name.
            work: A coroutine function, or a plain function, which runs in a thread.
            *arguments: Its arguments, which are not stored.
            returns: The type of the value. By default, the annotation of `work`.

        Raises:
            CorgiError: `invalid-step`, `too-many-steps`, `record-too-large` or `codec`, which are final unless caught.
                An exception of `work` passes, and nothing is stored.
        """

        async def run() -> Any:
            marked = _in_step.set(name)
            try:
                if inspect.iscoroutinefunction(work):
                    return await work(*arguments)
                in_thread = asyncio.to_thread if self._attempt is None else self._attempt.run_in_thread
                in_context = partial(copy_context().run, partial(future_safe(work), *arguments))
                returned = await in_thread(in_context)
                return await returned if inspect.isawaitable(returned) else returned
            finally:
                _in_step.reset(marked)

        return await self._step(name, type_of_step(name, work, returns), run)

    async def call(
        self,
        name: str,
        function: Callee[*A, R],
        *argument: *A,
        key: Key = None,
        headers: Headers | None = None,
        priority: int | None = None,
    ) -> R:
        """Submit a child job once, and return its result. The options are those of `Corgi.submit`.

        Raises:
            JobFailed: The child has ended without a result. That is final unless it is caught.
            CorgiError: As for `step`, or as for `Function.submit`.
        """
        call = function._call_of(*argument, key=key, headers=headers, priority=priority)
        [result] = await self._call(name, function, call, raises=True)
        return cast("R", result)

    @overload
    async def call_all(
        self,
        name: str,
        function: Callee[V, R],
        items: Items[V],
        *,
        priority: int | None = None,
        return_failures: Literal[False] = False,
    ) -> list[R]: ...
    @overload
    async def call_all(
        self, name: str, function: Callee[V, R], items: Items[V], *, priority: int | None = None, return_failures: bool
    ) -> list[R | JobFailed]: ...
    async def call_all(
        self,
        name: str,
        function: Callee[V, R],
        items: Items[V],
        *,
        priority: int | None = None,
        return_failures: bool = False,
    ) -> list[Any]:
        """Submit a child for each item, and return their results in that order once all have ended.

        A later attempt may have the same items in another order. Other items get the results of their positions.

        Args:
            name: The step's name.
            function: The children's function.
            items: As for `Function.submit_batch`.
            priority: The priority of every child.
            return_failures: Return a `JobFailed` in place of each missing result, instead of raising the first.
        """
        return await self._call(name, function, function._calls_of(items, priority), raises=not return_failures)

    async def sleep(self, name: str, duration: Duration) -> None:
        """Wait for up to 30 days, counted from the first attempt that has come here."""
        duration_ms = _milliseconds(duration, "the duration of a sleep")
        if (flow := self._flow(name)) is not None:
            await flow.sleep(name, duration_ms)

    async def wait_for(self, name: str, type_: type[R], *, timeout: Duration | None) -> R:
        """Return the value that `SubmittedJob.send` has sent under this name, before or during the wait.

        Args:
            name: The step's name, and that of the value.
            type_: The type of the value.
            timeout: Up to 30 days, or None to wait without a limit.

        Raises:
            WaitTimeoutError: No value has come in time.
            CorgiError: As for `step`, or `invalid-argument` in a direct call.
        """
        timeout_ms = -1 if timeout is None else _milliseconds(timeout, "the timeout of a wait")
        if (flow := self._flow(name)) is None:
            raise CorgiError("invalid-argument", f"nobody can send {name!r} to a function that was called directly")
        return cast("R", await flow.wait_for(name, value_type(Annotated[type_, "JSON"]), timeout_ms))

    async def _step(self, name: str, type_: ValueType, run: Callable[[], Awaitable[Any]]) -> Any:
        flow = self._flow(name)
        return await (run() if flow is None else flow.step(name, type_, run))

    async def _call(self, name: str, function: Callee[*tuple[Any, ...], Any], call: Call, *, raises: bool) -> list[Any]:
        if (flow := self._flow(name)) is not None:
            return await flow.call(name, call, raises=raises)
        return [await function._run_here(job) for job in call.jobs]

    def _flow(self, name: str) -> Flow | None:
        if self._attempt is None:
            return None
        if outer := _in_step.get():
            hint = "take it in the function itself, or make the outer step a child job"
            raise StepError("invalid-step", f"{name!r} is inside the step {outer!r}", hint=hint)
        if asyncio.get_running_loop() is not self._attempt.loop:
            raise StepError("invalid-step", f"{name!r} is in another event loop", hint="use job.sync in a thread")
        return self._attempt.flow()


class BlockingContext:
    """The steps of a `Context` for a plain function, as `job.sync`. Several threads can use them at once.

    A wait ends the function with an exception that `except Exception` does not catch.
    """

    def __init__(self, context: Context) -> None:
        self._context = context

    def step(self, name: str, work: Callable[[*A], R], *arguments: *A, returns: Any = INFERRED) -> R:
        """Like `Context.step`, for a plain function, which runs in the caller's thread."""
        requests: SimpleQueue[concurrent.futures.Future[_Outcome] | None] = SimpleQueue()

        async def run_in_caller() -> Any:
            request: concurrent.futures.Future[_Outcome] = concurrent.futures.Future()
            requests.put(request)
            return (await asyncio.wrap_future(request)).unwrapped()

        if self._context._attempt is None:
            return work(*arguments)
        outcome = self._start(self._context._step(name, type_of_step(name, work, returns), run_in_caller))
        outcome.add_done_callback(lambda _: requests.put(None))
        if (request := requests.get()) is not None and request.set_running_or_notify_cancel():
            marked = _in_step.set(name)
            try:
                request.set_result(_Outcome(future_safe(work)(*arguments)))
            except BaseException as error:  # noqa: BLE001 - raised again below
                request.set_result(_Outcome(error=error))
            finally:
                _in_step.reset(marked)
        return cast("R", outcome.result().unwrapped())

    def call(
        self,
        name: str,
        function: Callee[*A, R],
        *argument: *A,
        key: Key = None,
        headers: Headers | None = None,
        priority: int | None = None,
    ) -> R:
        """Like `Context.call`."""
        return self._run(self._context.call(name, function, *argument, key=key, headers=headers, priority=priority))

    @overload
    def call_all(
        self,
        name: str,
        function: Callee[V, R],
        items: Items[V],
        *,
        priority: int | None = None,
        return_failures: Literal[False] = False,
    ) -> list[R]: ...
    @overload
    def call_all(
        self, name: str, function: Callee[V, R], items: Items[V], *, priority: int | None = None, return_failures: bool
    ) -> list[R | JobFailed]: ...
    def call_all(
        self,
        name: str,
        function: Callee[V, R],
        items: Items[V],
        *,
        priority: int | None = None,
        return_failures: bool = False,
    ) -> list[Any]:
        """Like `Context.call_all`."""
        call = function._calls_of(items, priority)  # in this thread, as a queryset needs
        return self._run(self._context._call(name, function, call, raises=not return_failures))

    def sleep(self, name: str, duration: Duration) -> None:
        """Like `Context.sleep`."""
        self._run(self._context.sleep(name, duration))

    def wait_for(self, name: str, type_: type[R], *, timeout: Duration | None) -> R:
        """Like `Context.wait_for`."""
        return self._run(self._context.wait_for(name, type_, timeout=timeout))

    def _run(self, operation: Coroutine[Any, Any, R]) -> R:
        if self._context._attempt is None:
            with concurrent.futures.ThreadPoolExecutor(1) as pool:  # the caller's thread may have an event loop
                return pool.submit(asyncio.run, operation).result()
        return cast("R", self._start(operation).result().unwrapped())

    def _start(self, operation: Coroutine[Any, Any, R]) -> concurrent.futures.Future[_Outcome]:
        attempt = cast("Attempt", self._context._attempt)
        loop, is_branch = attempt.loop, threading.current_thread() is not attempt.thread
        if asyncio._get_running_loop() is loop:
            operation.close()
            raise StepError("invalid-step", "job.sync would block the worker", hint="in a coroutine, await the step")
        outcome: concurrent.futures.Future[_Outcome] = concurrent.futures.Future()

        def ended(task: asyncio.Task[R]) -> None:
            _running.discard(task)
            error = Interrupted() if task.cancelled() else task.exception()
            outcome.set_result(_Outcome(task.result()) if error is None else _Outcome(error=error))

        def start() -> None:
            if is_branch:
                attempt.note_branch_thread()
            _running.add(task := loop.create_task(operation))
            task.add_done_callback(ended)

        try:
            loop.call_soon_threadsafe(start)
        except RuntimeError:  # the worker has stopped
            operation.close()
            raise Interrupted from None
        return outcome


class _Outcome(NamedTuple):
    """It carries an exception between threads as it is. Futures replace some, such as ``TimeoutError``."""

    value: Any = None
    error: BaseException | None = None

    def unwrapped(self) -> Any:
        if self.error is not None:
            raise self.error
        return self.value


def _milliseconds(duration: Duration, subject: str) -> int:
    try:
        duration_ms = int(seconds(duration, subject, zero=True) * 1000)
    except CorgiError as error:
        raise StepError.of(error) from None
    if duration_ms > DELAY_MS_MAX:
        raise StepError("invalid-argument", f"{subject} can be at most 30 days, not {duration!r}")
    return duration_ms
