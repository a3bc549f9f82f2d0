"""The protocol-independent base of listeners: the socket, its connections, and a periodic check of each."""

import asyncio
import errno
from abc import ABC, abstractmethod

from corgi.base.errors import CorgiError
from corgi.base.limits import CLIENT_OUTPUT_LOW
from corgi.server.runtime.client_limit import ClientLimit
from corgi.server.runtime.connection import FrameConnection
from corgi.server.runtime.sweep import sweep
from corgi.server.runtime.ticks import Ticks
from corgi.server.runtime.tls import NodeTls
from corgi.server.runtime.turn import Turn

SWEEP_S = 1.0
STALL_S = 30.0  # a client that reads none of its pending output for this long is disconnected
LEAVING_S = 0.5  # how long a node that stops, or sends its clients away, waits for the replies to accepted requests
CLOSING_S = 0.2  # time for clients to read the last output at shutdown
BACKLOG = 1024  # the kernel's accept queue
WARNINGS_PER_SWEEP = 10  # rate limit on logging refused connections


class StallTimer:
    """Measures how long a client has read none of its pending output."""

    __slots__ = ("_sent", "_since")

    def __init__(self) -> None:
        self._sent = -1
        self._since = 0.0

    def seconds(self, connection: FrameConnection, now: float) -> float:
        """Return the stall time, or 0 while little output is pending."""
        sent = connection.sent() if connection.waiting() >= CLIENT_OUTPUT_LOW else -1
        if sent < 0 or sent != self._sent:
            self._sent, self._since = sent, now
        return now - self._since


class Listening(ABC):
    """A listening socket and its open connections. ``accepted`` is the total number accepted."""

    def __init__(self, turn: Turn, client_limit: ClientLimit) -> None:
        self.where = ("", 0)
        self.accepted = 0
        self.refused = 0
        self.connections: set[FrameConnection] = set()
        self.client_limit = client_limit
        self.tls = NodeTls()  # may be replaced before ``listen``
        self.ticks = Ticks(turn)  # likewise
        self._warned = 0  # since the last sweep
        self._turn = turn
        self._server: asyncio.Server | None = None
        self._sweep: asyncio.TimerHandle | None = None
        self._emptied: asyncio.Future[None] | None = None  # awaited by ``close``

    @abstractmethod
    def make_connection(self) -> FrameConnection:
        """Create a newly accepted connection and its owner."""

    @abstractmethod
    def check_connection(self, connection: FrameConnection, now: float) -> None:
        """Close the connection if it has stalled. Called once a second, unless it is established and keeps up."""

    @abstractmethod
    def dismiss(self, connection: FrameConnection, error: CorgiError, within_s: float) -> None:
        """Close the connection once its accepted requests are answered, but after ``within_s`` at the latest."""

    async def bind(self, host: str, port: int) -> int:
        """Bind the port and return it. Port 0 picks a free one. Connections are accepted only after ``listen``.

        Raises CorgiError "port-in-use", or "invalid-configuration" for an address that is not local.
        """
        try:
            self._server = await self._turn.loop.create_server(
                self._accept, host, port, backlog=BACKLOG, reuse_address=True, start_serving=False
            )
        except (OSError, OverflowError) as error:
            raise _no_port(host, port, error) from error
        self.where = (host, port)
        address: tuple[str, int] = self._server.sockets[0].getsockname()
        return address[1]

    async def listen(self) -> None:
        """Start accepting connections. Raises CorgiError "port-in-use"."""
        assert self._server is not None
        try:
            await self._server.start_serving()
        except OSError as error:
            raise _no_port(*self.where, error) from error
        self._sweep = self._turn.loop.call_later(SWEEP_S, self._sweep_connections)

    def stop_listening(self) -> None:
        """Stop accepting connections. Open ones are not affected.

        A socket accepted in this loop iteration becomes a connection only in the next. asyncio's own loops would leak
        it if the server were closed by then, so closing is deferred.
        """
        server, self._server = self._server, None
        if server is None:
            return
        loop = self._turn.loop
        if not isinstance(loop, asyncio.BaseEventLoop):
            server.close()
            return
        for plug in server.sockets:
            loop.remove_reader(plug.fileno())
        loop.call_soon(loop.call_soon, server.close)

    def dismiss_all(self, error: CorgiError) -> None:
        """Send all clients away within LEAVING_S."""
        for connection in list(self.connections):
            if connection in self.connections:
                self.dismiss(connection, error, LEAVING_S)

    async def close(self) -> None:
        """Answer the accepted requests, and close all connections within LEAVING_S and CLOSING_S."""
        self.stop_listening()
        if self._sweep is not None:
            self._sweep.cancel()
        for _ in range(3):  # wait for the deferred close of the port
            await asyncio.sleep(0)
        self.dismiss_all(CorgiError("closed", "the node is shutting down"))
        if self.connections:
            is_answering = not all(connection.ending for connection in self.connections)
            self._turn.loop.call_later(CLOSING_S + (LEAVING_S if is_answering else 0.0), self.abort)
            self._emptied = self._turn.loop.create_future()
            await self._emptied

    def abort(self) -> None:
        """Abort all connections."""
        self.stop_listening()
        if self._sweep is not None:
            self._sweep.cancel()
        for connection in list(self.connections):
            connection.abort()

    def output_bytes(self) -> int:
        """Return the total output that clients have yet to read."""
        return sum(connection.waiting() for connection in self.connections)

    def forget(self, connection: FrameConnection) -> None:
        """Unregister a connection that has closed or has been handed over."""
        self.connections.discard(connection)
        self.client_limit.closed(connection)
        if not self.connections and self._emptied is not None and not self._emptied.done():
            self._emptied.set_result(None)

    def may_warn(self) -> bool:
        """Count a refusal, and return whether it may be logged."""
        self.refused += 1
        self._warned += 1
        return self._warned <= WARNINGS_PER_SWEEP

    def check_encryption(self, connection: FrameConnection) -> None:
        """Raise CorgiError "tls-required" for a plaintext connection, if the node accepts none."""
        if self.tls.required and not connection.secure:
            raise CorgiError("tls-required", "this node accepts only TLS connections")

    def _accept(self) -> asyncio.BaseProtocol:
        connection = self.make_connection()
        if self._server is None:  # the listener closed after this was accepted
            connection.abort()
            return connection
        self.connections.add(connection)
        self.accepted += 1
        self.client_limit.opened(connection)
        return self.tls.accept(connection, connection.secured)

    def _sweep_connections(self) -> None:
        def check(connection: FrameConnection) -> None:
            if connection in self.connections:
                self.check_connection(connection, self._turn.loop.time())

        self._warned = 0
        sweep(
            [one for one in self.connections if one.kernel_full or one.has_backpressure or not one.established], check
        )
        self._sweep = self._turn.loop.call_later(SWEEP_S, self._sweep_connections)


def _no_port(host: str, port: int, error: Exception) -> CorgiError:
    taken = isinstance(error, OSError) and error.errno == errno.EADDRINUSE
    if taken or "address already in use" in str(error):
        return CorgiError("port-in-use", f"port {port} on {host} is in use by another process")
    return CorgiError("invalid-configuration", f"cannot listen on {host}:{port}: {error}")
