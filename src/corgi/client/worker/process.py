"""One process of a worker: it loads the application's function, connects, and calls it.

The main thread runs the application. A second thread reports to the supervisor and keeps the deadlines of a stop, so
that both work while the application blocks. A stop has these steps:

1. Every run takes no more jobs, and its handlers have the grace period to finish.
2. Once no run is left, the function has ``CLEANUP_S`` to return. It is then cancelled or interrupted.
3. The client is closed, and the interpreter exits without waiting for abandoned calls in threads. The application's own
   threads have until the stop's deadline, or ``EXIT_S`` if they may be working on a job that has been returned.

The application may replace the handler of SIGTERM, so a stop does not depend on it.

Importing the application may apply gevent's patches. Its plain functions then run in greenlets of the main thread,
where they can share its sockets, and the event loop gets a thread of its own (``blocking/green``).
"""

import _thread
import asyncio
import contextlib
import fcntl
import inspect
import io
import logging
import os
import resource
import signal
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from math import inf
from select import PIPE_BUF, select  # the original, which gevent may replace later

import msgspec

from corgi.base.errors import Code, CorgiError
from corgi.base.exit_codes import Exit
from corgi.client.app.app import App
from corgi.client.app.link import GreenLoop
from corgi.client.blocking import corgi as blocking
from corgi.client.blocking import green
from corgi.client.blocking.limits import UNLIMITED
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.consume.handlers.supervision import SupervisedRun
from corgi.client.consume.handlers.threads import DaemonPool
from corgi.client.core.options import ClientOptions
from corgi.client.corgi import Connecting, Corgi, connect_with_memory
from corgi.client.tasks import start_task
from corgi.client.transport import known_nodes
from corgi.client.transport.command_options import selected_settings
from corgi.client.transport.endpoint import build_endpoint, with_saved_login
from corgi.client.worker import logs
from corgi.client.worker.loading import Function, find, function_of, is_async
from corgi.client.worker.messages import CLOSE_S, PLAN_DECODER, REPORT_S, Plan, Report
from corgi.client.worker.runs import Runs

CLEANUP_S = 5.0
EXIT_S = 3.0
RECONNECT_S = 1.0
POLL_S = 0.02
EXECUTOR_THREADS = min(32, (os.cpu_count() or 1) + 4)  # asyncio's default
_INTERRUPT = signal.SIGURG  # applications hardly use it
_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_MAXRSS_UNIT_BYTES = 1 if sys.platform == "darwin" else 1024


