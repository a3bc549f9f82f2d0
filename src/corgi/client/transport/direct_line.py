"""A connection to a node that a blocking caller drives from its own thread (ADR 86).

It is an ordinary ``Connection``, with TLS and a login, over a socket that the event loop does not watch. The loop
drives it during the handshake, and while it awaits an answer that a caller has stopped waiting for.

Invariant: one thread drives a line at a time. Any thread may call ``retire``.
"""

import asyncio
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, override

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.limits import KIB
from corgi.client.core.links import Address, Answer, Link
from corgi.client.core.routing import Routing
from corgi.client.transport.connection import Connection
from corgi.client.transport.shell import Shell
from corgi.wire.messages import HelloReply, WireMessage
from corgi.wire.receiver import Scratch
from corgi.wire.tls.layer import TlsLayer

READ_BYTES = 32 * KIB


class DirectLine(asyncio.Transport):
    """The transport of a connection, and the owner and core that it reports to.

    Attributes:
        link: The client's own link to the node. The line is used only for as long as that lasts.
        answer: The answer to the latest request, once it has arrived.
        is_open: False once the connection is lost or retired.
    """

    def __init__(self, shell: Shell, node: NodeId, link: Link, sock: socket.socket) -> None:
        super().__init__()
        self.node = node
        self.link = link
        self.answer: Answer | None = None
        self.is_open = True
        self.loop = shell.loop
        self.options = shell.options
        self.tokens = shell.tokens
        self.credentials = shell.core.credentials
        self.routing = Routing()  # the connection records its transfer rate there
        self.dirty: dict[Connection, None] = {}
        self._socket = sock
        self._hello: HelloReply | None = None
        address = shell.core.routing.addresses[node]
        self._connection = Connection(self, address, Scratch(READ_BYTES))
        self._protocol: Any = shell.encrypt(self._connection, address.host)
        if isinstance(self._protocol, TlsLayer):
            self._protocol.use_own_buffer(READ_BYTES)
        self._is_lost = False
        self._fault: Exception | None = None

    async def greet(self, wait_s: float) -> HelloReply | None:
        """Complete the handshake and the login, or return None. ``wait_s`` limits each later ``exchange``."""
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.settimeout(wait_s)
        self._protocol.connection_made(self)
        await self.read_until(lambda: self._hello is not None)
        return self._hello

    def exchange(self, message: WireMessage, payload: bytes) -> Answer | None:
        """Send a request, and block until its answer arrives. Return None if that takes too long."""
        self._request(message, payload)
        while self.answer is None and self._read():
            pass
        if self._fault is not None:
            raise self._fault
        return self.answer

    def _request(self, message: WireMessage, payload: bytes) -> None:
        self.answer = None
        self._connection.request(message, (payload,), self._answered)
        self._connection.write()

    async def read_until(self, is_done: Callable[[], bool]) -> None:
        """Have the event loop read until a condition holds, or the connection is lost."""
        ended: asyncio.Future[None] = self.loop.create_future()

        def read() -> None:
            self._read()
            if (self._is_lost or is_done()) and not ended.done():
                ended.set_result(None)

        if self._is_lost or is_done():
            return
        self.loop.add_reader(self._socket.fileno(), read)
        try:
            await ended
        finally:
            self.loop.remove_reader(self._socket.fileno())

    def retire(self) -> None:
        """End the connection. The thread that drives the line sees that as a loss, and must ``release`` it."""
        self.is_open = False
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def release(self) -> None:
        self.abort()
        self._socket.close()

    def _read(self) -> bool:
        """Read once. Return False after a timeout, or if the connection is lost."""
        if self._is_lost:
            return False
        try:
            count = self._socket.recv_into(self._protocol.get_buffer(-1))
        except OSError as error:
            if _is_from_signal_handler(error):
                raise
            if isinstance(error, TimeoutError):
                return False
            count = 0
        if count:
            self._protocol.buffer_updated(count)
        else:
            self.abort()
        return not self._is_lost

    def _answered(self, answer: Answer, _: memoryview) -> None:
        self.answer = answer

    # The transport

    @override
    def write(self, data: Buffer) -> None:
        try:
            self._socket.sendall(data)
        except OSError as error:
            if _is_from_signal_handler(error):
                raise
            self.abort()

    @override
    def writelines(self, list_of_data: Iterable[Buffer]) -> None:
        self.write(b"".join(list_of_data))

    @override
    def abort(self) -> None:
        self.retire()
        if not self._is_lost:
            self._is_lost = True
            self._protocol.connection_lost(None)

    @override
    def close(self) -> None:
        self.abort()

    @override
    def is_closing(self) -> bool:
        return not self.is_open

    @override
    def get_write_buffer_size(self) -> int:
        return 0

    @override
    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: a line never buffers output."""

    @override
    def pause_reading(self) -> None:
        """Do nothing: a line reads only on request."""

    @override
    def resume_reading(self) -> None:
        """See ``pause_reading``."""

    # The connection's owner and core. A line has no other work, so most events need no action.

    @property
    def core(self) -> DirectLine:
        return self

    def link_up(self, link: Link, hello: HelloReply, address: Address) -> None:
        self._connection.stop_renewing()  # the loop would write while a caller does
        self._hello = hello

    def fail(self, fault: Exception) -> None:
        """Drop the line after an exception. ``exchange`` raises that, since it may be a caller's time limit."""
        self._fault = fault
        self.abort()

    def opened(self, connection: Connection) -> None: ...

    def greeted(self) -> None: ...

    def lost(self, connection: Connection) -> None: ...

    def wake(self) -> None: ...

    def link_lost(self, link: Link, error: CorgiError) -> None: ...

    def link_drained(self, link: Link) -> None: ...

    def dial_failed(self, address: Address, error: CorgiError) -> None: ...

    def pushed(self, link: Link, message: WireMessage, payload: memoryview) -> None: ...


def _is_from_signal_handler(error: OSError) -> bool:
    """Return whether a socket call was ended by Python code, such as an alarm's. Its own errors have no inner frame."""
    return error.__traceback__ is not None and error.__traceback__.tb_next is not None
