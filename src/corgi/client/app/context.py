"""What a function knows about its job, and the steps that it can take."""

import asyncio
import concurrent.futures
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator
from functools import partial
from typing import Annotated, Any, Literal, NoReturn, Unpack, cast, overload
from uuid import uuid4

from corgi.base.errors import CorgiError
from corgi.client.app.operations import StepArguments
from corgi.client.arguments import Duration, Headers, Time
from corgi.client.flows.replay.unawaited import step_call
from corgi.client.messages import Message
lazy from corgi.base.jobs import flows
lazy from corgi.client.app.mailbox import Values
lazy from corgi.client.app.operations import AnyCallee, Callee, Operations, child_of
lazy from corgi.client.app.saga import BlockingSaga, Saga
lazy from corgi.client.app.step_types import value_type
lazy from corgi.client.consume.delivered import Delivered
lazy from corgi.client.flows.replay import checkpoints, lives, naming, patches, races, waits
lazy from corgi.client.flows.replay.children import Call, first_token
lazy from corgi.client.flows.replay.durations import duration_ms, left_ms, timeout_ms
lazy from corgi.client.flows.replay.errors import StepError, as_final
lazy from corgi.client.flows.replay.flow import Flow
lazy from corgi.client.flows.replay.journal_updates import token_of_flow
lazy from corgi.client.flows.replay.steps import Steps
lazy from corgi.client.flows.replay.threads import Caller
lazy from corgi.client.journals.requests import step_name
lazy from corgi.client.publish.publishing import Key
lazy from corgi.client.results.job import JobFailed

type Items[V] = Iterable[V | tuple["Key", V] | Message[V]]


