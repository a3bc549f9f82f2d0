"""Operating system threads that also work after gevent has patched the standard library.

The client's event loop must not run in a greenlet. A task that computes would stop its heartbeats, and every other
greenlet would see a running event loop, which breaks ``asyncio.run`` and Django's ORM.
"""

import asyncio
import importlib
import importlib.util
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from corgi.base.errors import CorgiError


def uses_gevent() -> bool:
    """Return whether gevent has replaced threads with greenlets. Raises "invalid-configuration" under eventlet."""
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet is not None and eventlet.is_monkey_patched("thread"):
        raise CorgiError("invalid-configuration", "eventlet is not supported", hint="use gevent or threads")
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("socket") or monkey.is_module_patched("threading"))


def start_thread(run: Callable[[], None], *, green: bool) -> None:
    """Start a daemon thread of the operating system."""
    if green:
        sys.modules["gevent.monkey"].get_original("_thread", "start_new_thread")(run, ())
    else:
        threading.Thread(target=run, name="corgi-client", daemon=True).start()


def greenlet_starter() -> Callable[[Callable[[], None]], None]:
    """Return a function with which any thread can start a greenlet in the calling thread."""
    gevent = importlib.import_module("gevent")
    return partial(gevent.get_hub().loop.run_callback_threadsafe, gevent.spawn)


def new_event_loop(*, green: bool) -> asyncio.AbstractEventLoop:
    """Return uvloop's event loop if it is installed, and otherwise asyncio's.

    Under gevent it is always asyncio's, because only that one yields to the thread's greenlets.
    """
    if green or importlib.util.find_spec("uvloop") is None:
        return asyncio.SelectorEventLoop()
    loop: asyncio.AbstractEventLoop = importlib.import_module("uvloop").new_event_loop()
    return loop


class GreenletWaiter:
    """A `Waiter` that blocks only the calling greenlet."""

    __slots__ = ("_event", "_watcher")

    def __init__(self) -> None:
        self._event: Any = importlib.import_module("gevent.event").Event()
        self._watcher: Any = importlib.import_module("gevent").get_hub().loop.async_()
        self._watcher.start(self._event.set)

    def wake(self) -> None:
        if (watcher := self._watcher) is not None:
            watcher.send()

    def wait(self, timeout_s: float | None) -> bool:
        return bool(self._event.wait(timeout_s))

    def close(self) -> None:
        watcher, self._watcher = self._watcher, None
        watcher.stop()
