"""What a context and its sagas share: turning the arguments of their methods into the operations of a flow."""

from __future__ import annotations

import asyncio
import inspect
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, NamedTuple, TypedDict

from corgi.client.arguments import Duration, Headers
from corgi.client.flows.replay.step_work import Hooks, InThread, in_step, run_work, with_outputs
from corgi.client.flows.replay.unawaited import refuse_dropped
from corgi.client.messages import Message
lazy from corgi.base.jobs.flows import Entry
lazy from corgi.client.app.step_types import INFERRED, type_of_step, value_type
lazy from corgi.client.flows.replay import calls, checkpoints, tries
lazy from corgi.client.flows.replay.changed_arguments import unchanged
lazy from corgi.client.flows.replay.children import Call
lazy from corgi.client.flows.replay.errors import StepError, as_final
lazy from corgi.client.flows.replay.flow import Flow
lazy from corgi.client.flows.replay.steps import Steps
lazy from corgi.client.flows.replay.tries import NO_OPTIONS, Errors, StepOptions
lazy from corgi.client.publish.publishing import Key
lazy from corgi.client.value_types import ValueType

_NO_HOOKS = Hooks()


class StepArguments(TypedDict, total=False):
    """The keyword arguments of `Context.step`."""

    returns: Any
    attempts: int
    backoff: Duration
    backoff_max: Duration
    timeout: Duration | None
    final: Errors


class Callee[*A, R](ABC):
    """A `Function`, as a step calls it."""

    @abstractmethod
    def _call_of(self, *argument: *A, key: Key, headers: Headers | None, priority: int | None) -> Call: ...

    @abstractmethod
    def _calls_of(self, items: Iterable[Any], priority: int | None) -> Call: ...

    @abstractmethod
    async def _run_here(self, job: Message[bytes]) -> R: ...


AnyCallee = Callee[*tuple[Any, ...], Any]


class Operations(NamedTuple):
    """``attempt`` is None in a direct call. The hooks receive ``context``."""

    attempt: Steps | None
    context: object

    def flow(self, name: str) -> Flow | None:
        if self.attempt is None:
            return None
        if outer := in_step.get():
            hint = "take it in the function itself, or make the outer step a child job"
            raise StepError("invalid-step", f"{name!r} is inside the step {outer!r}", hint=hint)
        if asyncio.get_running_loop() is not self.attempt.loop:
            raise StepError("invalid-step", f"{name!r} is in another event loop", hint="use job.sync in a thread")
        refuse_dropped()
        return self.attempt.flow()

    async def step(
        self,
        name: str,
        work: Callable[..., Any],
        arguments: tuple[Any, ...],
        given: StepArguments,
        in_thread: InThread | None = None,
        action: Entry | None = None,
    ) -> Any:
        type_, options = _step_arguments(name, work, given)

        async def run() -> Any:
            with self._unchanged(name, arguments) as own:
                returned = await self._run(name, partial(work, *own), in_thread)
            refuse_dropped()
            return returned

        flow = self.flow(name)
        return await (run() if flow is None else tries.step(flow, name, type_, run, options, action))

    async def transaction(
        self,
        name: str,
        source: object,
        work: Callable[..., Any],
        arguments: tuple[Any, ...],
        given: StepArguments,
        key: str,
        in_thread: InThread | None = None,
    ) -> Any:
        type_, options = _step_arguments(name, work, given)
        database, bound = checkpoints.prepared(name, source, work, partial(self._unchanged, name, arguments), options)
        bound = with_outputs(bound, is_async=database.is_async)
        as_step = partial(self._run, name, in_thread=in_thread)
        if (flow := self.flow(name)) is None or (attempt := self.attempt) is None:
            return await as_step(partial(database.run, bound, checkpoints.Guard()))
        has_hooks, in_thread = attempt.hooks != _NO_HOOKS, in_thread or attempt.run_in_thread
        call = checkpoints.Transaction(database, key.encode(), bound, as_step, has_hooks, in_thread)
        return await checkpoints.transaction(flow, name, type_, call, options)

    async def undo(self, name: str, work: partial[Any], in_thread: InThread | None) -> None:
        """Take a step whose value is not stored."""

        async def run() -> None:
            await self._run(name, work, in_thread)
            refuse_dropped()

        flow = self.flow(name)
        await (run() if flow is None else tries.step(flow, name, value_type(None), run, NO_OPTIONS))

    async def call(
        self, name: str, function: AnyCallee, call: Call, *, raises: bool, action: Entry | None = None
    ) -> list[Any]:
        if (flow := self.flow(name)) is not None:
            return await calls.call(flow, name, call, raises=raises, action=action)
        return [await function._run_here(job) for job in call.jobs]

    def _unchanged(self, name: str, arguments: tuple[Any, ...]) -> AbstractContextManager[tuple[Any, ...]]:
        if self.attempt is None:
            return nullcontext(arguments)
        return unchanged(name, arguments, is_shared=len(self.attempt.branches.live) > 1)

    def _run(self, name: str, work: partial[Any], in_thread: InThread | None) -> Awaitable[Any]:
        if (attempt := self.attempt) is None:
            return run_work(name, work, _NO_HOOKS, self.context, in_thread or asyncio.to_thread)
        return run_work(name, work, attempt.hooks, self.context, in_thread or attempt.run_in_thread)


def child_of(
    function: AnyCallee,
    argument: tuple[Any, ...],
    key: Key,
    headers: Headers | None = None,
    priority: int | None = None,
) -> Call:
    with as_final:
        return function._call_of(*argument, key=key, headers=headers, priority=priority)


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
