"""The first process of ``corgi worker``. It starts, replaces and stops the others.

It neither imports the application nor connects to the cluster, so it works whatever happens to them. Each of the
``--processes`` slots is a coroutine that keeps one process running.
"""

import asyncio
import contextlib
import logging
import os
import random
import signal
from typing import Any

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.exit_codes import Exit
from corgi.base.support.backoff import Backoff
from corgi.client.worker import logs
from corgi.client.worker.child import Child
from corgi.client.worker.health import Status, serving
from corgi.client.worker.messages import MEMORY, Plan
from corgi.client.worker.sources import SourceFiles

POLL_S = 0.1
RELOAD_POLL_S = 0.5
RESTART_BACKOFF_S = (0.5, 30.0)
STABLE_S = 30.0  # a process that has lived this long resets the backoff
SAME_SIGNAL_S = 0.25  # wrappers such as `timeout` signal both their child and its process group


def supervise(plan: Plan, health: tuple[str, int] | None) -> int:
    """Run the processes, and return the exit code. Raises the CorgiError that keeps the first one from starting."""
    logs.configure(plan)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it were ignored, the exit codes would be lost

    async def run() -> int:
        supervisor = Supervisor(plan)
        hangup = [] if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN else [signal.SIGHUP]  # nohup ignores it
        for number in (signal.SIGTERM, signal.SIGINT, *hangup):
            asyncio.get_running_loop().add_signal_handler(number, supervisor.on_signal, number)
        return await supervisor.run(health)

    return asyncio.run(run())


