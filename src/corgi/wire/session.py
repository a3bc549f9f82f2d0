"""The node side of a client connection, without I/O: validates requests and encodes responses and pushes.

The first frame must be a Hello. An invalid request gets its own error response if it has a correlation id and the
framing is intact. Otherwise the connection ends with an ErrorReply with correlation 0. A failed session never recovers.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

from corgi.base.cluster.command import Buffer
from corgi.base.errors import BY_CODE, CorgiError
from corgi.base.ids import NodeId
from corgi.base.limits import FRAME_BYTES_MAX
from corgi.base.ports import Message
from corgi.base.support.tuples import new
from corgi.wire.catalog import REQUESTS
from corgi.wire.codec import Codec
from corgi.wire.frame import Frame, encode_frame
from corgi.wire.messages import (
    NATIVE_VERSION,
    NATIVE_VERSION_MIN,
    Credit,
    ErrorReply,
    Hello,
    HelloReply,
    Produce,
    WireMessage,
)
from corgi.wire.outbox import Outbox

MESSAGE_CHARACTERS_MAX = 1000  # limit on error messages, which may quote client input
OUTDATED_CLIENT = (  # the remedy is in the message, because hints are not sent
    "this SDK, command or gateway is from a release before 0.11.0, which the node does not serve; "
    "upgrade it to the release of the cluster"
)
_VERSIONS_REFUSED = re.compile(r"this node \w+ versions \d+ to (\d{1,9}), the other side \d+ to \d+")
_REQUESTS = Codec(REQUESTS)


class Request(NamedTuple):
    """A validated request with its complete payload. ``correlation`` is 0 if no response is expected."""

    correlation: int
    message: WireMessage
    payload: memoryview


def common_version(ours: tuple[int, int], theirs: tuple[int, int]) -> int:
    """Return the highest version in both (lowest, highest) ranges. Raises "unsupported-version"."""
    version = min(ours[1], theirs[1])
    if version < max(ours[0], theirs[0]):
        raise CorgiError(
            "unsupported-version",
            f"this node supports versions {ours[0]} to {ours[1]}, the other side {theirs[0]} to {theirs[1]}",
        )
    return version


def is_outdated_node(refusal: ErrorReply, version_min: int) -> bool:
    """Return whether a node has refused a handshake because all its protocol versions are below ``version_min``."""
    found = _VERSIONS_REFUSED.fullmatch(refusal.message)
    return found is not None and int(found[1]) < version_min


def encode_error(correlation: int, error: CorgiError) -> bytes:
    """Encode an ErrorReply frame, truncating the message."""
    reply = ErrorReply(BY_CODE[error.code].number, error.message[:MESSAGE_CHARACTERS_MAX])
    return encode_frame(ErrorReply.TYPE, reply, correlation, 0)


class ServerSession:
    """The protocol state of one client connection.

    ``version`` is 0 until the handshake is complete. Responses and pushes collect in ``outbox``.
    """

    __slots__ = ("_cluster", "_failed", "_node", "_software", "incarnation", "outbox", "version")

    def __init__(self, cluster: bytes, node: NodeId, software: str = "", outbox: Outbox | None = None) -> None:
        self._cluster = cluster.hex()
        self._node = node
        self._software = software
        self._failed = False
        self.incarnation: str | None = ""  # see ``HelloReply``
        self.outbox = Outbox() if outbox is None else outbox
        self.version = 0

    def request(self, frame: Frame) -> Request | None:
        """Process one frame. Return its request, or None if the session has already answered it.

        Raises CorgiError if the connection must end. The caller then reports that to the client with ``fail``.
        """
        if self._failed:
            raise CorgiError("closed", "the session has failed")
        if not self.version:
            self._greet(frame)
            return None
        try:
            message = _REQUESTS.decode(frame)
            kind = type(message)
            message.check_payload(frame.payload)
            message.check()
            if kind is Hello:
                raise CorgiError("malformed-frame", "received a second Hello")
        except CorgiError as error:
            if not frame.correlation:
                raise
            self.outbox.put(encode_error(frame.correlation, error))
            return None
        correlation = frame.correlation
        if kind is Credit or (type(message) is Produce and message.acks == 0):
            correlation = 0  # no response is sent
        elif not correlation:
            raise CorgiError("malformed-frame", f"a {kind.__name__} needs a correlation id for its response")
        return new(Request, (correlation, message, frame.payload))

    def reply(self, correlation: int, response: Message, payload: Sequence[Buffer] = ()) -> None:
        """Queue the response to request ``correlation``, or a push if it is 0."""
        size = 0
        for buffer in payload:
            size += len(buffer)
        self.outbox.put(encode_frame(response.TYPE, response, correlation, size), payload)  # type: ignore[arg-type]

    def fail(self, error: CorgiError) -> None:
        """Queue the error that ends the connection, and accept no more requests."""
        if not self._failed:
            self._failed = True
            self.outbox.put(encode_error(0, error))

    def _greet(self, frame: Frame) -> None:
        if frame.type != Hello.TYPE:
            raise CorgiError("malformed-frame", f"a connection starts with a Hello, not with frame type {frame.type}")
        hello = _REQUESTS.decode(frame)
        if not isinstance(hello, Hello):
            raise CorgiError("malformed-frame", "a connection starts with a Hello")
        if hello.version_max < NATIVE_VERSION_MIN:
            raise CorgiError("unsupported-version", OUTDATED_CLIENT)
        version = common_version((NATIVE_VERSION_MIN, NATIVE_VERSION), (hello.version_min, hello.version_max))
        if hello.cluster and hello.cluster != self._cluster:
            raise CorgiError("wrong-cluster", f"this node belongs to cluster {self._cluster}")
        self.version = version
        reply = HelloReply(version, self._cluster, self._node, FRAME_BYTES_MAX, self._software, self.incarnation)
        self.outbox.put(encode_frame(HelloReply.TYPE, reply, frame.correlation, 0))
