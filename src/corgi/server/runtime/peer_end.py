"""One connection to another node: its handshake, and the frames that follow.

Both sides send a PeerHello and reject a mismatch with an error message. A second process with the same node id is
detected as follows:

1. It dials or knocks, and its PeerHello shows a different process than the existing link's.
2. It is kept waiting while the existing link is pinged.
3. If that link closes, the node has simply restarted.
4. If it answers, both processes are running. The new one is refused and stops.

On a TLS connection, each side's certificate must have the name that is bound to its node id. The dialling side checks
that before it sends anything.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Protocol

import msgspec

from corgi.base.cluster.command import Buffer
from corgi.base.cluster.incarnation import EARLIER_RELEASE
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import NodeId
from corgi.base.levels import Level
from corgi.base.limits import FRAME_BYTES_MAX, MIB
from corgi.base.ports import Message
from corgi.broker.membership.node_names import NodeNames
from corgi.broker.options import NodeOptions
from corgi.core.paxos.catalog import PEER_TYPES, PEER_VERSION_MIN
from corgi.core.paxos.messages import Accept, Accepted, PeerMessage, Round
from corgi.core.paxos.node_messages import Heartbeat, Knock, PeerHello
from corgi.server.runtime.connection import FrameConnection
from corgi.server.runtime.founding import FoundingDriver
from corgi.server.runtime.handshake import FOUND, KNOCK, check_hello, outdated_node
from corgi.wire.codec import Codec
from corgi.wire.frame import Frame, encode_frame
from corgi.wire.messages import ErrorReply, Ping, Pong
from corgi.wire.receiver import Receiver
from corgi.wire.session import encode_error, is_outdated_node

OUTPUT_MAX = 2**62  # effectively unlimited: a peer that reads is never disconnected
EAGER_BYTES = 4 * MIB  # a peer's frame is allocated in full up to this size

_CODEC: Codec[msgspec.Struct] = Codec({**PEER_TYPES, ErrorReply.TYPE: ErrorReply, Ping.TYPE: Ping, Pong.TYPE: Pong})
_USUAL = frozenset({Accept, Accepted, Round})


class PeerEvents(Protocol):
    """Receives peer events. Implemented by the driver."""

    def peer_connected(self, peer: NodeId, incarnation: bytes, version: int) -> None: ...

    def peer_lost(self, peer: NodeId) -> None: ...

    def peer_message(self, peer: NodeId, message: PeerMessage, payload: memoryview) -> None:
        """Raises CorgiError for an invalid message, which closes the link."""
        ...

    def heartbeat(self, peer: NodeId, message: Heartbeat) -> None: ...


class LinkTable(Protocol):
    """The node's links, as one connection uses them. ``Peers`` documents the members."""

    events: PeerEvents
    options: NodeOptions
    level: Level
    gate: FoundingDriver
    names: NodeNames
    displaced: Callable[[CorgiError], None]
    removed: bool

    def hello(self, purpose: str, target: int = 0) -> PeerHello: ...

    def authenticate(self, connection: FrameConnection, hello: PeerHello) -> None: ...

    def of_other_process(self, hello: PeerHello) -> list[PeerEnd]: ...

    def on_knock(self, peer: NodeId, address: tuple[str, int], origin: str) -> None: ...

    def established(self, end: PeerEnd, hello: PeerHello, version: int) -> None: ...

    def broken(self, end: PeerEnd) -> None: ...

    def refused(self, end: PeerEnd, error: CorgiError, *, by_other: bool = False) -> None: ...

    def ended(self, end: PeerEnd) -> None: ...