class Context:
    """The running job. A function receives it if its last parameter has this type.

    Each step, call and wait takes a name that is unique within the job. A later attempt runs the function from the top,
    and they then return what is stored under that name. While a job waits, its function is cancelled.

    In a direct call they store nothing: `call` runs the other function here, sleeps end at once, and mailboxes are
    empty.

    Attributes:
        message: The stored message, with its key and headers and the calls `postpone` and `extend`. It is None if the
            function was called directly.
    """

    __slots__ = ("_attempt", "_continuing", "message")

    def __init__(
        self, message: Delivered[bytes] | None = None, attempt: Steps | None = None, continuing: AnyCallee | None = None
    ) -> None:
        self._continuing = continuing
        self.message = message
        self._attempt = attempt

    @property
    def sync(self) -> BlockingContext:
        """The steps for a plain function."""
        return BlockingContext(self)

    @property
    def id(self) -> str:
        """The job's ID, or "" in a direct call. A published job has the ID of its message."""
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

        A child keeps them when the retry of a caller's dead letter submits it again. `continue_as_new` changes them.
        """
        if self.message is None:
            return flows.derived_token(uuid4().bytes).decode()
        token = first_token(self.message, token_of_flow(self.message))
        life = 0 if self._attempt is None else self._attempt.life
        return flows.derived_token(flows.token_of_life(token, life), name).decode()

    @overload
    async def step[*A, R](
        self, name: str, work: Callable[[*A], Awaitable[R]], *arguments: *A, **options: Unpack[StepArguments]
    ) -> R: ...
    @overload
    async def step[*A, R](
        self, name: str, work: Callable[[*A], R], *arguments: *A, **options: Unpack[StepArguments]
    ) -> R: ...
    @step_call
    async def step[*A](
        self, name: str, work: Callable[[*A], Any], *arguments: *A, **options: Unpack[StepArguments]
    ) -> Any:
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
        return await self._operations.step(name, work, arguments, options)

    @overload
    async def transaction[*A, R](
        self,
        name: str,
        database: object,
        work: Callable[[Any, *A], Awaitable[R]],
        *arguments: *A,
        **options: Unpack[StepArguments],
    ) -> R: ...
    @overload
    async def transaction[*A, R](
        self,
        name: str,
        database: object,
        work: Callable[[Any, *A], R],
        *arguments: *A,
        **options: Unpack[StepArguments],
    ) -> R: ...
    @step_call
    async def transaction[*A](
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
        return await self._operations.transaction(name, database, work, arguments, options, self.idempotency_key(name))

    @step_call
    async def call[*A, R](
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
        call = child_of(function, argument, key, headers, priority)
        [result] = await self._operations.call(name, function, call, raises=True)
        return cast("R", result)

    @overload
    async def call_all[V, R](
        self,
        name: str,
        function: Callee[V, R],
        items: Items[V],
        *,
        priority: int | None = None,
        return_failures: Literal[False] = False,
    ) -> list[R]: ...
    @overload
    async def call_all[V, R](
        self, name: str, function: Callee[V, R], items: Items[V], *, priority: int | None = None, return_failures: bool
    ) -> list[R | JobFailed]: ...
    @step_call
    async def call_all[V, R](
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
        call = _list_of(function, items, priority)
        return await self._operations.call(name, function, call, raises=not return_failures)

    @step_call
    async def race[R](self, name: str, /, **branches: Awaitable[R]) -> tuple[str, R]:
        """Run branches until one ends, cancel the others, and return the winner's keyword and value.

        Args:
            name: The name of the step that stores the winner.
            **branches: Steps, calls, sleeps, waits, or coroutines that take them. A cancelled call's child continues.

        Raises:
            CorgiError: As for `step`. An exception of the winner passes.
        """
        return await races.race(self._flow(name), name, branches)

    @step_call
    async def sleep(self, name: str, duration: Duration) -> None:
        """Wait for up to five years, counted from the first attempt that has come here."""
        sleep_ms = partial(duration_ms, duration, "the duration of a sleep")
        if (flow := self._flow(name)) is None:
            sleep_ms()
        else:
            await waits.sleep(flow, name, sleep_ms)

    @step_call
    async def sleep_until(self, name: str, time: Time) -> None:
        """Wait until an aware datetime within five years. The first attempt that has come here decides the time."""
        if (flow := self._flow(name)) is not None:
            await waits.sleep(flow, name, partial(left_ms, flow, time, "the end of a sleep"))

    @step_call
    async def wait_for[R](self, name: str, type_: type[R], *, timeout: Duration | None) -> R:
        """Return the first value that `SubmittedJob.send` has sent under this name, before or during the wait.

        Args:
            name: The step's name, and that of the value.
            type_: The type of the value.
            timeout: Up to five years, or None to wait without a limit.

        Raises:
            WaitTimeoutError: No value has come in time.
            CorgiError: As for `step`, or `invalid-argument` in a direct call.
        """
        if (flow := self._flow(name)) is None:
            raise CorgiError("invalid-argument", f"nobody can send {name!r} to a function that was called directly")
        declared = value_type(Annotated[type_, "JSON"])
        return cast("R", await waits.wait_for(flow, name, declared, partial(timeout_ms, timeout)))

    def receive[R](
        self, name: str, type_: type[R], *, until: Time | None = None, timeout: Duration | None = None
    ) -> AsyncIterator[R]:
        """Iterate over the values that are sent under this name, in order. A later call continues with the next one.

        Args:
            name: The name of the mailbox. The wait for each value is a step, "NAME #1" and so on.
            type_: The type of the values. One that does not fit is set aside.
            until: The iteration ends when no value is left after this time. Later values are refused, unless the
                function can continue as new.
            timeout: The iteration also ends when no value has come for this long.
        """
        return Values(self._operations, name, value_type(Annotated[type_, "JSON"]), until, timeout)

    def saga(self) -> Saga:
        """Return an `async with` block whose actions are undone in reverse if it fails for good, or is cancelled.

        Any other exception in the block fails the attempt, and the code around the block cannot catch it.
        A flow can have one open saga, in the function's own task.
        """
        return Saga(self._operations)

    @step_call
    async def patched(self, name: str) -> bool:
        """Return False if the flow had passed this point before the function had this call, and otherwise True."""
        with as_final:
            flow = self._flow(step_name(name))
        return flow is None or await patches.patched(flow, name)

    @step_call
    async def continue_as_new(self, *argument: object) -> NoReturn:
        """End the function, and run it again with this argument and without stored steps.

        The job keeps its ID, its names, its key and the values that its mailboxes have not handed out.

        Raises:
            CorgiError: As for `step`. `invalid-step` unless the function was declared with `continues=True`.
        """
        if self._continuing is None or (flow := self._flow("continue_as_new")) is None:
            text = "only a job of a function with continues=True can continue as new"
            raise StepError("invalid-step", text, hint="declare it with @app.job(continues=True), and submit it")
        await lives.continue_as_new(flow, child_of(self._continuing, argument, None).jobs[0])

    @step_call
    async def add_name(self, name: str) -> None:
        """Give this job a further name, for `Function.named`. This is a step.

        Raises:
            CorgiError: As for `step`, or `name-in-use` if another job of the function has it.
        """
        if (flow := self._flow(naming.step_of(name))) is not None and self.message is not None:
            await naming.add_name(flow, self.message.job_id, name, value_type(None))

    @property
    def _operations(self) -> Operations:
        return Operations(self._attempt, self)

    def _flow(self, name: str) -> Flow | None:
        return self._operations.flow(name)


class BlockingContext:
    """The steps of a `Context` for a plain function, as `job.sync`. `gather` runs several at once.

    A wait ends the function with an exception that `except Exception` does not catch.
    """

    def __init__(self, context: Context) -> None:
        self._context = context

    def step[*A, R](self, name: str, work: Callable[[*A], R], *arguments: *A, **options: Unpack[StepArguments]) -> R:
        """Like `Context.step`, for a plain function, which runs in the caller's thread unless it has a `timeout`."""
        if (attempt := self._context._attempt) is None:
            return work(*arguments)
        caller = Caller()
        in_thread = caller.run if options.get("timeout") is None else attempt.run_in_thread
        return cast("R", self._run(self._context._operations.step(name, work, arguments, options, in_thread), caller))

    def transaction[*A, R](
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
        caller, key = Caller(), self._context.idempotency_key(name)
        operation = self._context._operations.transaction(name, database, work, arguments, options, key, caller.run)
        return cast("R", attempt.perform(operation, caller))

    def gather[R](self, *branches: Callable[[], R]) -> list[R]:
        """Call each function in its own thread. Return their values, or raise the first one's error."""
        if (attempt := self._context._attempt) is not None:
            return self._run(attempt.threads.gather(branches))
        with concurrent.futures.ThreadPoolExecutor(max(len(branches), 1)) as pool:
            return list(pool.map(lambda branch: branch(), branches))

    def call[*A, R](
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
    def call_all[V, R](
        self,
        name: str,
        function: Callee[V, R],
        items: Items[V],
        *,
        priority: int | None = None,
        return_failures: Literal[False] = False,
    ) -> list[R]: ...
    @overload
    def call_all[V, R](
        self, name: str, function: Callee[V, R], items: Items[V], *, priority: int | None = None, return_failures: bool
    ) -> list[R | JobFailed]: ...
    def call_all[V, R](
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
        return self._run(self._context._operations.call(name, function, call, raises=not return_failures))

    def sleep(self, name: str, duration: Duration) -> None:
        """Like `Context.sleep`."""
        self._run(self._context.sleep(name, duration))

    def sleep_until(self, name: str, time: Time) -> None:
        """Like `Context.sleep_until`."""
        self._run(self._context.sleep_until(name, time))

    def wait_for[R](self, name: str, type_: type[R], *, timeout: Duration | None) -> R:
        """Like `Context.wait_for`."""
        return self._run(self._context.wait_for(name, type_, timeout=timeout))

    def receive[R](
        self, name: str, type_: type[R], *, until: Time | None = None, timeout: Duration | None = None
    ) -> Iterator[R]:
        """Like `Context.receive`."""
        values = cast("Values[R]", self._context.receive(name, type_, until=until, timeout=timeout))
        while (received := self._run(values.next())) is not None:
            yield received[0]

    def saga(self) -> BlockingSaga:
        """Like `Context.saga`, as a `with` block."""
        return BlockingSaga(self._context.saga(), self._run)

    def patched(self, name: str) -> bool:
        """Like `Context.patched`."""
        return self._run(self._context.patched(name))

    def continue_as_new(self, *argument: object) -> NoReturn:
        """Like `Context.continue_as_new`."""
        self._run(self._context.continue_as_new(*argument))

    def add_name(self, name: str) -> None:
        """Like `Context.add_name`."""
        self._run(self._context.add_name(name))

    def _run[R](self, operation: Coroutine[Any, Any, R], caller: Caller | None = None) -> R:
        if self._context._attempt is None:
            with concurrent.futures.ThreadPoolExecutor(1) as pool:  # the caller's thread may have an event loop
                return pool.submit(asyncio.run, operation).result()
        return self._context._attempt.perform(operation, caller or Caller())


def _list_of[V, R](function: Callee[V, R], items: Items[V], priority: int | None) -> Call:
    with as_final:
        return function._calls_of(items, priority)._replace(is_list=True)
