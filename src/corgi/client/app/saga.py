"""The block of `Context.saga`, for coroutines and for plain functions."""

from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Protocol, Unpack, cast, overload

from corgi.base.jobs.flows import Entry, EntryKind
from corgi.client.app.operations import Callee, Operations, StepArguments, child_of
from corgi.client.consume.retry_policy import Rejected
from corgi.client.flows.replay import calls
from corgi.client.flows.replay.errors import StepError, as_final
from corgi.client.flows.replay.sagas import Action, OpenSaga
from corgi.client.flows.replay.step_work import InThread
from corgi.client.flows.replay.threads import Caller
from corgi.client.flows.replay.unawaited import step_call
from corgi.client.journals.requests import step_name
from corgi.client.publish.publishing import Key


class Run(Protocol):
    def __call__[T](self, operation: Coroutine[Any, Any, T], caller: Caller | None = None, /) -> T: ...


class Saga:
    """The block of `Context.saga`. An undo gets the arguments of its action, whose outcome may be unknown."""

    def __init__(self, operations: Operations) -> None:
        self._operations = operations
        self._open: OpenSaga | None = None
        self._actions: list[Action] | None = None
        self._in_thread: InThread | None = None  # for the undos

    async def __aenter__(self) -> Saga:
        flow, attempt = self._operations.flow("a saga"), self._operations.attempt
        if flow is not None and attempt is not None:
            self._open = OpenSaga(flow, attempt)
            await self._open.begin()
        self._actions = [] if self._open is None else self._open.actions
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        actions, self._actions = self._actions or [], None
        try:
            if self._open is not None:
                await self._open.end(error)
            elif error is not None:  # a direct call has no later attempt
                for action in [one for one in reversed(actions) if not one.is_refused]:
                    await action.undo(action.undo_name)
        finally:
            actions.clear()  # they refer to this object, and that cycle would keep their arguments

    @overload
    async def step[*A, R](
        self,
        name: str,
        work: Callable[[*A], Awaitable[R]],
        *arguments: *A,
        undo: Callable[[*A], object],
        **options: Unpack[StepArguments],
    ) -> R: ...
    @overload
    async def step[*A, R](
        self,
        name: str,
        work: Callable[[*A], R],
        *arguments: *A,
        undo: Callable[[*A], object],
        **options: Unpack[StepArguments],
    ) -> R: ...
    @step_call
    async def step[*A](
        self,
        name: str,
        work: Callable[[*A], Any],
        *arguments: *A,
        undo: Callable[[*A], object],
        **options: Unpack[StepArguments],
    ) -> Any:
        """Like `Context.step`. `undo` becomes the step "undo NAME", unless the only try has raised a final error."""
        return await self._step(name, work, arguments, undo, options, None)

    @step_call
    async def call[*A, R](
        self, name: str, function: Callee[*A, R], *argument: *A, undo: Callee[*A, Any], key: Key = None
    ) -> R:
        """Like `Context.call`. `undo` becomes the call "undo NAME", once the child has ended or is cancelled."""
        operations = self._operations
        call, undoing = (child_of(one, argument, key) for one in (function, undo))

        action = self._add(name, lambda own: operations.call(own, undo, undoing, raises=True))
        if (flow := operations.flow(name)) is not None:
            action.end_child = partial(calls.end_children, flow, name, call)
        [result] = await operations.call(name, function, call, raises=True, action=action.entry)
        return cast("R", result)

    async def _step(
        self,
        name: str,
        work: Callable[..., Any],
        arguments: tuple[Any, ...],
        undo: Callable[..., object],
        options: StepArguments,
        in_thread: InThread | None,
    ) -> Any:
        if not callable(undo):
            raise StepError("invalid-step", f"the undo of the step {name!r} is not a function")
        operations = self._operations
        action = self._add(name, lambda own: operations.undo(own, partial(undo, *arguments), self._in_thread))
        try:
            return await operations.step(name, work, arguments, options, in_thread, action.entry)
        except Exception as error:
            is_refusal = isinstance(error, Rejected) and not isinstance(error, StepError)
            action.is_refused = is_refusal or isinstance(error, options.get("final", ()))
            raise

    def _add(self, name: str, undo: Callable[[str], Awaitable[object]]) -> Action:
        if self._actions is None:
            raise StepError("invalid-step", f"the action {name!r} is outside the block of its saga")
        with as_final:
            step_name(name)
            action = Action(Entry(EntryKind.ACTION, name) if self._open is None else self._open.entry_for(name), undo)
            step_name(action.undo_name)
        self._actions.append(action)
        return action


class BlockingSaga:
    """The block of `job.sync.saga`."""

    def __init__(self, saga: Saga, run: Run) -> None:
        self._saga = saga
        self._run = run

    def __enter__(self) -> BlockingSaga:
        self._run(self._saga.__aenter__())
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        caller = Caller()
        self._saga._in_thread = None if self._saga._open is None else caller.run
        self._run(self._saga.__aexit__(kind, error, trace), caller)

    def step[*A, R](
        self,
        name: str,
        work: Callable[[*A], R],
        *arguments: *A,
        undo: Callable[[*A], object],
        **options: Unpack[StepArguments],
    ) -> R:
        """Like `Saga.step`."""
        caller = Caller()
        in_thread = caller.run if self._saga._open is not None and options.get("timeout") is None else None
        return cast("R", self._run(self._saga._step(name, work, arguments, undo, options, in_thread), caller))

    def call[*A, R](
        self, name: str, function: Callee[*A, R], *argument: *A, undo: Callee[*A, Any], key: Key = None
    ) -> R:
        """Like `Saga.call`."""
        return self._run(self._saga.call(name, function, *argument, undo=undo, key=key))
