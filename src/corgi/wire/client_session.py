"""The client side of a connection, without I/O: encodes requests and decodes responses and pushes.

The caller tracks pending requests, and matches responses by correlation id.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.limits import FRAME_BYTES_MAX
from corgi.wire.catalog import REPLIES, REQUESTS
from corgi.wire.codec import Codec
from corgi.wire.frame import SHORT_TYPE_MAX, encode_frame
from corgi.wire.messages import NATIVE_VERSION, NATIVE_VERSION_MIN, ErrorReply, Hello, HelloReply, WireMessage
from corgi.wire.outbox import Outbox
from corgi.wire.receiver import Receiver, Scratch
lazy from corgi.wire.session import is_outdated_node

CORRELATION_MAX = 2**32 - 1
_REPLIES = Codec(REPLIES)
_UNKNOWN_TYPE = re.compile(r"unknown frame type (\d{1,5})")
OUTDATED_NODE = (
    "the node runs a release before 0.11.0, which this client does not support; "
    "upgrade the nodes first, or use the client of their release"
)


class Answer(NamedTuple):
    """The response to request ``correlation``, or a push (0). The receiver owns ``payload``."""

    correlation: int
    message: WireMessage
    payload: memoryview


class CallerSession:
    """The protocol state of one connection to a node.

    Input works as in ``asyncio.BufferedProtocol``: fill ``get_buffer()``, then call ``received(count)``. Output
    collects in ``outbox``. ``hello`` must be the first request, and ``greeting`` is its response.
    """

    __slots__ = ("_correlation", "_extended", "_failure", "_receiver", "greeting", "outbox")

    def __init__(self, scratch: Scratch) -> None:
        self._receiver = Receiver(scratch, header_bytes_max=FRAME_BYTES_MAX)
        self._correlation = 0
        self._extended: dict[int, int] = {}  # the types of unanswered requests in extended frames, by correlation id
        self._failure: CorgiError | None = None
        self.greeting: HelloReply | None = None
        self.outbox = Outbox()

    def hello(self, software: str = "", cluster: str = "") -> int:
        """Queue the handshake. ``cluster`` is the expected cluster id in hex, or empty for any."""
        return self.request(Hello(NATIVE_VERSION_MIN, NATIVE_VERSION, software, cluster))

    def request(self, message: WireMessage, payload: Sequence[Buffer] = ()) -> int:
        """Queue a request and return its correlation id, which is never 0."""
        self._correlation = correlation = self._correlation % CORRELATION_MAX + 1
        self._put(message, correlation, payload)
        if message.TYPE > SHORT_TYPE_MAX:
            self._extended[correlation] = message.TYPE
        return correlation

    def send_oneway(self, message: WireMessage, payload: Sequence[Buffer] = ()) -> None:
        """Queue a message that has no response: a Credit, or a Produce with ``acks`` 0."""
        self._put(message, 0, payload)

    def get_buffer(self, hint: int = -1) -> memoryview:
        """Return the buffer for the next read. Raises the session's error if it has failed."""
        return self._receiver.get_buffer(hint)

    def received(self, count: int) -> list[Answer]:
        """Process ``count`` new bytes and return the complete responses and pushes, in order.

        Check ``failure`` afterwards: it is set if the node ended the session or sent malformed data.
        """
        answers: list[Answer] = []
        for frame in self._receiver.received(count):
            if self._failure is not None:
                break
            try:
                message = _REPLIES.decode(frame)
            except CorgiError as error:
                if error.code == "unsupported-version" and self.greeting is not None and not frame.correlation:
                    continue  # ignore a push type from a newer release
                self._failure = error
                break
            if type(message) is HelloReply:
                self.greeting = message
            elif type(message) is ErrorReply:
                message = self._explained(message, frame.correlation)
                if not frame.correlation:
                    self._failure = error_from_number(message.error, message.message)
                    break
            if self._extended:
                self._extended.pop(frame.correlation, None)
            answers.append(Answer(frame.correlation, message, frame.payload))
        return answers

    @property
    def failure(self) -> CorgiError | None:
        """The error that ended the session, or None."""
        return self._failure or self._receiver.failure

    def _explained(self, reply: ErrorReply, correlation: int) -> ErrorReply:
        """Add the remedy to an older node's refusal of the handshake, or of a request that it does not know."""
        if is_outdated_node(reply, NATIVE_VERSION_MIN):
            return replace(reply, message=OUTDATED_NODE)
        unknown = _UNKNOWN_TYPE.fullmatch(reply.message)
        if unknown is None or self.greeting is None:
            return reply
        request = REQUESTS.get(self._extended.get(correlation) or int(unknown[1]))
        if request is None:
            return reply
        node = self.greeting.node
        software = self.greeting.software
        release = f"an older release ({software})" if software else "an older release"
        what = f"node {node} runs {release}, which does not support the {request.__name__} request; upgrade that node"
        return replace(reply, message=what)

    def _put(self, message: WireMessage, correlation: int, payload: Sequence[Buffer]) -> None:
        size = 0
        for buffer in payload:
            size += len(buffer)
        self.outbox.put(encode_frame(message.TYPE, message, correlation, size), payload)
