"""Detection of an event loop that spins (ADR 50).

A thread sends the loop a probe every CHECK_S, and adds up the CPU time that the loop's thread uses while a probe is
unanswered. A loop that waits for a disk, or whose machine is frozen or starved, uses little or none. A long task that
runs in slices answers between them. A loop that is not running, as between two calls of ``run_until_complete``, owes no
answer.

Invariant: a loop is reported only after it has used STUCK_CPU_S without starting another iteration.
"""

import asyncio
import contextlib
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from functools import partial

CHECK_S = 1.0
STUCK_CPU_S = 30.0
# A virtual machine may charge the time for which it was paused to the thread that was running.
CHARGED_CHECKS_MAX = 2


class StuckTime:
    """The CPU time that a loop has used since it last answered, in seconds."""

    def __init__(self, cpu_s: float) -> None:
        self._cpu_s = cpu_s
        self._stuck_s = 0.0

    def check(self, cpu_s: float, *, has_answered: bool) -> bool:
        """Take a reading of the loop's CPU clock. Return True once for each time that the loop gets stuck."""
        used_s = min(cpu_s - self._cpu_s, CHARGED_CHECKS_MAX * CHECK_S)
        self._cpu_s = cpu_s
        before_s = self._stuck_s
        self._stuck_s = 0.0 if has_answered else before_s + used_s
        return before_s < STUCK_CPU_S <= self._stuck_s


@contextlib.contextmanager
def watching_loop(on_stuck: Callable[[str], None], on_check: Callable[[], None] = lambda: None) -> Iterator[None]:
    """Watch the running event loop for the duration of the block.

    It does nothing if gevent or eventlet has replaced threads with greenlets, which cannot run while the loop spins.

    Args:
        on_stuck: Called in the watchdog's thread, with the stack of the loop's thread.
        on_check: Called in the watchdog's thread before each wait.
    """
    if threading.get_ident() not in sys._current_frames():  # asking for the CPU clock of a greenlet may crash
        yield
        return
    watchdog = _Watchdog(on_stuck, on_check)
    thread = threading.Thread(target=watchdog.run, name="corgi-watchdog", daemon=True)
    thread.start()
    try:
        yield
    finally:
        watchdog.stopped.set()
        thread.join()


class _Watchdog:
    """Create it in the loop's thread, and call ``run`` in another."""

    def __init__(self, on_stuck: Callable[[str], None], on_check: Callable[[], None]) -> None:
        self.stopped = threading.Event()
        self._on_stuck = on_stuck
        self._on_check = on_check
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._cpu_s = _cpu_clock_of_this_thread()
        self._stuck_time = StuckTime(self._cpu_s())
        self._has_answered = True

    def run(self) -> None:
        self._on_check()
        while not (self.stopped.wait(CHECK_S) or self._loop.is_closed()):
            self._on_check()
            try:
                is_stuck = self._check()
            except OSError, RuntimeError:  # the loop's thread has ended, or the loop is closed
                return
            if is_stuck:
                frame = sys._current_frames().get(self._loop_thread)
                self._on_stuck("".join(traceback.format_stack(frame)))

    def _check(self) -> bool:
        has_answered = self._has_answered
        if has_answered:
            self._has_answered = False
            self._loop.call_soon_threadsafe(self._answer)
        return self._stuck_time.check(self._cpu_s(), has_answered=has_answered or not self._loop.is_running())

    def _answer(self) -> None:
        self._has_answered = True


def _cpu_clock_of_this_thread() -> Callable[[], float]:
    """Return a clock that other threads can read. On macOS, which has none for a thread, it is that of the process."""
    if not hasattr(time, "pthread_getcpuclockid"):
        return time.process_time
    return partial(time.clock_gettime, time.pthread_getcpuclockid(threading.get_ident()))
