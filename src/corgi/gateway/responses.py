"""Responses that bypass the framework's encoding: pre-encoded JSON, and server-sent events."""

from collections.abc import Awaitable, Callable
from typing import Any, override

import msgspec
from litestar import Response
from litestar.types import ASGIApp

from corgi.gateway.problems import error_of, problem_of
from corgi.gateway.streams import Stream

KEEP_ALIVE_S = 15.0  # between comments on an idle event stream, so that proxies keep it open
RECONNECT_MS = 1_000
BODY = "corgi_response_body"  # the key in scope["state"] of a coroutine function that sends the rest of the response
_JSON_TYPE = (b"content-type", b"application/json")
_EVENT_HEADERS = (
    (b"content-type", b"text/event-stream; charset=utf-8"),
    (b"cache-control", b"no-store"),
    (b"x-accel-buffering", b"no"),  # for nginx
)


class _Direct[T](Response[T]):
    """A response that is its own ASGI application. ``T`` only describes it in the schema."""

    @override
    def to_asgi_response(self, *_: Any, **__: Any) -> Any:
        return self


class Encoded[T](_Direct[T]):
    """A JSON response for the hot paths."""

    def __init__(self, content: object, status: int = 200) -> None:
        self._content = content
        self._status = status

    async def __call__(self, _scope: Any, _receive: Any, send: Any) -> None:
        await send_json(send, self._content, self._status)


class Handled[T](_Direct[T]):
    """Passes the request to an ASGI function, which saves the framework's injection of arguments."""

    def __init__(self, handler: ASGIApp) -> None:
        self._handler = handler

    @override
    def to_asgi_response(self, *_: Any, **__: Any) -> Any:
        return self._handler


class EventStream[T](_Direct[T]):
    """Server-sent events. An error ends the stream with a ``problem`` event.

    The guard sends the events after the framework has returned, which frees a third of an idle stream's memory.

    Args:
        stream: The open stream.
        first: The ``ready`` event.
        read: Waits up to the given seconds, and returns encoded events, empty bytes, or None to end the stream.
    """

    def __init__(self, stream: Stream, first: bytes, read: Callable[[float], Awaitable[bytes | None]]) -> None:
        self._stream = stream
        self._first = first
        self._read = read

    async def __call__(self, scope: Any, _receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": list(_EVENT_HEADERS)})
        scope["state"][BODY] = self._send_events

    async def _send_events(self, send: Any) -> None:
        data: bytes | None = b"retry: %d\n%b" % (RECONNECT_MS, self._first)
        last = b""
        async with self._stream.running():
            try:
                while data is not None:
                    await self._write(send, data or b":\n\n", more=True)
                    data = b""  # an idle stream must not keep its last messages
                    data = await self._read(KEEP_ALIVE_S)
            except Exception as error:  # noqa: BLE001 - the status line has been sent
                last = event(msgspec.json.encode(problem_of(error_of(error))), name=b"problem")
        await self._write(send, last, more=False)

    async def _write(self, send: Any, data: bytes, *, more: bool) -> None:
        with self._stream.writing():
            await send({"type": "http.response.body", "body": data, "more_body": more})


async def send_json(send: Any, content: object, status: int) -> None:
    body = msgspec.json.encode(content)
    headers = [_JSON_TYPE, (b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


def event(document: bytes, event_id: bytes = b"", *, name: bytes = b"") -> bytes:
    """Encode an event. The document must be compact JSON, which has no line breaks and so cannot forge a field."""
    return b"%b%bdata: %b\n\n" % (name and b"event: %b\n" % name, event_id and b"id: %b\n" % event_id, document)
