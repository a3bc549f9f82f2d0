"""The state that the handlers of one gateway share."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from litestar.connection import ASGIConnection
from litestar.types import Scope

from corgi import Corgi
from corgi._internal import start_task
from corgi.gateway.callers import Credentials, credentials_of
from corgi.gateway.feeds import Feeds
from corgi.gateway.limits import DECODED_BYTES_MAX
from corgi.gateway.options import GatewayOptions
from corgi.gateway.pool import Caller, ClientPool
from corgi.gateway.protocol import CONNECTION
from corgi.gateway.renewable import RenewableStreams
from corgi.gateway.schemas.decoder import Decoder
from corgi.gateway.sqs.keys import KeyFile
from corgi.gateway.streams import Stream, Streams

GATEWAY, CALLER, STREAM = "corgi_gateway", "corgi_caller", "corgi_stream"  # keys in scope["state"]
BACKGROUND_S = 3.0  # for background work to end in a graceful shutdown


class Gateway:
    """One gateway.

    Attributes:
        options: Its settings.
        keys: The keys of its SQS access keys, if it has a key file.
        pool: Its connections to the cluster.
        stopping: Set when a graceful shutdown begins. Streams must then end.
        streams: Its open event streams, WebSockets and long polls.
        renewable: Those of them whose token can be replaced.
        feeds: The subscriptions that they share.
        decoder: The console's decoder, if there is a schema registry.
    """

    def __init__(self, options: GatewayOptions) -> None:
        self.options = options
        self.keys = KeyFile(options.key_file) if options.key_file else None
        self.pool = ClientPool(options)
        self.stopping = asyncio.Event()
        self.streams = Streams(options)
        self.renewable = RenewableStreams(self.pool)
        self.feeds = Feeds(options.timeout_s)
        registry = options.schema_registry
        self.decoder = Decoder(registry, text_bytes_max=DECODED_BYTES_MAX) if registry else None
        self._background: set[asyncio.Task[None]] = set()

    async def client(self, connection: ASGIConnection[Any, Any, Any, Any]) -> Corgi:
        """Return the client of the request's caller. It stays valid until the response, or its stream, has ended.

        Raises:
            CorgiError: `unreachable`, `authentication-failed` or `overloaded`.
        """
        return (await self.caller(connection.scope)).mq

    async def caller(self, scope: Scope, credentials: Credentials | None = None) -> Caller:
        """Return the pool's entry for the request's caller, as for ``client``, or for these credentials."""
        state = scope["state"]
        if CALLER not in state:
            acquired = await self.pool.acquire(credentials or credentials_of(scope))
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

    def run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        """Run work that outlasts its request. It should end soon after ``stopping`` is set."""
        task = start_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    def stop(self) -> None:
        """Begin a graceful shutdown."""
        self.stopping.set()
        self.streams.stop()

    async def close(self) -> None:
        """Disconnect from the cluster."""
        if self._background:
            _, late = await asyncio.wait(self._background, timeout=BACKGROUND_S)
            for task in late:
                task.cancel()
        await self.pool.close()
        if self.decoder is not None:
            await asyncio.to_thread(self.decoder.close)
        if self._background:
            await asyncio.wait(self._background)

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
