"""What a server does when its event loop spins: it logs the stack and exits, so that its supervisor restarts it.

It exits without any cleanup, which is safe because acknowledged data is on disk.
"""

import contextlib
import faulthandler
import os
import signal
from collections.abc import Callable, Iterator
from functools import partial

from corgi.server import logs
from corgi.server.config import ServerConfig
from corgi.server.runtime import watchdog

EXIT_CODE = 1
NATIVE_FACTOR = 2  # native code gets this many times the CPU time, so that the watchdog's thread is first if it can run
_STDERR = 2


@contextlib.contextmanager
def watching_for_stuck_loop(config: ServerConfig) -> Iterator[None]:
    """Watch the running event loop for the duration of the block."""
    if not config.exit_when_stuck:
        with watchdog.watching_loop(partial(_log, config, "restart the node")):
            yield
        return
    with _exiting_if_native_code_spins() as postpone, watchdog.watching_loop(partial(_exit, config), postpone):
        yield


def _log(config: ServerConfig, consequence: str, stack: str) -> None:
    message = f"the event loop has used {watchdog.STUCK_CPU_S:g} s of CPU time in one iteration; {consequence}"
    logs.error("loop-stuck", node=config.node, message=message, stack=stack)


def _exit(config: ServerConfig, stack: str) -> None:
    try:
        _log(config, "the node exits", stack)
        logs.flush()
    finally:
        os._exit(EXIT_CODE)


@contextlib.contextmanager
def _exiting_if_native_code_spins() -> Iterator[Callable[[], None]]:
    """Yield a call that the watchdog's thread must repeat, or else the process prints all stacks and ends.

    Native code that keeps the GIL stops that thread too. So this uses a timer of the process's CPU time, whose signal
    runs no Python, and then ends the process.
    """
    faulthandler.register(signal.SIGVTALRM, _STDERR, chain=True)

    def postpone() -> None:
        signal.setitimer(signal.ITIMER_VIRTUAL, NATIVE_FACTOR * watchdog.STUCK_CPU_S)

    try:
        yield postpone
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        faulthandler.unregister(signal.SIGVTALRM)
