"""Limits on HTTP connections that uvicorn does not have: on the size of a request's head, and on slow senders."""

import asyncio
from collections.abc import Callable
from typing import override

import msgspec
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from corgi.base.errors import CorgiError
from corgi.gateway.limits import HEAD_BYTES_MAX
from corgi.gateway.problems import PROBLEM_JSON, problem_of

CONNECTION = "corgi_connection"  # the key in scope["state"] of the request's protocol
_PIECE_BYTES = HEAD_BYTES_MAX // 4


class LimitedProtocol(HttpToolsProtocol):
    """See the module. ``on_lost`` is called when the connection ends, unless it has become a WebSocket."""

    # Some of uvicorn's attributes are listed too: with more than 30 others, each instance would need a 1.6 kB dict.
    __slots__ = ("_head_bytes", "_overdue", "app_state", "cycle", "headers", "on_lost", "scope", "transport", "url")

    @override
    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self.on_lost: Callable[[], None] | None = None
        self._head_bytes: int | None = 0  # None while a body is being received
        self._overdue = False  # the last call of `expire` found the connection waiting for its client
        self.app_state = {**self.app_state, CONNECTION: self}

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.app_state = {}
        self.cycle = self.scope = None  # type: ignore[assignment]  # the last request refers to this protocol
        if self.on_lost is not None:
            self.on_lost()

    @override
    def data_received(self, data: bytes | memoryview) -> None:
        # A head is fed in pieces, so that a large read does not count the body that follows it.
        while self._head_bytes is not None and len(data) > _PIECE_BYTES and self.transport.get_protocol() is self:
            self._feed(data[:_PIECE_BYTES])
            data = data[_PIECE_BYTES:]
        self._feed(data)

    @override
    def on_headers_complete(self) -> None:
        self._head_bytes, self._overdue = None, False
        super().on_headers_complete()

    @override
    def on_message_complete(self) -> None:
        self._head_bytes, self._overdue = 0, False
        super().on_message_complete()

    @override
    def handle_websocket_upgrade(self) -> None:
        self._head_bytes = None
        super().handle_websocket_upgrade()

    def expire(self) -> None:
        """Drop the connection if it has been waiting for the same request's head, or its body, since the last call."""
        idle = getattr(self.cycle, "response_complete", True)  # there is no cycle before the first request
        idle = idle or self._head_bytes is None
        if idle and self._overdue:
            self.transport.abort()
        self._overdue = idle

    def _feed(self, data: bytes | memoryview) -> None:
        if self.transport.is_closing():
            return
        if self._head_bytes is not None:
            self._head_bytes += len(data)
        super().data_received(data)
        if self._head_bytes is not None and self._head_bytes > HEAD_BYTES_MAX:
            message = f"the request line and headers exceed the limit of {HEAD_BYTES_MAX} bytes"
            self._refuse(b"413 Content Too Large", CorgiError("request-too-large", message))

    @override
    def send_400_response(self, msg: str) -> None:
        self._refuse(b"400 Bad Request", CorgiError("invalid-argument", "the request is not valid HTTP"))

    def _refuse(self, status: bytes, error: CorgiError) -> None:
        body = msgspec.json.encode(problem_of(error))
        head = b"HTTP/1.1 %b\r\ncontent-type: %b\r\ncontent-length: %d\r\nconnection: close\r\n\r\n"
        self.transport.write(head % (status, PROBLEM_JSON.encode(), len(body)) + body)
        self.transport.close()
