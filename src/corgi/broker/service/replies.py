"""Answering a native request with the result of a coroutine."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ports import ClientSession, Message
from corgi.broker.service.scopes import is_refusal
from corgi.wire.messages import ErrorReply

FailureReply = Callable[[int, str], Message]  # makes a reply from an error's number and message


class WithPayload[R](NamedTuple):
    """The result of a handler whose reply has a payload."""

    reply: R
    payload: Sequence[Buffer]


def failure_reply(reply: Any) -> FailureReply:
    """Return the class of a reply if it needs no other fields than ``error`` and ``message``, and else ErrorReply."""
    fields = reply.__struct_fields__
    required = len(fields) - len(reply.__struct_defaults__)
    if fields[:2] == ("error", "message") and required <= 2:
        return reply  # type: ignore[no-any-return]
    return ErrorReply


async def answer(client: ClientSession, correlation: int, handler: Awaitable[Any], failed: FailureReply) -> None:
    """Send the reply that ``handler`` returns, or its error, if the client is still connected."""
    try:
        result = await handler
    except CorgiError as error:
        if not is_refusal(error):
            raise
        result = failed(error.kind.number, error.message)
    if client.closed:
        return
    if isinstance(result, WithPayload):
        client.reply(correlation, result.reply, result.payload)
    else:
        client.reply(correlation, result)
