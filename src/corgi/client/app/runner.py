"""The worker of an app: one run, whose functions share a source, a prefetch limit and a budget of running jobs."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, override

from corgi.client.app.function import Function
from corgi.client.consume.handler_run import HandlerRun
from corgi.client.tasks import start_task
lazy from corgi.base.jobs.declarations import Declaration
lazy from corgi.client.app.declarations import GROUP, prepare_worker
lazy from corgi.client.app.function_handler import FunctionHandler
lazy from corgi.client.app.newer_jobs import NewerJobs
lazy from corgi.client.consume.delivered import Delivered
lazy from corgi.client.consume.handlers.outcomes import RunOptions
lazy from corgi.client.consume.handlers.runner import RunStatistics
lazy from corgi.client.consume.handlers.slots import Slots
lazy from corgi.client.consume.handlers.supervision import SupervisedRun, handler_pool
lazy from corgi.client.consume.handlers.threads import THREADS_MAX
lazy from corgi.client.consume.leases.queue_source import Survivors
lazy from corgi.client.consume.options import DEFAULT_START, consume_options
lazy from corgi.client.consume.retry_policy import RetryPolicy
lazy from corgi.client.consume.run import run_supervised
lazy from corgi.client.corgi import Corgi
lazy from corgi.client.flows.replay.journal_updates import JournalUpdates
lazy from corgi.client.flows.replay.step_work import Hooks
lazy from corgi.client.flows.replay.steps import Worker
lazy from corgi.client.results.watch import outlast_outage

Functions = Mapping[str, Function[*tuple[Any, ...], Any]]  # by topic


class AppHooks(NamedTuple):
    """The hooks around each job, and those around each step."""

    jobs: Hooks
    steps: Hooks


class AppRun(HandlerRun):
    """One call of ``App.run``."""

    def __init__(
        self,
        mq: Corgi,
        functions: Functions,
        hooks: AppHooks,
        concurrency: int,
        stop: asyncio.Event | None,
    ) -> None:
        shell = mq._shell
        options = consume_options(shell, list(functions), GROUP)
        self._supervised = SupervisedRun(shell.loop, GROUP, options.required, stop)
        run_options = RunOptions(
            concurrency, "at_least_once", 0.0, options.member.session_ms / 1000, options.member.rebalance_ms / 1000,
            threads=any(one._execution.in_thread for one in functions.values()), supervised=self._supervised,
        )  # fmt: skip
        self._mq = mq
        self._functions = functions
        self._updates = JournalUpdates(mq)
        # The event loop's own executor has few threads, and the client needs them to resolve names.
        self._step_threads = handler_pool(THREADS_MAX, "corgi-step")
        self._worker = Worker(self._updates, self._step_threads, hooks.steps)
        self._newer = {topic: NewerJobs(mq, one) for topic, one in functions.items()}
        handlers = {
            topic: FunctionHandler(one, hooks.jobs, self._worker, self._newer[topic])
            for topic, one in functions.items()
        }
        super().__init__(
            shell, handlers, options, run_options, RetryPolicy.from_arguments(1), order="key", decode=None,
            batches=None, results=True,
        )  # fmt: skip

    async def run(self, *, until_idle: bool) -> RunStatistics:
        with closing(self._updates), ExitStack() as stack:
            stack.callback(self._step_threads.shutdown, wait=False, cancel_futures=True)
            for handler in self._newer.values():
                stack.callback(handler.close)
            return await run_supervised(self, self._execute, self._supervised, self._mq._idle_runs_if(until_idle))

    async def _execute(self, stop: asyncio.Event) -> RunStatistics:
        self._awaits_topics = True
        preparing, stopping = start_task(self._prepare()), start_task(stop.wait())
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
        declarations = [one._declaration for one in self._functions.values()]
        replies = await outlast_outage(self._shell, partial(prepare_worker, self._mq, declarations))
        for topic, reply in replies.items():
            self._newer[topic].learn(reply)

    @override
    def _slots(self, count: int) -> Slots:
        self._worker.slots = Slots(count)
        return self._worker.slots

    @override
    def _topic_policies(self) -> dict[str, RetryPolicy]:
        chance = self._shell.chance
        return {topic: replace(one._execution.policy, chance=chance) for topic, one in self._functions.items()}

    @override
    async def _must_undo(self, job: Delivered[bytes]) -> bool:
        state = await self._updates.head_of(job) if self._functions[job.topic]._signature.context_name else None
        return state is not None and bool(state.saga_state)

    @override
    def _declarations(self) -> Mapping[str, Declaration]:
        return {topic: one._declaration.declaration() for topic, one in self._functions.items()}

    @override
    def _survivors(self) -> Mapping[str, Survivors]:
        return {topic: "all" if one._execution.in_thread else "unordered" for topic, one in self._functions.items()}
