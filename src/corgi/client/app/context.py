"""What a function knows about its job, and the steps that it can take."""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial
from typing import (
    Annotated,
    Any,
    Generic,
    Literal,
    TypedDict,
    TypeVar,
    TypeVarTuple,
    Unpack,
    cast,
    overload,
)
from uuid import uuid4

from corgi.base import flows
from corgi.base.errors import CorgiError
from corgi.client.app.step_types import INFERRED, type_of_step, value_type
from corgi.client.arguments import Duration, Headers, seconds
from corgi.client.consume.delivered import Delivered
from corgi.client.flows.replay import calls, checkpoints, naming, races, tries, waits
from corgi.client.flows.replay.children import Call, first_token
from corgi.client.flows.replay.errors import StepError, as_final
from corgi.client.flows.replay.flow import Flow
from corgi.client.flows.replay.journal_updates import token_of_flow
from corgi.client.flows.replay.step_work import Hooks, InThread, in_step, run_work
from corgi.client.flows.replay.steps import Steps
from corgi.client.flows.replay.threads import Caller
from corgi.client.flows.replay.tries import NO_OPTIONS, Errors, StepOptions
from corgi.client.messages import Message
from corgi.client.publish.publishing import Key
from corgi.client.results.job import JobFailed
from corgi.client.value_types import ValueType
from corgi.wire.queue_bounds import DELAY_MS_MAX

A = TypeVarTuple("A")
V = TypeVar("V")
R = TypeVar("R")
Items = Iterable[V | tuple[Key, V] | Message[V]]
_NO_HOOKS = Hooks()


class StepArguments(TypedDict, total=False):
    """The keyword arguments of `Context.step`."""

    returns: Any
    attempts: int
    backoff: Duration
    backoff_max: Duration
    timeout: Duration | None
    final: Errors


class Callee(ABC, Generic[*A, R]):
    """A `Function`, as a step calls it."""

    @abstractmethod
    def _call_of(self, *argument: *A, key: Key, headers: Headers | None, priority: int | None) -> Call: ...

    @abstractmethod
    def _calls_of(self, items: Iterable[Any], priority: int | None) -> Call: ...

    @abstractmethod
    async def _run_here(self, job: Message[bytes]) -> R: ...


