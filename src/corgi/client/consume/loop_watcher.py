"""A thread that notices when handlers block an event loop, and then lets keepers send that loop's heartbeats."""

import asyncio
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from corgi.client.transport.shell import Shell

CHECK_S = 0.25  # between checks of the event loop, or less for short sessions
CHECKS_PER_SESSION = 12


class Keeper(Protocol):
    def check(self) -> None:
        """Act if a heartbeat is overdue. The watcher's thread calls this while the event loop does not respond."""
        ...


NewKeeper = Callable[[Shell], Keeper]

_watchers: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Watcher] = weakref.WeakKeyDictionary()


def watch_loop(shell: Shell, kind: NewKeeper, session_s: float) -> None:
    """Watch the client's event loop until the client is closed. It gets one keeper of each kind."""
    if shell.sibling is not None:
        watcher = _watchers.get(shell.loop)
        if watcher is None or not watcher.add(shell, kind, session_s):
            watcher = _watchers[shell.loop] = _Watcher()
            watcher.add(shell, kind, session_s)
            threading.Thread(target=watcher.run, args=(shell.loop,), name="corgi-leases", daemon=True).start()


def stand_in_for(blocked: Shell) -> Shell:
    """Return an unstarted client of the same cluster, for the running event loop of a keeper's thread."""
    assert blocked.sibling is not None
    shell = blocked.sibling()
    known, routing = blocked.core.routing, shell.core.routing
    routing.cluster, routing.incarnation = known.cluster, known.incarnation  # it must not act in another history
    routing.addresses = known.addresses  # the initial ones may be gone
    return shell


class _Watcher:
    """Watches one event loop. A thread for each of its clients would starve it of the GIL."""

    def __init__(self) -> None:
        self._keepers: dict[tuple[Shell, NewKeeper], Keeper] = {}
        self._lock = threading.Lock()
        self._interval_s = CHECK_S
        self._ended = False

    def add(self, shell: Shell, kind: NewKeeper, session_s: float) -> bool:
        """Return False if the watcher has ended."""
        with self._lock:
            if not self._ended and (shell, kind) not in self._keepers:
                self._keepers[shell, kind] = kind(shell)
            self._interval_s = min(self._interval_s, session_s / CHECKS_PER_SESSION)
            return not self._ended

    def run(self, loop: asyncio.AbstractEventLoop) -> None:
        pause, responded = threading.Event(), threading.Event()
        responded.set()
        while keepers := self._open_keepers(loop):
            if responded.is_set():
                responded.clear()
                with suppress(RuntimeError):  # the loop has just been closed
                    loop.call_soon_threadsafe(responded.set)
            else:
                for keeper in keepers:
                    keeper.check()
            pause.wait(self._interval_s)

    def _open_keepers(self, loop: asyncio.AbstractEventLoop) -> list[Keeper]:
        with self._lock:
            closed = loop.is_closed()
            for shell, kind in [key for key in self._keepers if closed or key[0].core.closed]:
                del self._keepers[shell, kind]
            self._ended = not self._keepers
            return list(self._keepers.values())
