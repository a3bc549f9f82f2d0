"""One request on a connection of its own, for the requests that a node accepts before a login."""

import asyncio

from corgi.base.errors import CorgiError, error_from_number
from corgi.wire.client_session import CallerSession
from corgi.wire.messages import ErrorReply, HelloReply, WireMessage
from corgi.wire.receiver import Scratch


async def exchange[R: WireMessage](
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    software: str,
    request: WireMessage,
    kind: type[R],
    cluster: str = "",
) -> R:
    """Send the handshake and a request, and return the reply of type ``kind``. Raises CorgiError or OSError.

    With ``cluster``, the request is sent only after the node has confirmed that it belongs to that cluster.
    """
    session = CallerSession(Scratch())
    session.hello(software, cluster)
    if not cluster:
        session.request(request)
    writer.writelines(session.outbox.take())
    while session.failure is None:
        buffer = session.get_buffer()
        data = await reader.read(len(buffer))
        if not data:
            raise CorgiError("unreachable", "the connection was closed by the node")
        buffer[: len(data)] = data
        for _, message, _ in session.received(len(data)):
            if isinstance(message, ErrorReply | kind) and (number := getattr(message, "error", 0)):
                raise error_from_number(number, getattr(message, "message", ""))
            if isinstance(message, kind):
                return message
            if cluster and isinstance(message, HelloReply):
                session.request(request)
                writer.writelines(session.outbox.take())
    raise session.failure
