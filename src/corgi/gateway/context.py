"""The state that the handlers of one gateway share."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from litestar.connection import ASGIConnection
from litestar.types import Scope

from corgi.client.corgi import Corgi
from corgi.gateway.callers import credentials_of
from corgi.gateway.feeds import Feeds
from corgi.gateway.leases import Worker
from corgi.gateway.options import GatewayOptions
from corgi.gateway.pool import Caller, ClientPool
from corgi.gateway.protocol import CONNECTION
from corgi.gateway.streams import Stream, Streams

GATEWAY, CALLER, STREAM = "corgi_gateway", "corgi_caller", "corgi_stream"  # keys in scope["state"]
HAND_OVER_S = 3.0


class Gateway:
    """One gateway.

    Attributes:
        options: Its settings.
        pool: Its connections to the cluster.
        stopping: Set when a graceful shutdown begins. Streams must then end.
        streams: Its open event streams, WebSockets and long polls.
        feeds: The subscriptions that they share.
    """

    def __init__(self, options: GatewayOptions) -> None:
        self.options = options
        self.pool = ClientPool(options)
        self.stopping = asyncio.Event()
        self.streams = Streams(options)
        self.feeds = Feeds()
        self._adopted: set[Worker] = set()

    async def client(self, connection: ASGIConnection[Any, Any, Any, Any]) -> Corgi:
        """Return the client of the request's caller. It stays valid until the response, or its stream, has ended.

        Raises:
            CorgiError: `unreachable`, `authentication-failed` or `overloaded`.
        """
        return (await self.caller(connection.scope)).mq

    async def caller(self, scope: Scope) -> Caller:
        """Return the pool's entry for the request's caller, as for ``client``."""
        state = scope["state"]
        if CALLER not in state:
            acquired = await self.pool.acquire(credentials_of(scope))
            if CALLER in state:  # another task of this request was faster
                self.pool.release(acquired)
            else:
                state[CALLER] = acquired
        caller: Caller = state[CALLER]
        return caller

    def open_stream(self, scope: Scope) -> Stream:
        """Register the request as a stream until it has finished. Raises CorgiError "overloaded"."""
        connection = scope["state"][CONNECTION]
        stream = scope["state"][STREAM] = self.streams.open(connection.transport.abort)
        connection.on_lost = stream.end
        if connection.transport.is_closing():
            stream.end()
        return stream

    def adopt(self, worker: Worker, caller: Caller) -> None:
        """Keep a long poll's worker, and its client, until the worker's leases have ended."""

        def closed() -> None:
            self._adopted.remove(worker)
            self.pool.release(caller)

        caller.uses += 1
        worker.on_close = closed
        self._adopted.add(worker)

    def stop(self) -> None:
        """Begin a graceful shutdown."""
        self.stopping.set()
        self.streams.stop()

    async def close(self) -> None:
        """Hand the remaining leases to the cluster, and disconnect from it."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HAND_OVER_S):
                await asyncio.gather(*[worker.hand_over() for worker in self._adopted])
        for worker in list(self._adopted):
            worker.close()
        await self.pool.close()

    def finish(self, scope: Scope) -> None:
        """Release what a request has borrowed."""
        stream = scope["state"].pop(STREAM, None)
        if stream is not None:
            self.streams.close(stream)
        caller = scope["state"].pop(CALLER, None)
        if caller is not None:
            self.pool.release(caller)


def gateway_of(scope: Scope) -> Gateway:
    gateway: Gateway = scope["state"][GATEWAY]
    return gateway
