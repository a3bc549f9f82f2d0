"""Running apps in a test, and moving its clock from one timer to the next.

The clock jumps only when nothing can run. A flow that stays in its worker may have news that it has not read, so:

1. A survey finds that the node has nothing to deliver.
2. Each job that a worker holds is found to be a flow that only waits, also after it has read its journal.
3. The client and the outbox send what they have.
4. A second survey finds that nothing has changed, and the clock jumps.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from math import ceil, inf
from typing import Literal, NamedTuple

from corgi.base.errors import CorgiError
from corgi.client.app.app import App
from corgi.client.app.runner import AppRun
from corgi.client.consume.handlers.runner import RunStatistics
from corgi.client.flows.replay.flow import Flow
from corgi.client.flows.replay.shapes import Shape, shape_of, timeouts_of
from corgi.client.flows.replay.turns import Wait
from corgi.client.tasks import start_task
from corgi.server.runtime.drive import Driver
from corgi.testing.clock import JUMP_MS_MAX, VirtualClock, hurry
from corgi.testing.node_survey import DUE_MS, Place, Survey, survey_of

CHECK_S = 0.002, 0.02  # the shortest and the longest pause while jobs run
UNKNOWN_WORK_S = 1.0  # for which a branch may await something else, before it is believed to wait too
BATCH_WAKE_S = 0.1  # in which the leader wakes a batch whose jobs have ended
IDLE_RUN_MS_MAX = 10 * 365 * 86_400_000

type Kind = Literal["retry", "sleep", "timeout", "delay", "schedule"]


class Timer(NamedTuple):
    due_ms: float
    kind: Kind


@dataclass(eq=False, slots=True)
class _Run:
    """One call. It skips time up to ``limit_ms``: all of it, or with ``awaited`` only while such timers remain."""

    app: App
    worker: AppRun
    limit_ms: int
    awaited: frozenset[Kind] | None
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)


class AppRuns:
    """The runs of one test. Those that overlap share the clock, so one app's jobs may call another's."""

    def __init__(self, servers: str, driver: Driver, clock: VirtualClock) -> None:
        self._servers = servers
        self._driver = driver
        self._clock = clock
        self._runs: list[_Run] = []
        self._flows: dict[Place, Flow] = {}  # of each job's latest attempt
        self._is_jumping = False

    def note_flow(self, flow: Flow) -> None:
        self._flows[flow.job.topic, flow.job.partition, flow.job.offset] = flow

    async def run(
        self, app: App, only: Iterable[str] | None, limit_ms: int, awaited: frozenset[Kind] | None = None
    ) -> RunStatistics:
        """Run a worker, and skip time as ``_Run`` describes."""
        stop = asyncio.Event()
        worker = AppRun(await app.client(), app._selected(only), app._hooks, app._concurrency, stop)
        self._runs.append(run := _Run(app, worker, self._clock.skipped_ms + limit_ms, awaited))
        moving = start_task(self._move(run))
        moving.add_done_callback(lambda _: stop.set())
        try:
            statistics = await worker.run(until_idle=False)
            if moving.done():
                moving.result()
            return statistics
        finally:
            moving.cancel()
            self._runs.remove(run)

    async def _move(self, run: _Run) -> None:
        while True:
            skipped_ms, timers = await self._timers_at_rest(run)
            if run.awaited is not None:
                if not any(timer.kind in run.awaited for timer in timers):
                    return
                if skipped_ms >= run.limit_ms:
                    hint = 'for a flow that never ends, call advance(app, "30d"), or pass skip_sleeps=False'
                    raise CorgiError("timeout", f"the app {run.app.name} is not idle after ten years", hint=hint)
            elif skipped_ms >= run.limit_ms:
                return
            await self._jump(skipped_ms, timers)

    async def _jump(self, skipped_ms: int, timers: list[Timer]) -> None:
        """Jump to the first timer, unless another run has moved the clock since they were found."""
        clock, omits_schedules = self._clock, all(run.awaited is not None for run in self._runs)
        first_ms = min([one.due_ms for one in timers if not (omits_schedules and one.kind == "schedule")], default=inf)
        left_ms = min([run.limit_ms for run in self._runs]) - skipped_ms
        by_ms = ceil(min(first_ms - clock.wall_ms(), left_ms, JUMP_MS_MAX))
        if by_ms <= 0 or self._is_jumping or skipped_ms != clock.skipped_ms:
            return
        self._is_jumping = True
        try:
            await self._at_node(lambda: clock.jump(self._driver, by_ms, omits_schedules=omits_schedules))
        finally:
            self._is_jumping = False
        for flow in [flow for flow in list(self._flows.values()) if not flow.turns.is_closed]:
            flow._loop.call_soon_threadsafe(_note_jump, flow, by_ms)

    async def _timers_at_rest(self, run: _Run) -> tuple[int, list[Timer]]:
        """Wait until nothing can run. Return the time that was skipped until then, and the timers."""
        pause_s, pause_max_s = CHECK_S
        seen, seen_at = None, 0.0
        drained = None  # the ends after a relay that has given the apps nothing; one with a refused row always writes
        while True:
            await asyncio.sleep(pause_s)
            pause_s = min(1.2 * pause_s, pause_max_s)
            skipped_ms, before = self._clock.skipped_ms, await self._survey()
            if before is None or (staying := self._staying(before)) is None:
                continue
            if (state := (before.ends, before.held)) != seen:
                seen, seen_at = state, run.loop.time()
            if not await self._sends_and_reads_nothing(run, staying, drains=before.ends != drained):
                continue
            after = await self._survey()
            drained = after.ends if after is not None and after.own_ends == before.own_ends else None
            if after is None or (after.ends, after.held) != seen or self._staying(after) != staying:
                continue
            timers = list(self._timers(after, staying))
            is_due = any(timer.due_ms <= self._clock.wall_ms() + DUE_MS for timer in timers)
            if not is_due and run.loop.time() - seen_at >= _patience_s(after, staying):
                return skipped_ms, timers

    async def _survey(self) -> Survey | None:
        """Return the node's state, or None if it is busy or a worker is still starting."""
        topics = [topic for run in self._runs for topic in run.worker._functions]

        async def survey() -> Survey:
            if self._driver.failure is not None:
                raise self._driver.failure
            hurry(self._driver)
            return survey_of(self._driver.node, topics)

        if self._is_jumping or any(run.worker._awaits_topics or not run.worker._runners for run in self._runs):
            return None
        found = await self._at_node(survey)
        return None if found.is_busy else found

    def _staying(self, survey: Survey) -> list[Flow] | None:
        """Return the flows that wait in their workers, or None if a worker has any other job that it can run."""
        flows = []
        for place in dict.fromkeys(survey.held.values()):
            flow = self._flows.get(place)
            if flow is None or flow.turns.is_closed or flow.turns.active or not flow._attempt.is_lent:
                return None
            flows.append(flow)
        return None if any(run.worker.is_busy for run in self._runs) else flows

    async def _sends_and_reads_nothing(self, run: _Run, staying: list[Flow], *, drains: bool) -> bool:
        await run.worker._mq._await_outcomes()
        for outbox in filter(None, [one.app.outbox for one in self._runs if drains and one.loop is run.loop]):
            await outbox._drain(self._servers)
        return all([await flow._idleness.is_idle() for flow in staying if flow._loop is run.loop])

    def _timers(self, survey: Survey, staying: list[Flow]) -> Iterator[Timer]:
        timers = [Timer(survey.retry_ms, "retry"), Timer(survey.delay_ms, "delay")]
        timers.append(Timer(survey.schedule_ms, "schedule"))
        for place, until_ms in survey.postponed.items():
            waits = flow.turns.last_waits if (flow := self._flows.get(place)) else ()
            timers += [Timer(max(wait.due_ms, until_ms), _kind(wait)) for wait in waits] or [Timer(until_ms, "retry")]
        for flow in staying:
            timers += [Timer(wait.due_ms, _kind(wait)) for wait in list(flow.turns.waits.values())]
            for timeout in _timeouts(flow):
                left_s = (timeout.when() or inf) - flow._loop.time()
                timers.append(Timer(self._clock.wall_ms() + 1000 * left_s, "timeout" if left_s > 1 else "retry"))
        return (timer for timer in timers if timer.due_ms < inf)

    async def _at_node[T](self, work: Callable[[], Awaitable[T]]) -> T:
        async def call() -> T:
            return await work()

        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call(), self._driver._loop))


def _kind(wait: Wait) -> Kind:
    return "sleep" if wait.is_sleep else "retry" if wait.missing is None else "timeout"


def _patience_s(survey: Survey, staying: list[Flow]) -> float:
    """Return for how long nothing must have happened, because some work may be going on that cannot be seen."""
    if any(shape_of(flow.branches) is Shape.BUSY for flow in staying):
        return UNKNOWN_WORK_S
    return BATCH_WAKE_S if survey.has_batches else 0.0


def _timeouts(flow: Flow) -> list[asyncio.Timeout]:
    return [timeout for branch in list(flow.branches.live) for timeout in timeouts_of(branch)]


def _note_jump(flow: Flow, by_ms: int) -> None:
    """Correct the timers that a staying flow has on its event loop."""
    for timeout in _timeouts(flow):
        if (when := timeout.when()) is not None:
            timeout.reschedule(when - by_ms / 1000)
    for future in list(flow.turns.waits):
        flow.turns._resume(future)