class Process:
    """Its pipes: ``lifeline`` ends with the supervisor, ``reports`` leads to it, and ``requests`` brings a stop."""

    def __init__(self, plan: Plan, lifeline: int, reports: int, requests: int) -> None:
        self._plan = plan
        self._lifeline = lifeline
        self._reports = reports
        self._requests = requests
        self._settings: dict[str, str] = {}
        self._connecting: Connecting | None = None  # that of an app, unless the command names a cluster
        self._runs = Runs(plan)
        self._mq: Corgi | None = None
        self._aborting: asyncio.Task[None] | None = None
        self._unready = "starting"
        self._mistake: tuple[Code, str, str] | None = None
        self._pings: dict[asyncio.AbstractEventLoop, float] = {}  # when each unanswered one was sent
        self._loop: asyncio.AbstractEventLoop | None = None
        self._started_at = time.monotonic()
        self._main_thread = threading.get_ident()  # gevent replaces this with a greenlet's address
        self._reporting = threading.Lock()  # so that an older report cannot follow the last one
        self._has_returned = False
        self._is_stopping = False
        self._interrupt: Callable[[], object] | None = None  # ends the function, for as long as it runs
        self._interrupt_at = inf
        self._exit_at = inf

    def run(self) -> int:
        """Call the function, and return the exit code."""
        code = Exit.FAILURE
        SupervisedRun.supervision = self._runs
        _thread.start_new_thread(self._watch, ())  # gevent cannot patch while `threading` knows of a second thread
        try:
            self._settings = selected_settings(self._plan.cluster, self._plan.connection, checks_hosts=False)
            found = find(self._plan.function)
            function = function_of(found, self._plan)
            if isinstance(found, App) and not (self._plan.cluster or self._plan.connection):
                self._connecting = found._connection
            self._handle_signals()
            code = self._call(function)
        except CorgiError as error:
            self._mistake = (error.code, error.message.encode(errors="backslashreplace").decode(), error.hint)
        except asyncio.CancelledError, KeyboardInterrupt:  # stopped before it had connected
            code = Exit.OK
        self._report()
        if self._mq is None:
            self._exit_within(EXIT_S)
        return code

    def _call(self, function: Function) -> Exit:
        if not green.uses_gevent():
            if is_async(function):
                return asyncio.run(self._call_async(function))
            return self._call_plain(function, LoopThread())
        DaemonPool.start_greenlet = green.greenlet_starter()
        if is_async(function):
            with contextlib.closing(GreenLoop()) as thread:
                return thread.call(partial(self._call_beside_greenlets, function), UNLIMITED)
        return self._call_plain(function, GreenLoop())

    async def _call_beside_greenlets(self, function: Function) -> Exit:
        try:
            return await self._call_async(function)
        except asyncio.CancelledError:  # stopped before it had connected
            return Exit.OK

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

    def _call_plain(self, function: Function, thread: LoopThread) -> Exit:
        self._interrupt = _raise_interrupt
        mq = thread.call(self._connect)
        try:
            if inspect.iscoroutine(returned := function(blocking.Corgi(thread, mq))):
                returned.close()
                raise TypeError("a plain function has returned a coroutine; declare it with `async def`")
        except BaseException as error:  # noqa: BLE001 - whatever the application raises
            code = self._ended(error)
        else:
            code = self._ended(None)
        self._stop_runs()
        if not thread.loop.is_closed():  # the function may have closed the client
            thread.call(lambda: self._close(mq), UNLIMITED)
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
        self._loop.set_default_executor(DaemonPool(EXECUTOR_THREADS, "asyncio"))
        connecting = self._connecting
        if connecting is None:
            connecting = Connecting(ClientOptions(), with_saved_login(build_endpoint(self._settings), self._settings))
        while self._mq is None:
            try:
                self._mq = await connect_with_memory(connecting)
            except CorgiError as error:
                if not error.retryable:
                    raise
                self._unready = error.code
                logs.event(logging.WARNING, "waiting-for-cluster", reason=error.message)
                await asyncio.sleep(RECONNECT_S)
        self._report()
        logs.event(logging.INFO, "connected", cluster=self._mq.servers)
        return self._mq

    async def _close(self, mq: Corgi) -> None:
        """Stop the runs that the function has left behind, as ``gather`` does after an error, and close the client."""
        self._stop_runs()
        while self._runs.is_draining:  # noqa: ASYNC110 - they may belong to other event loops
            await asyncio.sleep(POLL_S)
        await mq.close()
        if self._runs.has_interrupted:
            self._exit_within(EXIT_S)

    # Stopping

    def _handle_signals(self) -> None:
        """A forked child, as in a ``multiprocessing`` pool, gets the usual handlers back."""
        usual = {number: signal.signal(number, self._on_signal) for number in _SIGNALS}
        if callable(own := usual[signal.SIGTERM]):  # installed when the application was imported
            signal.signal(signal.SIGTERM, partial(self._on_signal_with, own))
        signal.signal(_INTERRUPT, self._on_interrupt)
        os.register_at_fork(after_in_child=lambda: [signal.signal(*pair) for pair in usual.items()])

    def _on_signal(self, *_: object) -> None:
        self._stop("signal")

    def _on_signal_with(self, own: Callable[..., object], *arguments: object) -> None:
        self._on_signal()
        with contextlib.suppress(SystemExit, KeyboardInterrupt):  # they ask for the stop that has just begun
            own(*arguments)

    def _on_interrupt(self, *_: object) -> None:
        if time.monotonic() >= self._interrupt_at and (interrupt := self._interrupt) is not None:
            self._interrupt = None
            interrupt()

    def _stop(self, reason: str) -> None:
        """Repetitions are harmless, because systemd signals this process as well as the supervisor."""
        if not self._is_stopping:
            self._is_stopping = True
            may_return = self._runs.active or signal.getsignal(signal.SIGTERM) != self._on_signal
            self._interrupt_at = time.monotonic() + (CLEANUP_S if may_return else 0)
            self._stop_runs(reason)

    def _stop_runs(self, reason: str = "") -> None:
        self._exit_within(self._plan.grace_s + CLOSE_S)
        self._runs.stop(reason)

    def _exit_within(self, delay_s: float) -> None:
        self._exit_at = min(self._exit_at, time.monotonic() + delay_s)

    # The second thread

    def _watch(self) -> None:
        while self._lifeline not in (ready := select([self._lifeline, self._requests], [], [], REPORT_S)[0]):
            if ready:
                self._stop(os.read(self._requests, PIPE_BUF).decode())
                os.kill(os.getpid(), signal.SIGTERM)  # for the application's own handler, or to end an import
            now = time.monotonic()
            if now >= self._exit_at:
                _force_exit()
            if self._runs.is_draining:
                self._interrupt_at = max(self._interrupt_at, now + CLEANUP_S)
            if now >= self._interrupt_at and self._interrupt is not None:
                signal.pthread_kill(self._main_thread, _INTERRUPT)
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
        error = mq.connection_error or next(iter(mq._shell.core.refusals()), None)
        if error is None:
            self._unready = self._runs.unready
            return
        self._unready = error.code
        if error.code == "wrong-cluster" and self._aborting is None:
            logs.event(logging.WARNING, "cluster-changed", reason=error.message)
            self._aborting = start_task(mq.__aexit__(type(error), error, None))  # waits for no reply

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
            known=known_nodes.export(),
        )


def main(lifeline: int, reports: int, requests: int) -> int:
    """Read the plan from the lifeline, and run it."""
    with open(lifeline, "rb", closefd=False) as pipe:
        plan = PLAN_DECODER.decode(pipe.readline())
    for descriptor in (lifeline, reports, requests):
        os.set_inheritable(descriptor, False)
    _die_with(lifeline)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # a handler's ``print`` appears at once, also in a container's log
    sys.argv[1:] = []
    logs.configure(plan)
    known_nodes.restore(plan.known)
    return Process(plan, lifeline, reports, requests).run()


def _die_with(lifeline: int) -> None:
    """Have Linux kill this process group when the pipe ends. The second thread does too, but it needs the GIL."""
    if hasattr(fcntl, "F_SETSIG"):
        with contextlib.suppress(OSError):  # some sandboxes lack it
            fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
            fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)


def _force_exit() -> None:
    names = [thread.name for thread in threading.enumerate() if thread is not threading.current_thread()]
    try:
        logs.event(logging.ERROR, "exit-forced", threads=",".join(names))
    finally:
        os._exit(Exit.FAILURE)


def _raise_interrupt() -> None:
    raise KeyboardInterrupt


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
