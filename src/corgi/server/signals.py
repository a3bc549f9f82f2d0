"""The signals of a daemon: a node, the parent of several nodes, or a gateway.

SIGTERM, SIGINT and SIGQUIT start a graceful shutdown. SIGUSR1 and SIGUSR2, which tools send to rotate logs, are
ignored. So is SIGHUP, since certificates and keys are reloaded whenever they change, unless the daemon's terminal has
closed.
"""

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Iterable, Iterator
from types import FrameType

from corgi.server import logs

Handler = Callable[[int, FrameType | None], object] | signal.Handlers

_STDERR = 2


def _available(*names: str) -> tuple[signal.Signals, ...]:
    """Return those of the named signals that this platform has."""
    return tuple(signal.Signals[name] for name in names if hasattr(signal, name))


STOP = _available("SIGTERM", "SIGINT", "SIGQUIT")
HANGUP = _available("SIGHUP")
UNUSED = _available("SIGUSR1", "SIGUSR2")


@contextlib.contextmanager
def daemon_signals() -> Iterator[None]:
    """Keep the signals that are no request to stop from ending the process."""
    on_hangup = _stop_if_terminal_closed if os.isatty(_STDERR) else signal.SIG_IGN
    with handling(UNUSED, signal.SIG_IGN), handling(HANGUP, on_hangup):
        _restart_system_calls(HANGUP)
        yield


@contextlib.contextmanager
def stop_signals(stop: asyncio.Event) -> Iterator[list[int]]:
    """Set ``stop`` on a signal in STOP. A second one exits immediately, even if the running event loop is blocked.

    It yields a list, which receives the first signal.

    This avoids ``loop.add_signal_handler``: uvloop reports a signal twice if it arrives while another is handled.
    """
    loop = asyncio.get_running_loop()
    received: list[int] = []

    def on_signal(number: int, _frame: FrameType | None) -> None:
        if received:
            logs.warning("stopped-at-once", signal=signal.Signals(number).name)
            os._exit(128 + number)
        received.append(number)
        loop.call_soon_threadsafe(stop.set)

    with handling(STOP, on_signal):
        _restart_system_calls(STOP)
        yield received


@contextlib.contextmanager
def handling(numbers: Iterable[signal.Signals], handler: Handler) -> Iterator[None]:
    """Install a handler for these signals until the block ends."""
    before = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, previous in before.items():
            signal.signal(number, previous)


def _restart_system_calls(numbers: Iterable[signal.Signals]) -> None:
    """Keep these signals from failing the system calls of compiled code with EINTR."""
    if hasattr(signal, "siginterrupt"):
        for number in numbers:
            signal.siginterrupt(number, False)


def _stop_if_terminal_closed(number: int, _frame: FrameType | None) -> None:
    if os.isatty(_STDERR):
        return
    signal.signal(number, signal.SIG_IGN)  # both the shell and the kernel may report the hangup
    os.kill(os.getpid(), signal.SIGTERM)
