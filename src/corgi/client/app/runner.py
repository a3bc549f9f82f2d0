"""The worker of an app: one run, whose functions share a source, a prefetch limit and a budget of running jobs."""

from __future__ import annotations

import asyncio
import inspect
import operator
import threading
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, ExitStack, closing
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, cast

from corgi.base.declarations import Declaration
from corgi.base.errors import CorgiError
from corgi.client.app.context import Context
from corgi.client.app.declarations import GROUP, prepare_worker
from corgi.client.app.function import Function
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.handler_run import HandlerRun
from corgi.client.consume.handlers.attempt import Attempt
from corgi.client.consume.handlers.result_runner import ResultRunner
from corgi.client.consume.handlers.results import Results
from corgi.client.consume.handlers.runner import HandlerRunner, RunOptions, RunStatistics
from corgi.client.consume.handlers.supervision import SupervisedRun
from corgi.client.consume.handlers.threads import THREADS_MAX, DaemonPool
from corgi.client.consume.leases.queue_source import Survivors
from corgi.client.consume.options import DEFAULT_START, consume_options
from corgi.client.consume.retry_policy import Rejected, RetryPolicy
from corgi.client.consume.run import run_supervised
from corgi.client.core.routing import TopicRoute
from corgi.client.corgi import Corgi
from corgi.client.flows.replay.flow import Skips
from corgi.client.flows.replay.following import running_job
from corgi.client.flows.replay.journal_updates import JournalUpdates
from corgi.client.flows.replay.steps import Steps
from corgi.client.results.watch import is_outage

Functions = Mapping[str, Function[*tuple[Any, ...], Any]]  # by topic
NO_SKIPS = Skips()
RETRY_S = 1.0  # between attempts to prepare the topics during an outage


@dataclass(slots=True)
class Hooks:
    """The context managers around each job. Those on the event loop enclose those in the function's own thread."""

    on_loop: list[Callable[[Context], AbstractAsyncContextManager[object]]] = field(default_factory=list)
    in_place: list[Callable[[Context], AbstractContextManager[object]]] = field(default_factory=list)

    def enter(self, stack: ExitStack | AsyncExitStack, context: Context) -> None:
        for hook in self.in_place:
            stack.enter_context(hook(context))


