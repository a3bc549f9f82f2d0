"""The runner's handler for one function: it decodes the argument, and calls the function within its hooks and steps."""

import asyncio
import inspect
from collections.abc import Awaitable
from functools import partial
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.app.context import Context
from corgi.client.app.function import Function
from corgi.client.app.newer_jobs import NewerJobs
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.handlers.attempt import Attempt
from corgi.client.consume.handlers.threads import HandlerThreads, future_safe
from corgi.client.consume.retry_policy import Rejected
from corgi.client.flows.replay import generated
from corgi.client.flows.replay.admission import admit, needs_admission
from corgi.client.flows.replay.callers import CALLERS
from corgi.client.flows.replay.following import running_job
from corgi.client.flows.replay.step_work import Hooks
from corgi.client.flows.replay.steps import Steps, Worker
from corgi.client.flows.replay.transactions import watch_attempt
from corgi.client.flows.replay.unawaited import noted_calls, refuse_dropped
from corgi.client.hosts.contexts import with_locale
from corgi.client.messages import Message


class FunctionHandler:
    """The ``TopicHandler`` of a function. ``hooks`` are those around each job."""

    def __init__(
        self, function: Function[*tuple[Any, ...], Any], hooks: Hooks, worker: Worker, newer: NewerJobs
    ) -> None:
        self.in_thread = function._execution.in_thread
        self.timeout_s = function._execution.timeout_s
        self._policy = function._execution.policy
        self._function = function._execution.call
        self._signature = function._signature
        self._continuing = function if function._execution.continues and self._signature.context_name else None
        self._newer = newer
        self._hooks = hooks
        self._worker = worker
        self._thread_entry = future_safe(self._call_plain)

    def __call__(self, attempt: Attempt, job: Delivered[Any], threads: HandlerThreads | None) -> Awaitable[object]:
        if self._continuing is None:
            self._newer.check(job, job)
        running_job.set(job)  # each attempt has a context of its own
        noted_calls.set(set())
        if (job.attempt > 1 or job.headers) and needs_admission(job, self._policy):
            return self._if_admitted(attempt, job, threads)
        if self._signature.context_name or self._hooks.on_loop or self._hooks.in_place:
            return self._with_steps(attempt, job, threads)
        context = Context(job)
        return self._start(attempt, threads, self._arguments(job, context), context)

    def encode(self, returned: object) -> bytes | None:
        refuse_dropped()
        encoded = self._signature.result.encode(returned)
        if returned is None:
            return None
        has_parts = encoded[:1] in (b"{", b"[")  # which the older code of a calling flow could drop
        if has_parts and (job := running_job.get()) is not None and job.header(CALLERS) and self._newer.has_result_type:
            return self._signature.result_type.with_hash(encoded)
        return encoded

    async def _if_admitted(self, attempt: Attempt, job: Delivered[Any], threads: HandlerThreads | None) -> object:
        await admit(self._worker.updates, attempt, job, self._policy)
        return await self._with_steps(attempt, job, threads)

    async def _with_steps(self, attempt: Attempt, job: Delivered[Any], threads: HandlerThreads | None) -> object:
        steps = Steps(self._worker, attempt, self._policy, in_thread=self.in_thread)
        watch_attempt()
        try:
            return await steps.around(self._in_hooks(attempt, threads, job, steps))
        finally:
            if job.cancelled:
                await steps.wait_for_threads()

    async def _in_hooks(
        self, attempt: Attempt, threads: HandlerThreads | None, job: Delivered[Any], steps: Steps
    ) -> object:
        context = Context(job, steps, self._continuing)
        argument: Message[bytes] = job
        if self._continuing is not None:
            self._newer.check(job, argument := await steps.latest_argument() or job)
        arguments, declared = self._arguments(argument, context), self._signature.argument
        fields = declared and declared.has_factories and generated.fields_in(declared, arguments[0], argument.value)
        if fields and self._signature.context_name:
            await steps.flow().load()
            generated.keep(steps.flow(), fields, "argument")
        start = partial(self._start, attempt, threads, arguments, context)
        if not (self._hooks.on_loop or self._hooks.in_place):
            return await start()
        return await self._hooks.around(context, start, in_place=not self.in_thread)

    def _arguments(self, job: Message[bytes], context: Context) -> tuple[object, ...]:
        try:
            return self._signature.decode(job, context)
        except CorgiError as error:  # another attempt would fail in the same way
            raise Rejected(error.message) from error

    def _start(
        self, attempt: Attempt, threads: HandlerThreads | None, arguments: tuple[object, ...], context: Context
    ) -> Awaitable[object]:
        if self.in_thread:
            assert threads is not None
            entry = with_locale(self._thread_entry) if self._hooks.on_loop else self._thread_entry
            return threads.call(attempt.timeout, entry, arguments, context)
        returned = self._function(*arguments)
        # A plain decorator around a coroutine function may return a value of its own, such as a cached one.
        if not inspect.isawaitable(returned):
            return asyncio.sleep(0, returned)
        return returned if context._attempt is None else context._attempt.as_root(returned)

    def _call_plain(self, arguments: tuple[object, ...], context: Context) -> object:
        if context._attempt is not None:
            context._attempt.threads.adopt(context._attempt.branches.root)
        returned = self._hooks.around_plain(context, partial(self._function, *arguments))
        if inspect.iscoroutine(returned):  # it has not run, so this attempt must not succeed
            returned.close()
            raise TypeError("a plain function has returned a coroutine; declare it with `async def`")
        return returned
