"""All messages of the native protocol by type, as found in the modules of ``wire`` whose names end in "messages".

Invariant: no two messages have the same type, and every request that is answered has a reply.
"""

import importlib
import pkgutil
from collections.abc import Iterable, Iterator

from corgi import wire
from corgi.base.errors import InvariantError
from corgi.wire.frame import EXTENDED, TYPE_MAX
from corgi.wire.messages import NO_REPLY, REPLY_OFFSET, USUAL_REPLY, WireMessage, WireRequest

Requests = dict[int, type[WireRequest]]
Replies = dict[int, type[WireMessage]]  # and pushes


def reply_of(request: type[WireRequest]) -> type[WireMessage]:
    """Return the class of a request's reply."""
    return REPLIES[_reply_type(request)]


def by_type(messages: Iterable[type[WireMessage]]) -> tuple[Requests, Replies]:
    """Index message classes. Raises InvariantError for a type that is taken or out of range, or a missing reply."""
    requests: Requests = {}
    replies: Replies = {}
    for message in sorted(messages, key=lambda message: message.TYPE):
        if taken := requests.get(message.TYPE) or replies.get(message.TYPE):
            raise InvariantError(f"{taken.__name__} and {message.__name__} both have the type {message.TYPE}")
        is_request_type = not message.TYPE & REPLY_OFFSET
        if message.TYPE == EXTENDED or message.TYPE > TYPE_MAX or is_request_type != issubclass(message, WireRequest):
            raise InvariantError(f"{message.__name__} cannot have the type {message.TYPE}")
        if issubclass(message, WireRequest):
            requests[message.TYPE] = message
        else:
            replies[message.TYPE] = message
    for request in requests.values():
        if request.REPLY_TYPE != NO_REPLY and _reply_type(request) not in replies:
            raise InvariantError(f"{request.__name__} needs a reply with the type {_reply_type(request)}")
    return requests, replies


def _reply_type(request: type[WireRequest]) -> int:
    if request.REPLY_TYPE == USUAL_REPLY:
        return request.TYPE + REPLY_OFFSET
    return request.REPLY_TYPE


def _defined_messages() -> Iterator[type[WireMessage]]:
    """Yield the message classes that have a type. The others are only parts of messages."""
    names = [module.name for module in pkgutil.iter_modules(wire.__path__) if module.name.endswith("messages")]
    for name in names:
        module = importlib.import_module(f"{wire.__name__}.{name}")
        for value in vars(module).values():
            is_message = isinstance(value, type) and issubclass(value, WireMessage)
            if is_message and value.__module__ == module.__name__ and value.TYPE:
                yield value


REQUESTS, REPLIES = by_type(_defined_messages())
