"""Running a gateway in an existing event loop, in any thread."""

import asyncio
import contextlib
import errno
import gc
import socket
from collections.abc import AsyncIterator, Iterator
from typing import NamedTuple, override

import uvicorn

from corgi._internal import start_task
from corgi.base.cluster.address import Address
from corgi.base.errors import CorgiError
from corgi.gateway.app import create_app
from corgi.gateway.console.rendering import compile_templates
from corgi.gateway.context import Gateway
from corgi.gateway.guard import Guard
from corgi.gateway.https import Https
from corgi.gateway.limits import BODY_BYTES_MAX, HEAD_TIMEOUT_S
from corgi.gateway.options import GatewayOptions
from corgi.gateway.protocol import LimitedProtocol
from corgi.gateway.root_path import check_unambiguous

BACKLOG = 4_096
KEEP_ALIVE_S = 25  # of an idle connection
CERTIFICATE_CHECK_S = 1.0
SHUTDOWN_S = 5  # for requests in progress
# Net allocations between garbage collections. With Python's default of 700, the objects of every request that waits for
# the cluster are scanned several times.
GC_OBJECTS = 50_000

assert KEEP_ALIVE_S < HEAD_TIMEOUT_S


class Running(NamedTuple):
    """A gateway that accepts requests. ``url`` includes the root path, and has no trailing slash."""

    url: str
    port: int
    gateway: Gateway


@contextlib.asynccontextmanager
async def serve(options: GatewayOptions, *, sock: socket.socket | None = None) -> AsyncIterator[Running]:
    """Serve until the block ends, then shut down gracefully. No signal handlers are installed.

    Args:
        options: The gateway's settings. The cluster need not be running.
        sock: A bound socket to use in place of ``options.port``. It is closed at the end.

    Raises:
        CorgiError: `port-in-use`, `invalid-configuration` for an unusable address, certificate or key file, or
            `invalid-argument` for a root path that collides with a route.
    """
    gateway = Gateway(options)
    with sock or listen(options.host, options.port) as listener:
        app = create_app(gateway)
        check_unambiguous(options.root_path, [route.path for route in app.routes])
        server = _Server(_config(Guard(app, gateway)), _https(options))
        port = listener.getsockname()[1]

        async def run() -> None:  # the lifespan must be entered and left by one task
            async with app.lifespan():
                await server.serve([listener])
                await server.drop_connections()

        serving = start_task(run())
        try:
            await asyncio.wait([serving, server.listening], return_when=asyncio.FIRST_COMPLETED)
            if serving.done():
                serving.result()
            scheme = "http" if options.certificate is None else "https"
            yield Running(f"{scheme}://{Address(options.host, port)}{options.root_path}", port, gateway)
        finally:
            gateway.stop()
            server.should_exit = True
            await asyncio.wait([serving])
        serving.result()


def prepare_process() -> None:
    """Reduce the latency of a gateway that has a process of its own. Call it once, before ``serve``."""
    compile_templates()
    gc.freeze()
    gc.set_threshold(GC_OBJECTS)


def listen(host: str, port: int) -> socket.socket:
    """Return a listening socket. Raises CorgiError "port-in-use" or "invalid-configuration"."""
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.create_server((host, port), family=family, backlog=BACKLOG)
    except (OSError, OverflowError, UnicodeError) as error:
        if isinstance(error, OSError) and error.errno == errno.EADDRINUSE:
            raise CorgiError("port-in-use", f"{Address(host, port)} is in use") from None
        hint = "give an address of this machine as HOST:PORT"
        raise CorgiError(
            "invalid-configuration", f"cannot listen on {Address(host, port)}: {error}", hint=hint
        ) from None
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # accepted sockets inherit it
    return listener


class _Server(uvicorn.Server):
    def __init__(self, config: uvicorn.Config, https: Https | None) -> None:
        super().__init__(config)
        config.ssl = None if https is None else https.context
        self._https = https
        self._refresh_at = 0.0
        self.listening: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._expire_at = 0.0

    @contextlib.contextmanager
    @override
    def capture_signals(self) -> Iterator[None]:
        yield

    @override
    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        self.listening.set_result(None)

    @override
    async def on_tick(self, counter: int) -> bool:
        now = asyncio.get_running_loop().time()
        if self._https is not None and now >= self._refresh_at:
            self._refresh_at = now + CERTIFICATE_CHECK_S
            self._https.refresh()
        if now >= self._expire_at:
            self._expire_at = now + HEAD_TIMEOUT_S
            for connection in list(self.server_state.connections):
                if isinstance(connection, LimitedProtocol):
                    connection.expire()
        return await super().on_tick(counter)

    async def drop_connections(self) -> None:
        """End what the graceful shutdown has left."""
        for connection in list(self.server_state.connections):
            connection.transport.abort()
        if self.server_state.tasks:
            await asyncio.wait(self.server_state.tasks)


def _https(options: GatewayOptions) -> Https | None:
    if options.certificate is None:
        return None
    return Https(str(options.certificate), str(options.private_key or ""), (options.host, *options.allowed_hosts))


def _config(app: Guard) -> uvicorn.Config:
    config = uvicorn.Config(
        app,
        interface="asgi3",
        lifespan="off",
        http=LimitedProtocol,
        ws="websockets-sansio",
        ws_max_size=BODY_BYTES_MAX,
        ws_per_message_deflate=False,
        backlog=BACKLOG,
        timeout_keep_alive=KEEP_ALIVE_S,
        timeout_graceful_shutdown=SHUTDOWN_S,
        proxy_headers=False,
        server_header=False,
        access_log=False,  # URLs can contain tokens
        log_config=None,
    )
    config.load()
    return config