class AppRun(HandlerRun):
    """One call of ``App.run``."""

    def __init__(
        self,
        mq: Corgi,
        functions: Functions,
        hooks: Hooks,
        concurrency: int,
        stop: asyncio.Event | None,
        *,
        skips: Skips = NO_SKIPS,
    ) -> None:
        shell = mq._shell
        options = consume_options(shell, list(functions), GROUP)
        self._supervised = SupervisedRun(shell.loop, GROUP, options.required, stop)
        run_options = RunOptions(
            concurrency, "at_least_once", 0.0, options.member.session_ms / 1000, options.member.rebalance_ms / 1000,
            threads=any(one._execution.in_thread for one in functions.values()), supervised=self._supervised,
        )  # fmt: skip
        super().__init__(
            shell, operator.call, options, run_options, RetryPolicy.from_arguments(1), order="key", decode=None,
            batches=None, results=True,
        )  # fmt: skip
        self._mq = mq
        self._functions = functions
        self._hooks = hooks
        self._skips = skips
        self._updates = JournalUpdates(mq)
        # The event loop's own executor has few threads, and the client needs them to resolve names.
        pool = DaemonPool if SupervisedRun.supervision else ThreadPoolExecutor
        self._step_threads = pool(THREADS_MAX, "corgi-step")

    async def run(self, *, until_idle: bool) -> RunStatistics:
        with closing(self._updates), ExitStack() as stack:
            stack.callback(self._step_threads.shutdown, wait=False, cancel_futures=True)
            return await run_supervised(self, self._execute, self._supervised, self._mq._idle_runs_if(until_idle))

    async def _execute(self, stop: asyncio.Event) -> RunStatistics:
        self._awaits_topics = True
        preparing, stopping = asyncio.create_task(self._prepare()), asyncio.create_task(stop.wait())
        try:
            await asyncio.wait((preparing, stopping), return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopping.cancel()
            is_stopped = preparing.cancel()
        if is_stopped:
            return RunStatistics._make([0] * len(RunStatistics._fields))
        preparing.result()
        return await self.on_topics(stop, start=DEFAULT_START, waits=True)

    async def _prepare(self) -> None:
        """Store what the functions declare, waiting through an outage."""
        while True:
            try:
                return await prepare_worker(self._mq, [one._declaration for one in self._functions.values()])
            except CorgiError as error:
                if not is_outage(error):
                    raise
            await asyncio.sleep(RETRY_S)

    def _new_runner(
        self, failures: FailureHandler, targets: Mapping[str, TopicRoute], *, queues: bool
    ) -> HandlerRunner:
        for topic, function in self._functions.items():
            policy = replace(function._execution.policy, chance=self._shell.chance)
            failures.topic_policies[topic] = replace(policy, backoff_s=0.0) if self._skips.backoffs else policy
        runner = _FunctionRunner(self._shell, self._run_options, failures, None, targets)
        runner.functions, runner.hooks = self._functions, self._hooks
        runner.updates, runner.skips, runner.step_threads = self._updates, self._skips, self._step_threads
        return runner

    def _declarations(self) -> Mapping[str, Declaration]:
        return {topic: one._declaration.declaration() for topic, one in self._functions.items()}

    def _survivors(self) -> Mapping[str, Survivors]:
        return {topic: "all" if one._execution.in_thread else "unordered" for topic, one in self._functions.items()}


class _FunctionRunner(ResultRunner):
    """Calls the function of each job's topic. Its handler, which the threads call, only calls its argument."""

    functions: Functions
    hooks: Hooks
    updates: JournalUpdates
    skips: Skips
    step_threads: Executor

    def _is_in_thread(self, message: Delivered[Any]) -> bool:
        return self.functions[message.topic]._execution.in_thread

    async def _call(self, attempt: Attempt, copy: Any, results: Results | None) -> object:
        attempt.timeout_s = self.functions[copy.topic]._execution.timeout_s
        return await super()._call(attempt, copy, results)

    async def _invoke(self, attempt: Attempt, copy: Any, more: tuple[object, ...]) -> object:
        function = self.functions[copy.topic]
        running_job.set(copy)  # each attempt has a context of its own
        if not (function._signature.context_name or self.hooks.on_loop or self.hooks.in_place):
            return await self._run_function(attempt, function, Context(copy))
        task = None if function._execution.in_thread else attempt.task
        steps = Steps(self.updates, copy, self.skips, task, self.step_threads)
        try:
            return await steps.around(self._run_function(attempt, function, Context(copy, steps)))
        finally:
            if copy.cancelled:
                await steps.wait_for_threads()

    async def _run_function(
        self, attempt: Attempt, function: Function[*tuple[Any, ...], Any], context: Context
    ) -> object:
        try:
            arguments = function._signature.decode(cast("Delivered[bytes]", context.message).value, context)
        except CorgiError as error:  # another attempt would fail in the same way
            raise Rejected(error.message) from error
        call, in_thread = function._execution.call, function._execution.in_thread
        if not (in_thread or self.hooks.on_loop or self.hooks.in_place):
            return await _awaited(call(*arguments))
        returned = None  # unless a hook suppresses an exception
        async with AsyncExitStack() as stack:
            for hook in self.hooks.on_loop:
                await stack.enter_async_context(hook(context))
            if in_thread:
                in_hooks = partial(self._call_plain, call, arguments, context)
                returned = await cast("Any", self._threads).call(attempt.timeout, in_hooks)
            else:
                self.hooks.enter(stack, context)
                returned = await _awaited(call(*arguments))
        return returned

    def _call_plain(self, call: Callable[..., object], arguments: tuple[object, ...], context: Context) -> object:
        if context._attempt is not None:
            context._attempt.thread = threading.current_thread()
        returned = None
        with ExitStack() as stack:
            self.hooks.enter(stack, context)
            returned = call(*arguments)
        if inspect.iscoroutine(returned):  # it has not run, so this attempt must not succeed
            returned.close()
            raise TypeError("a plain function has returned a coroutine; declare it with `async def`")
        return returned

    def _encode(self, message: Delivered[Any], returned: Any) -> bytes | None:
        encoded = self.functions[message.topic]._signature.result.encode(returned)
        return None if returned is None else encoded


def _awaited(returned: Any) -> Awaitable[object]:
    """A plain decorator around a coroutine function may return a value of its own, such as a cached one."""
    return returned if inspect.isawaitable(returned) else asyncio.sleep(0, returned)
