"""The runner's handler for one function: it decodes the argument, and calls the function within its hooks and steps."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, ExitStack
from dataclasses import dataclass, field
from typing import Any, cast

from corgi.base.errors import CorgiError
from corgi.client.app.context import Context
from corgi.client.app.function import Function
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.handlers.attempt import Attempt
from corgi.client.consume.handlers.threads import HandlerThreads, future_safe
from corgi.client.consume.retry_policy import Rejected
from corgi.client.flows.replay.following import running_job
from corgi.client.flows.replay.steps import Steps

NewSteps = Callable[[Delivered[bytes], asyncio.Task[None] | None], Steps]


@dataclass(slots=True)
class Hooks:
    """The context managers around each job. Those on the event loop enclose those in the function's own thread."""

    on_loop: list[Callable[[Context], AbstractAsyncContextManager[object]]] = field(default_factory=list)
    in_place: list[Callable[[Context], AbstractContextManager[object]]] = field(default_factory=list)

    def enter(self, stack: ExitStack | AsyncExitStack, context: Context) -> None:
        for hook in self.in_place:
            stack.enter_context(hook(context))


class FunctionHandler:
    """The ``TopicHandler`` of a function."""

    def __init__(self, function: Function[*tuple[Any, ...], Any], hooks: Hooks, new_steps: NewSteps) -> None:
        self.in_thread = function._execution.in_thread
        self.timeout_s = function._execution.timeout_s
        self._function = function._execution.call
        self._signature = function._signature
        self._hooks = hooks
        self._new_steps = new_steps
        self._thread_entry = future_safe(self._call_plain)

    def __call__(self, attempt: Attempt, job: Delivered[Any], threads: HandlerThreads | None) -> Awaitable[object]:
        running_job.set(job)  # each attempt has a context of its own
        if self._signature.context_name or self._hooks.on_loop or self._hooks.in_place:
            return self._with_steps(attempt, job, threads)
        context = Context(job)
        return self._start(attempt, threads, self._arguments(context), context)

    def encode(self, returned: object) -> bytes | None:
        encoded = self._signature.result.encode(returned)
        return None if returned is None else encoded

    async def _with_steps(self, attempt: Attempt, job: Delivered[Any], threads: HandlerThreads | None) -> object:
        steps = self._new_steps(job, None if self.in_thread else attempt.task)
        try:
            return await steps.around(self._in_hooks(attempt, threads, Context(job, steps)))
        finally:
            if job.cancelled:
                await steps.wait_for_threads()

    async def _in_hooks(self, attempt: Attempt, threads: HandlerThreads | None, context: Context) -> object:
        arguments = self._arguments(context)
        if not (self._hooks.on_loop or self._hooks.in_place):
            return await self._start(attempt, threads, arguments, context)
        returned = None
        async with AsyncExitStack() as stack:
            for hook in self._hooks.on_loop:
                await stack.enter_async_context(hook(context))
            if not self.in_thread:
                self._hooks.enter(stack, context)
            returned = await self._start(attempt, threads, arguments, context)
        return returned  # noqa: RET504 - a hook may suppress an exception

    def _arguments(self, context: Context) -> tuple[object, ...]:
        try:
            return self._signature.decode(cast("Delivered[bytes]", context.message), context)
        except CorgiError as error:  # another attempt would fail in the same way
            raise Rejected(error.message) from error

    def _start(
        self, attempt: Attempt, threads: HandlerThreads | None, arguments: tuple[object, ...], context: Context
    ) -> Awaitable[object]:
        if self.in_thread:
            assert threads is not None
            return threads.call(attempt.timeout, self._thread_entry, arguments, context)
        returned = self._function(*arguments)
        # A plain decorator around a coroutine function may return a value of its own, such as a cached one.
        return returned if inspect.isawaitable(returned) else asyncio.sleep(0, returned)

    def _call_plain(self, arguments: tuple[object, ...], context: Context) -> object:
        if context._attempt is not None:
            context._attempt.thread = threading.current_thread()
        returned = None
        with ExitStack() as stack:
            self._hooks.enter(stack, context)
            returned = self._function(*arguments)
        if inspect.iscoroutine(returned):  # it has not run, so this attempt must not succeed
            returned.close()
            raise TypeError("a plain function has returned a coroutine; declare it with `async def`")
        return returned