class Supervisor:
    """One run of the command."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._loop = asyncio.get_running_loop()
        self._children: dict[int, Child] = {}  # by slot
        self._vacant = dict.fromkeys(range(plan.processes), "starting")  # why a slot that needs a process has none
        self._changed = asyncio.Event()  # replaced at each reload; also set at the stop
        self._stopped_at: float | None = None
        self._has_connected = False  # from then on, no process can end the command
        self._mistake: CorgiError | None = None
        self._code: int = Exit.OK

    async def run(self, health: tuple[str, int] | None) -> int:
        """Return when every process has stopped, or its function has returned."""
        plan = self._plan
        async with serving(health, self.status), asyncio.TaskGroup() as tasks:
            logs.event(logging.INFO, "starting", function=plan.function, processes=plan.processes)
            if plan.reload:
                _ = tasks.create_task(self._reload(SourceFiles(os.getcwd())))
            for slot in range(plan.processes):
                _ = tasks.create_task(self._keep_filled(slot))
        if self._mistake is not None:
            raise self._mistake
        logs.event(logging.INFO, "stopped", exit_code=int(self._code))
        return self._code

    def status(self) -> list[Status]:
        """Return the state of each slot whose function has not returned."""
        vacant = self._vacant if self._stopped_at is None else dict.fromkeys(self._vacant, "stopping")
        found = {slot: Status(None, is_stuck=False, unready=reason) for slot, reason in vacant.items()}
        for slot, child in self._children.items():
            is_stuck = self._is_stuck(child)
            unready = "stuck" if is_stuck else "stopping" if child.stop_reason else child.report.unready
            found[slot] = Status(child.pid, is_stuck, unready)
        return [found[slot] for slot in sorted(found)]

    async def _keep_filled(self, slot: int) -> None:
        backoff = Backoff(*RESTART_BACKOFF_S, random.random)
        while self._stopped_at is None:
            changed, started_at = self._changed, self._loop.time()
            needs_restart = await self._run_process(slot)
            if self._loop.time() - started_at >= STABLE_S or changed.is_set():
                backoff.reset()
            if changed.is_set():
                continue
            if needs_restart:
                delay_s = backoff.next()
                logs.event(logging.INFO, "restarting", slot=slot, in_s=round(delay_s, 1))
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(changed.wait(), delay_s)
            elif self._plan.reload:
                await changed.wait()
            else:
                del self._vacant[slot]
                return

    async def _run_process(self, slot: int) -> bool:
        """Run one process to its end. Return whether another one could do better with the same code."""
        self._vacant[slot] = "restarting"
        try:
            child = self._children[slot] = Child(self._plan)
        except OSError as error:
            logs.event(logging.ERROR, "start-failed", slot=slot, reason=str(error))
            return True
        logs.event(logging.INFO, "process-started", slot=slot, process=child.pid)
        try:
            code = await self._watch(child)
        finally:
            del self._children[slot]
        if child.report.mistake is not None:
            kind, message, hint = child.report.mistake
            return self._after_mistake(CorgiError(kind, message, hint=hint))
        is_clean = code in (0, -signal.SIGTERM)  # it handles the signal only once it has loaded the function
        ending: dict[str, Any] = {"exit_code": code} if code >= 0 else {"signal": -code}
        logs.event(logging.INFO if is_clean else logging.ERROR, "process-ended", slot=slot, process=child.pid, **ending)
        is_done = child.report.has_returned and not child.stop_reason
        if not is_clean and (is_done or self._stopped_at is not None):
            self._code = self._code or Exit.FAILURE
        return not is_done

    async def _watch(self, child: Child) -> int:
        limit, was_stuck = self._plan.memory_bytes_max, False
        hint = {"hint": "it had just started; --memory-limit may be below the size of an idle process"}
        while (code := child.poll()) is None:
            self._learn_from(child)
            used = child.report.memory_bytes
            if limit is not None and used > limit and not child.stop_reason:
                facts: dict[str, Any] = {"used_bytes": used, "limit_bytes": limit, **hint}
                logs.event(logging.WARNING, "memory-limit", process=child.pid, **facts)
                child.stop(MEMORY)
            if not child.report.unready:
                hint = {}
            if (is_stuck := self._is_stuck(child)) and not was_stuck:
                logs.event(logging.ERROR, "process-stuck", process=child.pid, seconds=round(child.blocked_s, 1))
            was_stuck = is_stuck
            await asyncio.sleep(POLL_S)
        self._learn_from(child)
        return code

    def _learn_from(self, child: Child) -> None:
        if child.report.has_connected:
            self._has_connected = True
            self._plan = replace(self._plan, known=child.report.known)

    def _is_stuck(self, child: Child) -> bool:
        return child.blocked_s > self._plan.stuck_s

    def _after_mistake(self, error: CorgiError) -> bool:
        """End the command if it has never worked. Later, a broken file or a refused login must not stop the others."""
        if self._has_connected or self._plan.reload:
            logs.event(logging.ERROR, "start-failed", code=error.code, reason=error.message, hint=error.hint)
        else:
            self._mistake = self._mistake or error
            self._stop()
        return not self._plan.reload or error.code != "invalid-argument"

    async def _reload(self, files: SourceFiles) -> None:
        while self._stopped_at is None:
            if path := await asyncio.to_thread(files.changed):
                logs.event(logging.INFO, "reloading", file=path)
                self._end_processes("reload")
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._changed.wait(), RELOAD_POLL_S)

    def on_signal(self, number: signal.Signals) -> None:
        """Stop gracefully, or kill the processes if they are stopping already."""
        if self._stopped_at is None:
            logs.event(logging.INFO, "stopping", signal=number.name, grace_s=self._plan.grace_s)
            self._stop()
        elif number != signal.SIGHUP and self._loop.time() - self._stopped_at >= SAME_SIGNAL_S:
            self._code = 128 + number
            for child in self._children.values():
                child.kill()

    def _stop(self) -> None:
        if self._stopped_at is None:
            self._stopped_at = self._loop.time()
        self._end_processes("stop")

    def _end_processes(self, reason: str) -> None:
        self._changed.set()
        self._changed = asyncio.Event()
        for child in self._children.values():
            child.stop(reason)