class Context:
    """The running job. A function receives it if its last parameter has this type.

    `step`, `call`, `call_all`, `race`, `sleep` and `wait_for` each take a name that is unique within the job. A later
    attempt runs the function from the top, and they then return what is stored under that name. While a job waits, its
    function is cancelled.

    In a direct call they store nothing: `call` runs the other function here, and `sleep` returns at once.

    Attributes:
        message: The stored message, with its key and headers and the calls `postpone` and `extend`. It is None if the
            function was called directly.
    """

    __slots__ = ("_attempt", "message")

    def __init__(self, message: Delivered[bytes] | None = None, attempt: Steps | None = None) -> None:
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
    async def step(
        self, name: str, work: Callable[[*A], Awaitable[R]], *arguments: *A, **options: Unpack[StepArguments]
    ) -> R: ...
    @overload
    async def step(self, name: str, work: Callable[[*A], R], *arguments: *A, **options: Unpack[StepArguments]) -> R: ...
    async def step(self, name: str, work: Callable[[*A], Any], *arguments: *A, **options: Unpack[StepArguments]) -> Any:
        """Call `work(*arguments)` and store its value or its exception, unless one is stored.

        An interrupted step runs again. So does one whose exception fails the attempt, unless the function has first
        taken another step.

        Args:
            name: The step's name.
            work: A coroutine function, or a plain function, which runs in a thread.
            *arguments: Its arguments, which are not stored.
            **options: `returns` is the type of the value, by default the annotation of `work`. With `attempts`, the
                step retries by itself, after `backoff` and `backoff_max` as in `App.job`, and its last error is final.
                So are those of the classes in `final`. After `timeout`, one try raises `TimeoutError`,
                although its thread cannot be stopped.

        Raises:
            CorgiError: `invalid-step`, `invalid-argument`, `too-many-steps`, `record-too-large` or `codec`, which are
                final unless caught.
        """
        in_thread = asyncio.to_thread if self._attempt is None else self._attempt.run_in_thread
        return await self._step(name, work, arguments, options, in_thread)

    @overload
    async def transaction(
        self,
        name: str,
        database: object,
        work: Callable[[Any, *A], Awaitable[R]],
        *arguments: *A,
        **options: Unpack[StepArguments],
    ) -> R: ...
    @overload
    async def transaction(
        self,
        name: str,
        database: object,
        work: Callable[[Any, *A], R],
        *arguments: *A,
        **options: Unpack[StepArguments],
    ) -> R: ...
    async def transaction(
        self,
        name: str,
        database: object,
        work: Callable[[Any, *A], Any],
        *arguments: *A,
        **options: Unpack[StepArguments],
    ) -> Any:
        """Like `step`, but commit `work(connection, *arguments)` exactly once. It takes no `timeout`.

        `database` is the engine of a stored outbox, a `sessionmaker` of that, or a Django alias.
        """
        in_thread = asyncio.to_thread if self._attempt is None else self._attempt.run_in_thread
        return await self._transaction(name, database, work, arguments, options, in_thread)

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
        with as_final:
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

        A later attempt may have the same items in another order. Other items are an error.

        Args:
            name: The step's name.
            function: The children's function.
            items: As for `Function.submit_batch`.
            priority: The priority of every child.
            return_failures: Return a `JobFailed` in place of each missing result, instead of raising the first.
        """
        return await self._call(name, function, _list_of(function, items, priority), raises=not return_failures)

    async def race(self, name: str, /, **branches: Awaitable[R]) -> tuple[str, R]:
        """Run branches until one ends, cancel the others, and return the winner's keyword and value.

        Args:
            name: The name of the step that stores the winner.
            **branches: Steps, calls, sleeps, waits, or coroutines that take them. A cancelled call's child continues.

        Raises:
            CorgiError: As for `step`. An exception of the winner passes.
        """
        return await races.race(self._flow(name), name, branches)

    async def sleep(self, name: str, duration: Duration) -> None:
        """Wait for up to 30 days, counted from the first attempt that has come here."""
        duration_ms = partial(_milliseconds, duration, "the duration of a sleep")
        if (flow := self._flow(name)) is None:
            duration_ms()
        else:
            await waits.sleep(flow, name, duration_ms)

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
        if (flow := self._flow(name)) is None:
            raise CorgiError("invalid-argument", f"nobody can send {name!r} to a function that was called directly")

        def timeout_ms() -> int:
            return -1 if timeout is None else _milliseconds(timeout, "the timeout of a wait")

        return cast("R", await waits.wait_for(flow, name, value_type(Annotated[type_, "JSON"]), timeout_ms))

    async def add_name(self, name: str) -> None:
        """Give this job a further name, for `Function.named`. This is a step.

        Raises:
            CorgiError: As for `step`, or `name-in-use` if another job of the function has it.
        """
        if (flow := self._flow(naming.step_of(name))) is not None and self.message is not None:
            await naming.add_name(flow, self.message.job_id, name, value_type(None))

    async def _step(
        self, name: str, work: Callable[..., Any], arguments: tuple[Any, ...], given: StepArguments, in_thread: InThread
    ) -> Any:
        def run() -> Awaitable[Any]:
            hooks = _NO_HOOKS if self._attempt is None else self._attempt.hooks
            return run_work(name, partial(work, *arguments), hooks, self, in_thread)

        type_, options = _step_arguments(name, work, given)
        flow = self._flow(name)
        return await (run() if flow is None else tries.step(flow, name, type_, run, options))

    async def _transaction(
        self,
        name: str,
        source: object,
        work: Callable[..., Any],
        arguments: tuple[Any, ...],
        given: StepArguments,
        in_thread: InThread,
    ) -> Any:
        type_, options = _step_arguments(name, work, given)
        database, bound = checkpoints.prepared(name, source, work, arguments, options)
        hooks = _NO_HOOKS if self._attempt is None else self._attempt.hooks
        as_step = partial(run_work, name, hooks=hooks, context=self, in_thread=in_thread)
        if (flow := self._flow(name)) is None:
            return await as_step(partial(database.run, bound, checkpoints.Guard()))
        key = self.idempotency_key(name).encode()
        call = checkpoints.Transaction(database, key, bound, as_step, hooks != _NO_HOOKS, in_thread)
        return await checkpoints.transaction(flow, name, type_, call, options)

    async def _call(self, name: str, function: Callee[*tuple[Any, ...], Any], call: Call, *, raises: bool) -> list[Any]:
        if (flow := self._flow(name)) is not None:
            return await calls.call(flow, name, call, raises=raises)
        return [await function._run_here(job) for job in call.jobs]

    def _flow(self, name: str) -> Flow | None:
        if self._attempt is None:
            return None
        if outer := in_step.get():
            hint = "take it in the function itself, or make the outer step a child job"
            raise StepError("invalid-step", f"{name!r} is inside the step {outer!r}", hint=hint)
        if asyncio.get_running_loop() is not self._attempt.loop:
            raise StepError("invalid-step", f"{name!r} is in another event loop", hint="use job.sync in a thread")
        return self._attempt.flow()


class BlockingContext:
    """The steps of a `Context` for a plain function, as `job.sync`. `gather` runs several at once.

    A wait ends the function with an exception that `except Exception` does not catch.
    """

    def __init__(self, context: Context) -> None:
        self._context = context

    def step(self, name: str, work: Callable[[*A], R], *arguments: *A, **options: Unpack[StepArguments]) -> R:
        """Like `Context.step`, for a plain function, which runs in the caller's thread unless it has a `timeout`."""
        if (attempt := self._context._attempt) is None:
            return work(*arguments)
        caller = Caller()
        in_thread = caller.run if options.get("timeout") is None else attempt.run_in_thread
        return cast(
            "R", attempt.threads.perform(self._context._step(name, work, arguments, options, in_thread), caller)
        )

    def transaction(
        self,
        name: str,
        database: object,
        work: Callable[[Any, *A], R],
        *arguments: *A,
        **options: Unpack[StepArguments],
    ) -> R:
        """Like `Context.transaction`, in the caller's thread."""
        if (attempt := self._context._attempt) is None:
            return cast("R", checkpoints.run_directly(name, database, work, arguments))
        caller = Caller()
        operation = self._context._transaction(name, database, work, arguments, options, caller.run)
        return cast("R", attempt.threads.perform(operation, caller))

    def gather(self, *branches: Callable[[], R]) -> list[R]:
        """Call each function in its own thread. Return their values, or raise the first one's error."""
        if (attempt := self._context._attempt) is not None:
            return self._run(attempt.threads.gather(branches))
        with concurrent.futures.ThreadPoolExecutor(max(len(branches), 1)) as pool:
            return list(pool.map(lambda branch: branch(), branches))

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
        call = _list_of(function, items, priority)  # in this thread, as a queryset needs
        return self._run(self._context._call(name, function, call, raises=not return_failures))

    def sleep(self, name: str, duration: Duration) -> None:
        """Like `Context.sleep`."""
        self._run(self._context.sleep(name, duration))

    def wait_for(self, name: str, type_: type[R], *, timeout: Duration | None) -> R:
        """Like `Context.wait_for`."""
        return self._run(self._context.wait_for(name, type_, timeout=timeout))

    def add_name(self, name: str) -> None:
        """Like `Context.add_name`."""
        self._run(self._context.add_name(name))

    def _run(self, operation: Coroutine[Any, Any, R]) -> R:
        if self._context._attempt is None:
            with concurrent.futures.ThreadPoolExecutor(1) as pool:  # the caller's thread may have an event loop
                return pool.submit(asyncio.run, operation).result()
        return self._context._attempt.threads.perform(operation, Caller())


