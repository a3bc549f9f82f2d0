"""An app's clients in one process: one for each event loop that calls, and one thread for blocking callers.

Invariant: a forked child never uses, closes or frees its parent's clients, whose sockets it shares. Each use compares
the process ID, because not every fork runs Python's hooks.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import closing
from typing import ClassVar, override

from corgi.client.blocking import green
from corgi.client.blocking.calls import Calls, ThreadWaiter
from corgi.client.blocking.limits import CLOSING, Limit
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.corgi import Connecting, Corgi, connect, options_of, remember_nodes
from corgi.client.lazy_client import LazyClient


class _BorrowedLoop(LoopThread):
    """The running event loop of a worker, for the blocking calls of its handler threads."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.calls = Calls(self.loop, green.GreenletWaiter if green.uses_gevent() else ThreadWaiter, "invalid-argument")
        self.calls.begin()


class GreenLoop(LoopThread):
    """An event loop in a thread of the operating system, although gevent has replaced threads."""

    def __init__(self) -> None:
        with closing(green.GreenletWaiter()) as started:
            green.start_thread(lambda: self._serve(started), green=True)
            started.wait(None)

    def _serve(self, started: green.GreenletWaiter) -> None:
        try:
            self.loop = green.new_event_loop(green=True)
            self.calls = Calls(self.loop, green.GreenletWaiter, "invalid-argument")
        finally:
            started.wake()
        self._run()

    @override
    def close(self, limit: Limit = CLOSING) -> None:
        self.stop()
        self.calls.wait_for_end(limit)


class _Clients:
    """What belongs to one process. ``thread`` has one entry; a dictionary lets racing threads agree without a lock."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.by_loop: dict[asyncio.AbstractEventLoop, LazyClient] = {}
        self.thread: dict[None, LoopThread] = {}
        self.lent: Corgi | None = None


class Link:
    """The way to one cluster. It connects at its first use.

    Attributes:
        default: That of the apps without a connection of their own.
        forced: That of all apps, during a test.
    """

    default: ClassVar[Link]
    forced: ClassVar[Link | None] = None
    _inherited: ClassVar[list[_Clients]] = []

    def __init__(self, connecting: Callable[[], Connecting] = connect) -> None:
        self._connecting = connecting
        self._clients = _Clients()

    @classmethod
    def lending(cls, mq: Corgi) -> Link:
        """Return a link that uses a client in its event loop, which is running, and for blocking callers."""
        remember_nodes(mq)
        link = cls(lambda: Connecting(options_of(mq), mq.endpoint))
        thread = link._clients.thread[None] = _BorrowedLoop()
        thread.calls.options = options_of(mq)
        link._clients.lent = mq
        return link

    async def client(self) -> Corgi:
        """Return the connected client of the running event loop."""
        clients, loop = self._own(), asyncio.get_running_loop()
        if clients.lent is not None and clients.lent._shell.loop is loop:
            return clients.lent
        if (lazy := clients.by_loop.get(loop)) is None:
            for ended in [one for one in list(clients.by_loop) if one.is_closed()]:
                clients.by_loop.pop(ended, None)
            lazy = clients.by_loop[loop] = LazyClient(self._connecting())
        return await lazy.client()

    def thread(self) -> LoopThread:
        """Return the event loop for blocking calls."""
        threads = self._own().thread
        if not threads:
            options = options_of(self._connecting())
            started = GreenLoop() if green.uses_gevent() else LoopThread()
            started.calls.options = options
            if threads.setdefault(None, started) is not started:
                started.stop()
        return threads[None]

    def close(self) -> None:
        """End the thread. The client of any other event loop is closed with that loop."""
        if (thread := self._own().thread.pop(None, None)) is not None:
            thread.close()

    def _own(self) -> _Clients:
        if self._clients.pid != os.getpid():
            self._inherited.append(self._clients)
            self._clients = _Clients()
        return self._clients


Link.default = Link()


def cluster_or_fixture(servers: str | Connecting | None) -> str | Connecting | None:
    """Return the broker of a running test in place of None, which means the environment's cluster."""
    return Link.forced._connecting() if servers is None and Link.forced is not None else servers
