"""The state that the handlers of one gateway share."""

from __future__ import annotations

import asyncio
from typing import Any

from litestar.connection import ASGIConnection
from litestar.types import Scope

from corgi.client.corgi import Corgi
from corgi.gateway.callers import credentials_of
from corgi.gateway.options import GatewayOptions
from corgi.gateway.pool import Caller, ClientPool

CALLER = "corgi_caller"  # the key of the request's Caller in scope["state"]


class Gateway:
    """One gateway.

    Attributes:
        options: Its settings.
        pool: Its connections to the cluster.
        stopping: Set when a graceful shutdown begins. Streams must then end.
    """

    def __init__(self, options: GatewayOptions) -> None:
        self.options = options
        self.pool = ClientPool(options)
        self.stopping = asyncio.Event()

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

    def finish(self, scope: Scope) -> None:
        """Release what a request has borrowed."""
        caller = scope["state"].pop(CALLER, None)
        if caller is not None:
            self.pool.release(caller)
