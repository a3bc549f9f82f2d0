"""The direct lines of one client: at most one to each node, open only while blocking callers use it (ADR 86).

A thread owns a line from ``take`` until ``give_back``. All other methods run in the event loop's thread.
"""

import asyncio
import socket
from collections.abc import Coroutine
from contextlib import suppress
from math import inf
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.client.core.links import Link
from corgi.client.tasks import start_task
from corgi.client.transport.dialing import Connector
from corgi.client.transport.direct_line import DirectLine
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.user_messages import WhoAmI, WhoAmIReply

IDLE_S = 15.0  # an unused line is closed after one to two such periods, before a firewall may forget it
REDIAL_S = 60.0  # after a line could not be opened
WAIT_SHARE = 0.5  # of the hedging timeout, for which a caller waits before the event loop takes over


async def may_have_connection_quota(shell: Shell) -> bool:
    """Return whether the client's user has a quota of connections, or the node is too old to say."""
    if not shell.core.credentials.are_used:
        return False
    identity = await ask_for(shell, WhoAmI(), WhoAmIReply)
    return identity.connections_max != 0


class DirectLines:
    """``wait_s`` is the longest time for which a line blocks a caller."""

    def __init__(self, shell: Shell) -> None:
        self.wait_s = WAIT_SHARE * shell.options.hedge_s
        self._shell = shell
        self._open: dict[NodeId, DirectLine] = {}
        self._free: dict[object, DirectLine] = {}  # each line under itself
        self._used: set[DirectLine] = set()  # since the last sweep
        self._dial_at: dict[NodeId, float] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._sweep: asyncio.TimerHandle | None = None

    # In any thread

    def take(self, line: object) -> DirectLine | None:
        """Return the line if it is free, and if the client's own link to its node is sound."""
        taken = self._free.pop(line, None)
        if taken is None:
            return None
        routing = self._shell.core.routing
        if taken.is_open and routing.links.get(taken.node) is taken.link and taken.node not in routing.suspected:
            self._used.add(taken)
            return taken
        self.give_back(taken)
        return None

    def give_back(self, line: DirectLine) -> None:
        self._free[line] = line
        if not line.is_open:  # checked afterwards, so that either this thread or ``_close`` releases it
            self._release_if_free(line)

    def _release_if_free(self, line: DirectLine) -> None:
        if self._free.pop(line, None) is not None:
            line.release()

    # In the event loop's thread

    def line_to(self, node: NodeId, *, may_dial: bool) -> DirectLine | None:
        """Return the line to a node, or else begin to open it."""
        line = self._open.get(node)
        link = self._shell.core.routing.links.get(node)
        if line is not None and line.is_open and line.link is link:
            return line
        if line is not None:
            self._close(line)
        if may_dial and link is not None and self._shell.loop.time() >= self._dial_at.get(node, 0.0):
            self._dial_at[node] = inf
            self.spawn(self._dial(node, link))
        return None

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine until the client closes."""
        task = start_task(coroutine, loop=self._shell.loop)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        self._shell.on_disconnect[self._close_all] = None

    async def _dial(self, node: NodeId, link: Link) -> None:
        line = None
        with suppress(CorgiError, OSError, UnicodeError, KeyError):  # TimeoutError is an OSError
            async with asyncio.timeout(self._shell.options.connect_timeout_s):
                if await self._may_connect():
                    line = await self._connect(node, link)
        self._dial_at[node] = self._shell.loop.time() + (REDIAL_S if line is None else 0.0)
        if line is not None:
            self._open[node] = self._free[line] = line
            self._used.add(line)
            self._sweep = self._sweep or self._shell.loop.call_later(IDLE_S, self._close_unused)

    async def _may_connect(self) -> bool:
        """A further connection must not use up a user's quota, and a green socket cannot change threads."""
        if socket.socket.__module__ != "socket":
            return False
        return not await may_have_connection_quota(self._shell)

    async def _connect(self, node: NodeId, link: Link) -> DirectLine | None:
        routing = self._shell.core.routing
        sock = await Connector().connect(*routing.addresses[node])
        try:
            line = DirectLine(self._shell, node, link, sock)
        except BaseException:
            sock.close()
            raise
        is_same_node = False
        try:
            hello = await line.greet(self.wait_s)
            if hello is not None and not routing.is_foreign(hello.incarnation):
                is_same_node = (hello.cluster, hello.node) == (routing.cluster, node)
        finally:
            if not is_same_node:
                line.release()
        return line if is_same_node else None

    def _close_unused(self) -> None:
        used, self._used = self._used, set()
        for line in [line for line in self._open.values() if line not in used]:
            self._close(line)
        self._sweep = self._shell.loop.call_later(IDLE_S, self._close_unused) if self._open else None

    def _close(self, line: DirectLine) -> None:
        del self._open[line.node]
        line.retire()
        self._release_if_free(line)

    async def _close_all(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._sweep is not None:
            self._sweep.cancel()
        for line in list(self._open.values()):
            self._close(line)
