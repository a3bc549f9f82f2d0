"""The supervisor's handle on one process.

A process is a new interpreter, so a restart loads the current code and inherits no state. It has a session of its own:
a terminal's Ctrl-C reaches only the supervisor, and the programs that its handlers start are killed with it.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time

import msgspec

from corgi.client.worker.messages import CLOSE_S, REPORT_DECODER, Plan, Report

READ_BYTES = 65_536
KILL_S = 1.0  # after the deadline at which a process ends itself, if it still can


class Child:
    """A process, from its start until ``poll`` has returned its exit code.

    Attributes:
        report: Its latest report.
        stop_reason: Why the supervisor has asked it to stop, or "".
    """

    def __init__(self, plan: Plan) -> None:
        """Start the process. Raises OSError."""
        self._plan = plan
        self.report = Report()
        self.stop_reason = ""
        self._reported_at = time.monotonic()
        self._unread = b""
        with contextlib.ExitStack() as own_ends, contextlib.ExitStack() as other_ends:
            lifeline, holder = os.pipe()
            own_ends.callback(os.close, holder)
            other_ends.callback(os.close, lifeline)
            self._reports, reports = os.pipe()
            own_ends.callback(os.close, self._reports)
            other_ends.callback(os.close, reports)
            requests, self._requests = os.pipe()
            own_ends.callback(os.close, self._requests)
            other_ends.callback(os.close, requests)
            os.write(holder, msgspec.json.encode(plan) + b"\n")  # a write after the start would count as the pipe's end
            os.set_blocking(self._reports, False)
            self._process = _spawn(plan, (lifeline, reports, requests))
            self._resources = own_ends.pop_all()
        self.pid = self._process.pid

    @property
    def blocked_s(self) -> float:
        """How long it has not shown that its event loops run."""
        return self.report.blocked_s + time.monotonic() - self._reported_at

    def poll(self) -> int | None:
        """Read its reports. If it has ended, clean up, and return its exit code or the negated signal."""
        code = self._process.poll()
        with contextlib.suppress(BlockingIOError):
            while data := os.read(self._reports, READ_BYTES):
                *lines, self._unread = (self._unread + data).split(b"\n")
                if lines:
                    self.report = REPORT_DECODER.decode(lines[-1])
                    self._reported_at = time.monotonic()
        if code is not None:
            self.kill()
            self._resources.close()
        return code

    def stop(self, reason: str) -> None:
        """Ask it to stop gracefully, and kill it if that takes too long."""
        if not self.stop_reason:
            self.stop_reason = reason
            with contextlib.suppress(BrokenPipeError):  # it has ended
                os.write(self._requests, reason.encode())
            timer = asyncio.get_running_loop().call_later(self._plan.grace_s + CLOSE_S + KILL_S, self.kill)
            self._resources.callback(timer.cancel)

    def kill(self) -> None:
        """Kill it and the rest of its process group."""
        with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of zombies
            os.killpg(self.pid, signal.SIGKILL)


def _spawn(plan: Plan, pipes: tuple[int, ...]) -> subprocess.Popen[bytes]:
    flags: list[str] = getattr(subprocess, "_args_from_interpreter_flags", list)()  # such as -O, -I and -W
    if os.getcwd() not in sys.path:
        flags.append("-P")  # a file such as queue.py in the application's folder must not replace a module of the SDK
    if plan.reload:
        flags.append("-B")  # cached bytecode would hide a second change within the same second
    line = [sys.executable, *flags, "-m", "corgi.client.worker.process", *map(str, pipes)]
    return subprocess.Popen(line, pass_fds=pipes, start_new_session=True)