class PeerEnd:
    """This node's end of one peer connection, and the owner of its frames."""

    __slots__ = (
        "_peers",
        "_rivals",
        "_sent",
        "_stuck",
        "asked",
        "connection",
        "greeted",
        "hello",
        "lost",
        "peer",
        "purpose",
        "silent",
        "up",
    )

    def __init__(self, peers: LinkTable, connection: FrameConnection, peer: NodeId | None, purpose: str | None) -> None:
        """Take over a connection. If it is inbound, ``peer`` and ``purpose`` are None until its PeerHello arrives."""
        connection.owner = self
        connection.output_max = OUTPUT_MAX
        receiver = connection.receiver
        assert isinstance(receiver, Receiver)
        receiver.eager_bytes = EAGER_BYTES
        receiver.header_bytes_max = FRAME_BYTES_MAX
        self._peers = peers
        self.connection = connection
        self.peer = peer
        self.purpose = purpose
        self.hello: PeerHello | None = None
        self.up = False
        self.asked = False  # a heartbeat or ping was sent, and nothing has arrived since
        self.silent = 0  # checks since then
        self._sent = 0  # bytes sent as of the last check
        self._stuck = 0
        self._rivals: deque[PeerEnd] = deque()  # competing connections, each waiting for a Pong on this link
        loop = asyncio.get_running_loop()
        self.greeted: asyncio.Future[CorgiError | None] = loop.create_future()
        self.lost: asyncio.Future[None] = loop.create_future()

    def put(self, message: Message, payload: Buffer = b"") -> None:
        """Queue a message, to be sent at the end of this loop iteration."""
        size = len(payload)
        frame = encode_frame(message.TYPE, message, 0, size)  # type: ignore[arg-type]
        self.connection.outbox.put(frame, (payload,) if size else ())
        self.connection.written()

    def frame_received(self, frame: Frame) -> None:
        try:
            message = _CODEC.decode(frame)
            if type(message) in _USUAL and self.up and self.peer is not None:
                self.asked = False
                self.silent = 0
                self._peers.events.peer_message(self.peer, message, frame.payload)  # type: ignore[arg-type]
            elif type(message) is ErrorReply:
                self._on_refusal(message)
            elif self.up:
                self._message(message, frame.payload)
            elif type(message) is Knock and self.hello is not None and self.purpose == KNOCK:
                self._peers.on_knock(self.hello.node, (message.host, message.port), self.connection.host)
                self.connection.abort()
            elif type(message) is PeerHello and self.hello is None:
                self._greet(message)
            else:
                raise CorgiError("malformed-frame", "a peer connection must start with a PeerHello")
        except CorgiError as error:
            self.protocol_failed(error)

    def protocol_failed(self, error: CorgiError) -> None:
        """Send the error and close the connection."""
        self._peers.refused(self, error)
        self.connection.outbox.put(encode_error(0, error))
        self.connection.close()
        self._down(error)

    def secured(self, certificate: str) -> None:
        """Verify the certificate of the node that was dialled, before the PeerHello is sent."""
        assert self.peer is not None
        self.connection.secured(certificate)
        try:
            self._peers.names.check(self.peer, certificate)
        except CorgiError as error:
            self.tls_failed(error)

    def tls_failed(self, error: CorgiError) -> None:
        """Close a dialled connection whose TLS handshake failed."""
        self._peers.refused(self, error)
        self.connection.abort()
        self._down(error)

    def output_drained(self) -> None: ...

    def output_overflowed(self) -> None: ...

    def count_stalls(self) -> int:
        """Return the number of consecutive checks in which the peer read none of the pending output."""
        sent = self.connection.sent()
        before = self._sent
        self._sent = sent
        self._stuck = self._stuck + 1 if sent == before and self.connection.waiting() else 0
        return self._stuck

    def connection_lost(self) -> None:
        self._down(None)
        if not self.lost.done():
            self.lost.set_result(None)
        self._peers.ended(self)

    def contest(self, rival: PeerEnd) -> None:
        """Hold back another process with this link's node id until a ping shows whether this one is alive."""
        self._rivals.append(rival)
        self.asked = True
        self.put(Ping())

    def resume(self) -> None:
        """Continue a handshake that was held back."""
        if self.hello is not None and not (self.connection.closed or self.connection.ending):
            try:
                self._greet(self.hello)
            except CorgiError as error:
                self.protocol_failed(error)

    def _greet(self, message: PeerHello) -> None:
        options = self._peers.options
        dialled = self.peer is not None
        self.hello = message
        level = self._peers.level
        if not dialled:
            self._peers.authenticate(self.connection, message)
        version = check_hello(options, message, expected=self.peer, purpose=self.purpose, level=level)
        self._peers.gate.heard(message)
        if message.purpose == FOUND:
            if not dialled:
                self.put(self._peers.hello(FOUND))
            if not self.greeted.done():  # it is cancelled if the node is stopping
                self.greeted.set_result(None)
            self.connection.close()
            return
        self._check_history(message, dialled=dialled)
        for link in self._peers.of_other_process(message):
            if not dialled:
                link.contest(self)
                return
            link.connection.abort()  # another process now has its address
        self.peer = message.node
        self.purpose = message.purpose
        if not dialled:
            self.put(self._peers.hello(message.purpose))
        self.up = message.purpose != KNOCK
        if not self.greeted.done():
            self.greeted.set_result(None)
        if self.up:
            self._peers.established(self, message, version)

    def _check_history(self, message: PeerHello, *, dialled: bool) -> None:
        """Refuse a node of another incarnation. It first receives this node's, which may fence it."""
        try:
            self._peers.gate.founding.check_link(message.node, message.founding or EARLIER_RELEASE)
        except CorgiError:
            if not dialled:
                self.put(self._peers.hello(message.purpose))
            raise

    def _message(self, message: msgspec.Struct, payload: memoryview) -> None:
        assert self.peer is not None
        self.asked = False
        self.silent = 0
        if isinstance(message, Heartbeat):
            self._peers.events.heartbeat(self.peer, message)
        elif isinstance(message, PeerMessage) and not isinstance(message, PeerHello):
            self._peers.events.peer_message(self.peer, message, payload)
        elif type(message) is Ping:
            self.put(Pong())
        elif type(message) is Pong and self._rivals:
            here = self._peers.options.node
            there = self.connection.remote
            what = f"node {self.peer} is already running: node {here} has a link to it at {there}"
            if not (rival := self._rivals.popleft()).connection.closed:
                rival.protocol_failed(CorgiError("node-id-in-use", what))
        else:
            raise CorgiError("malformed-frame", "unexpected message after the handshake")

    def _on_refusal(self, reply: ErrorReply) -> None:
        """Handle a refusal from the peer, which then closes the connection."""
        error = error_from_number(reply.error, reply.message)
        if is_outdated_node(reply, PEER_VERSION_MIN):
            error = outdated_node(self.peer)
        self._peers.refused(self, error, by_other=True)
        self.connection.abort()
        if error.code == "node-id-in-use" and self.hello is None:
            self._peers.displaced(error)
        if error.code == "node-removed" and self.hello is None:
            self._peers.removed = True
        self._down(error)

    def _down(self, error: CorgiError | None) -> None:
        if not self.greeted.done():
            self.greeted.set_result(error or CorgiError("unreachable", "the connection broke before the handshake"))
        if self.up:
            self.up = False
            self._peers.broken(self)
        while self._rivals:
            self._rivals.popleft().resume()