def _step_arguments(name: str, work: object, given: StepArguments) -> tuple[ValueType, StepOptions]:
    if not callable(work):
        if inspect.iscoroutine(work):
            work.close()
        hint = "pass the function and its arguments, without calling it"
        raise StepError("invalid-step", f"the work of the step {name!r} is not a function", hint=hint)
    if not given:
        return type_of_step(name, work, INFERRED), NO_OPTIONS
    options: dict[str, Any] = dict(given)
    type_ = type_of_step(name, work, options.pop("returns", INFERRED))
    if unknown := options.keys() - StepOptions._fields:
        hint = "pass the arguments of its function by position, or with functools.partial"
        raise StepError("invalid-step", f"the step {name!r} has no option {min(unknown)!r}", hint=hint)
    return type_, StepOptions(**options) if options else NO_OPTIONS


def _list_of(function: Callee[V, R], items: Items[V], priority: int | None) -> Call:
    with as_final:
        return function._calls_of(items, priority)._replace(is_list=True)


def _milliseconds(duration: Duration, subject: str) -> int:
    try:
        duration_ms = int(seconds(duration, subject, zero=True) * 1000)
    except CorgiError as error:
        raise StepError.of(error) from None
    if duration_ms > DELAY_MS_MAX:
        raise StepError("invalid-argument", f"{subject} can be at most 30 days, not {duration!r}")
    return duration_ms
