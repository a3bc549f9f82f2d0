"""One process of a worker: it loads the application's function, connects, and calls it.

The main thread runs the application. A second thread reports to the supervisor and keeps the deadlines of a stop, so
that both work while the application blocks. A stop has these steps:

1. Every run takes no more jobs, and its handlers have the grace period to finish.
2. Once no run is left, the function has ``CLEANUP_S`` to return. It is then cancelled or interrupted.
3. The client is closed, and the process exits. It does not wait for threads for more than ``EXIT_S``.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import inspect
import io
import logging
import os
import resource
import select
import signal
import sys
import threading
import time
from collections.abc import Callable
from math import inf

import msgspec

from corgi.base.errors import Code, CorgiError
from corgi.base.exit_codes import Exit
from corgi.client.blocking import corgi as blocking
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.consume.handlers.supervision import SupervisedRun
from corgi.client.core.options import ClientOptions
from corgi.client.corgi import Connecting, Corgi
from corgi.client.transport.endpoint import build_endpoint, with_saved_login
from corgi.client.worker import logs
from corgi.client.worker.loading import Function, is_async, load
from corgi.client.worker.messages import CLOSE_S, PLAN_DECODER, REPORT_S, Plan, Report
from corgi.client.worker.runs import Runs

CLEANUP_S = 5.0
EXIT_S = 3.0
RECONNECT_S = 1.0
POLL_S = 0.02
_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_MAXRSS_UNIT_BYTES = 1 if sys.platform == "darwin" else 1024


class Process:
    """``lifeline`` is the pipe that ends when the supervisor does, and ``reports`` the pipe to it."""

    def __init__(self, plan: Plan, lifeline: int, reports: int) -> None:
        self._plan = plan
        self._lifeline = lifeline
        self._reports = reports
        self._runs = Runs(plan)
        self._mq: Corgi | None = None
        self._aborting: asyncio.Task[None] | None = None
        self._unready = "starting"
        self._mistake: tuple[Code, str, str] | None = None
        self._pings: dict[asyncio.AbstractEventLoop, float] = {}  # when each unanswered one was sent
        self._loop: asyncio.AbstractEventLoop | None = None
        self._started_at = time.monotonic()
        self._reporting = threading.Lock()  # so that an older report cannot follow the last one
        self._has_returned = False
        self._is_stopping = False
        self._interrupt: Callable[[], object] | None = None  # ends the function, for as long as it runs
        self._interrupt_at = inf
        self._exit_at = inf
        self._code = Exit.FAILURE

    def run(self) -> int:
        """Call the function, and return the exit code."""
        SupervisedRun.supervision = self._runs
        threading.Thread(target=self._watch, name="corgi-worker", daemon=True).start()
        try:
            function = load(self._plan.function)
            self._handle_signals()
            self._code = asyncio.run(self._call_async(function)) if is_async(function) else self._call_plain(function)
        except CorgiError as error:
            self._mistake = (error.code, error.message.encode(errors="backslashreplace").decode(), error.hint)
        except (asyncio.CancelledError, KeyboardInterrupt):  # stopped before it had connected
            self._code = Exit.OK
        self._report()
        self._exit_at = min(self._exit_at, time.monotonic() + EXIT_S)
        return self._code

    async def _call_async(self, function: Function) -> Exit:
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None
        self._interrupt = lambda: loop.call_soon_threadsafe(task.cancel)
        mq = await self._connect()
        try:
            await function(mq)
        except BaseException as error:  # noqa: BLE001 - whatever the application raises
            code = self._ended(error)
        else:
            code = self._ended(None)
        await self._close(mq)
        return code

    def _call_plain(self, function: Function) -> Exit:
        self._interrupt = _raise_interrupt
        thread = LoopThread()
        mq = thread.call(self._connect)
        try:
            if inspect.iscoroutine(returned := function(blocking.Corgi(thread, mq))):
                returned.close()
                raise TypeError("a plain function has returned a coroutine; declare it with `async def`")
        except BaseException as error:  # noqa: BLE001 - whatever the application raises
            code = self._ended(error)
        else:
            code = self._ended(None)
        if not thread.loop.is_closed():  # the function may have closed the client
            thread.call(lambda: self._close(mq))
        return code

    def _ended(self, error: BaseException | None) -> Exit:
        """Record how the function has ended. Even ``sys.exit(0)`` is a failure, because any handler may call it."""
        self._interrupt = None
        self._has_returned = error is None and not self._is_stopping
        if error is None or (self._is_stopping and isinstance(error, asyncio.CancelledError | KeyboardInterrupt)):
            return Exit.OK
        logs.event(logging.ERROR, "function-failed", error, function=self._plan.function)
        return Exit.FAILURE

    async def _connect(self) -> Corgi:
        """Wait for the cluster for as long as it takes. Raises permanent errors, such as a refused login."""
        self._loop = asyncio.get_running_loop()
        settings = self._plan.connection
        endpoint = with_saved_login(build_endpoint(settings), settings)
        while self._mq is None:
            try:
                self._mq = await Connecting(ClientOptions(), endpoint)
            except CorgiError as error:
                if not error.retryable:
                    raise
                self._unready = error.code
                logs.event(logging.WARNING, "waiting-for-cluster", reason=error.message)
                await asyncio.sleep(RECONNECT_S)
        logs.event(logging.INFO, "connected", cluster=endpoint.servers)
        return self._mq

    async def _close(self, mq: Corgi) -> None:
        """Stop the runs that the function has left behind, as ``gather`` does after an error, and close the client."""
        self._stop_runs()
        while self._runs.is_draining:  # noqa: ASYNC110 - they may belong to other event loops
            await asyncio.sleep(POLL_S)
        await mq.close()

    # Stopping

    def _handle_signals(self) -> None:
        """A forked child, as in a ``multiprocessing`` pool, gets the usual handlers back."""
        usual = {number: signal.signal(number, self._on_signal) for number in _SIGNALS}
        os.register_at_fork(after_in_child=lambda: [signal.signal(*pair) for pair in usual.items()])

    def _on_signal(self, *_: object) -> None:
        """Repetitions are harmless, because systemd signals this process as well as the supervisor."""
        now = time.monotonic()
        if not self._is_stopping:
            self._is_stopping = True
            self._interrupt_at = now + CLEANUP_S if self._runs.active else now
            self._stop_runs()
        if now >= self._interrupt_at and (interrupt := self._interrupt) is not None:
            self._interrupt = None
            interrupt()

    def _stop_runs(self) -> None:
        self._exit_at = min(self._exit_at, time.monotonic() + self._plan.grace_s + CLOSE_S)
        self._runs.stop()

    # The second thread

    def _watch(self) -> None:
        while not select.select([self._lifeline], [], [], REPORT_S)[0]:
            now = time.monotonic()
            if now >= self._exit_at:
                os._exit(self._code)
            if self._runs.is_draining:
                self._interrupt_at = max(self._interrupt_at, now + CLEANUP_S)
            if now >= self._interrupt_at and self._interrupt is not None:
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
            self._runs.log_slow_jobs(now)
            self._report()
            self._ping(now)
        os.killpg(0, signal.SIGKILL)

    def _ping(self, now: float) -> None:
        """Ask each event loop for a sign of life, which does not depend on the cluster."""
        for loop in {self._loop, *[run.loop for run in self._runs.active.copy()]}:
            if loop is not None and loop not in self._pings:
                self._pings[loop] = now
                with contextlib.suppress(RuntimeError):  # the loop has been closed
                    loop.call_soon_threadsafe(self._answer, loop)

    def _answer(self, loop: asyncio.AbstractEventLoop) -> None:
        del self._pings[loop]
        if self._mq is not None and loop is self._loop:
            self._check_connection(self._mq)

    def _check_connection(self, mq: Corgi) -> None:
        """A client never switches to another cluster. Closing it ends the function, and the next process connects."""
        error = mq.connection_error
        if error is None:
            self._unready = "" if self._runs.active else "no-run"
            return
        self._unready = error.code
        if error.code == "wrong-cluster" and self._aborting is None:
            logs.event(logging.WARNING, "cluster-changed", reason=error.message)
            self._aborting = asyncio.create_task(mq.__aexit__(type(error), error, None))  # waits for no reply

    def _report(self) -> None:
        with self._reporting, contextlib.suppress(BrokenPipeError):  # the lifeline ends too
            os.write(self._reports, msgspec.json.encode(self._state()) + b"\n")

    def _state(self) -> Report:
        now = time.monotonic()
        waits = [since for loop, since in self._pings.copy().items() if loop.is_running()]
        return Report(
            has_connected=self._mq is not None,
            unready="stopping" if self._exit_at < inf else self._unready,
            blocked_s=now - (self._started_at if self._loop is None else min(waits, default=now)),
            memory_bytes=resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * _MAXRSS_UNIT_BYTES,
            has_returned=self._has_returned,
            mistake=self._mistake,
        )


def main(lifeline: int, reports: int) -> int:
    """Read the plan from the lifeline, and run it."""
    with open(lifeline, "rb", closefd=False) as pipe:
        plan = PLAN_DECODER.decode(pipe.readline())
    os.set_inheritable(lifeline, False)
    os.set_inheritable(reports, False)
    _die_with(lifeline)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # a handler's ``print`` appears at once, also in a container's log
    sys.argv[1:] = []
    logs.configure(plan)
    return Process(plan, lifeline, reports).run()


def _die_with(lifeline: int) -> None:
    """Have Linux kill this process group when the pipe ends. The second thread does too, but it needs the GIL."""
    if hasattr(fcntl, "F_SETSIG"):
        with contextlib.suppress(OSError):  # some sandboxes lack it
            fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
            fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)


def _raise_interrupt() -> None:
    raise KeyboardInterrupt


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
