"""The native listener: accepts connections from clients and peers, and gives each client a session.

The first frame shows whether a client or a peer has connected. Backpressure bounds each client's memory and keeps it
from delaying others: a client with too many pending requests is paused, and one that does not read its output is paused
and then disconnected. Before the node closes a connection by choice, it answers the writes that it has accepted.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, override

from corgi.base.auth.certificate_times import CertificateTimes
from corgi.base.auth.sasl import TOKEN_BYTES_MAX
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError, InvariantError
from corgi.base.ids import NodeId
from corgi.base.limits import (
    CLIENT_DRAIN_S,
    CLIENT_OUTPUT_HIGH,
    CLIENT_OUTPUT_MAX,
    CLIENT_PENDING_BYTES,
    CLIENT_PENDING_REQUESTS,
    FRAME_BYTES_MAX,
    HELLO_BYTES_MAX,
)
from corgi.base.ports import ClientSession, Message
from corgi.broker.users.guard import Guard
from corgi.broker.users.service import Users
from corgi.core.paxos.node_messages import PeerHello
from corgi.server.runtime.client_limit import ClientLimit
from corgi.server.runtime.connection import FrameConnection, Hold
from corgi.server.runtime.listening import STALL_S, Listening, StallTimer
from corgi.server.runtime.turn import Turn
from corgi.wire.frame import Frame
from corgi.wire.group_messages import GroupHeartbeat
from corgi.wire.lookup_messages import LookUpKey
from corgi.wire.messages import Fetch, LeaderChanged, Metadata, Ping, Produce, Subscribe, WireMessage
from corgi.wire.poll_messages import Poll
from corgi.wire.queue_messages import Work
from corgi.wire.receiver import Receiver, Scratch
from corgi.wire.session import ServerSession, encode_error
from corgi.wire.trace_messages import ReadEvents
from corgi.wire.user_messages import Login

HELLO_S = 10.0  # time allowed for the handshake, and then for a required login
# Without a majority, publishes stay unanswered. A client's whole buffer must fit, or its Spool requests are never read.
OUTAGE_FACTOR = 8
# A closing connection neither waits for these requests nor answers them. They write nothing, or wait by design.
_ABANDONED = frozenset(
    request.TYPE for request in (Fetch, Poll, LookUpKey, ReadEvents, Subscribe, GroupHeartbeat, Ping, Login)
)
_SESSIONS = (Work.TYPE, GroupHeartbeat.TYPE)
_BROKEN_PROTOCOL = ("malformed-frame", "frame-too-large")
_SIGN_OF_LIFE = LeaderChanged(())

logger = logging.getLogger("corgi.net")


class ClientEvents(Protocol):
    """Receives the listener's client events. Implemented by the driver; no method raises."""

    def client_request(
        self, session: ClientSession, correlation: int, message: WireMessage, payload: memoryview
    ) -> None: ...

    def client_closed(self, session: ClientSession) -> None: ...

    def client_drained(self, session: ClientSession) -> None: ...


class PeerAcceptor(Protocol):
    """Takes over connections that come from a peer."""

    def accept(self, connection: FrameConnection, frame: Frame) -> None: ...


@dataclass(frozen=True, slots=True)
class ListenerStatistics:
    """Totals since the start, and the current connections. ``output_bytes`` is output that clients have not read."""

    connections: int
    clients: int
    strangers: int
    output_bytes: int
    accepted: int
    refused: int
    cut_off: int


class ClientPort:
    """One client connection: implements the broker's ``ClientSession`` port and owns the connection's frames."""

    __slots__ = (
        "_connection",
        "_ending",
        "_events",
        "_guard",
        "_known",
        "_last_publish",
        "_listener",
        "_pending",
        "_pending_bytes",
        "_pending_factor",
        "_session_s",
        "_since",
        "_ticks",
        "_unread",
        "_watches",
        "closed",
        "session",
    )

    def __init__(self, connection: FrameConnection, listener: Listener) -> None:
        self._connection = connection
        self._listener = listener
        self._events = listener.events
        self._ticks = listener.ticks
        self._last_publish = 0  # its correlation id
        self._pending: dict[int, tuple[int, int]] = {}  # payload size and type of each request, by correlation id
        self._ending: CorgiError | None = None  # the error that closes the connection once nothing is pending
        self._pending_bytes = 0
        self._pending_factor = 1  # multiplies the limits of pending requests
        self.session = ServerSession(listener.cluster, listener.node, listener.software, connection.outbox)
        self.session.incarnation = listener.incarnation
        self._known = False  # the broker has received a request from it
        self._watches = False  # it has asked for pushes about leaders
        self.closed = False
        self._unread = StallTimer()
        self._session_s = 0.0  # the longest session timeout of its consumers
        self._since: float | None = None  # when it was first found not to have logged in
        self._guard: Guard | None = None  # if set, the broker sees it in place of this port
        if listener.users is not None and listener.users.authority.policy.files.native != "off":
            self._guard = listener.users.guard(self)
            if self._guard.stranger:
                has_providers = bool(listener.users.authority.policy.files.providers)
                self._limit_frames(HELLO_BYTES_MAX + (TOKEN_BYTES_MAX if has_providers else 0))

    # Called by the broker

    @property
    def certificate(self) -> str:
        """The name in the client's verified certificate, or "" if it presented none."""
        return self._connection.certificate

    @property
    def certificate_times(self) -> CertificateTimes:
        return self._connection.certificate_times

    def reply(self, correlation: int, response: Message, payload: Sequence[Buffer] = ()) -> None:
        if not correlation:
            return  # the request needs no response
        pending = self._pending.pop(correlation, None)
        if pending is None and self._ending is not None:
            return
        if pending is not None:
            self._pending_bytes -= pending[0]
            if self._pending_bytes <= CLIENT_PENDING_BYTES * self._pending_factor // 2:
                self._connection.release(Hold.PENDING)
        if not self.closed:
            self.session.reply(correlation, response, payload)
            self._connection.written()
            if self._ending is not None and not self._pending:
                self._close(self._ending)

    def push(self, message: Message, payload: Sequence[Buffer]) -> None:
        if not self.closed and self._ending is None:
            self.session.reply(0, message, payload)
            self._connection.written()

    def buffered(self) -> int:
        """A closing connection seems full, so that nothing more is delivered to it."""
        return self._connection.buffered() if self._ending is None else CLIENT_OUTPUT_HIGH

    def pause(self) -> None:
        """Stop reading until ``resume``. This is backpressure for requests that have no response to count."""
        self._connection.hold(Hold.ASKED)

    def resume(self) -> None:
        self._connection.release(Hold.ASKED)

    def fail(self, error: CorgiError) -> None:
        if self.closed:
            return
        logger.warning("client %s: %s", self._connection.remote, error.message)
        self._end(error)

    # Called by the guard

    @property
    def remote(self) -> str:
        return self._connection.remote

    def admit(self) -> None:
        self._limit_frames(FRAME_BYTES_MAX)

    def throttle(self, paused: bool) -> None:
        (self._connection.hold if paused else self._connection.release)(Hold.QUOTA)

    def _limit_frames(self, bytes_max: int) -> None:
        assert isinstance(self._connection.receiver, Receiver)
        self._connection.receiver.limit_frames(bytes_max)

    # Called by the connection

    def frame_received(self, frame: Frame) -> None:
        if frame.type == Produce.TYPE:
            overlaps = self._last_publish in self._pending
            self._last_publish = frame.correlation
            if overlaps or self._ticks.busy:
                self._ticks.publish_received(self, frame, overlaps=overlaps)
                return
        if self._ticks.busy:
            self._ticks.other_received(self, frame)
        else:
            self.start_request(frame)

    def start_request(self, frame: Frame) -> None:
        if self.closed or self._ending is not None:
            return  # its guard is gone, or no longer valid
        session = self.session
        try:
            request = session.request(frame)
        except CorgiError as error:
            self._refuse(error)
            return
        if request is None:
            self._connection.written()
            return
        correlation, message, payload = request
        if self._connection.buffered() >= CLIENT_OUTPUT_HIGH:
            self._connection.hold(Hold.OUTPUT)
        if correlation in self._pending:
            self._refuse(CorgiError("malformed-frame", f"correlation id {correlation} is already in use"))
            return
        if correlation:
            size = len(payload)
            self._pending[correlation] = (size, frame.type)
            self._pending_bytes += size
            if self._has_too_many_pending():
                self._connection.hold(Hold.PENDING)
        if frame.type == Metadata.TYPE and isinstance(message, Metadata) and message.watch:
            self._watches = True
        elif frame.type in _SESSIONS and isinstance(message, Work | GroupHeartbeat):
            self._session_s = max(self._session_s, message.session_ms / 1000)
        if not self._known:
            self._known = True
            if self._guard is None and type(message) is Login and self._listener.users is not None:
                self._guard = self._listener.users.guard(self)
        self._events.client_request(self._guard or self, correlation, message, payload)

    def protocol_failed(self, error: CorgiError) -> None:
        self._ticks.input_ended(self)
        self._refuse(error)

    def output_drained(self) -> None:
        self._connection.release(Hold.OUTPUT)
        if self._known and not self.closed:
            self._events.client_drained(self._guard or self)

    def output_overflowed(self) -> None:
        self._cut_off(f"has more than {CLIENT_OUTPUT_MAX} bytes of unread output")

    def connection_lost(self) -> None:
        self._ticks.input_ended(self)
        self._listener.forget(self._connection)
        self._gone()

    # Called by the listener

    def watch(self, now: float) -> None:
        """Disconnect a client that has read nothing for STALL_S, or is late to log in.

        A consumer with a longer session timeout gets that long, because a disconnect would end its session.
        A paused client gets no answer to its pings. Without a sign of life, it would send its batches again.
        """
        if self._connection.has_backpressure or self._pending_factor > 1:
            self._pending_factor = OUTAGE_FACTOR if self._listener.lacks_majority() else 1
            if self._pending_factor > 1 and not self._has_too_many_pending():
                self._connection.release(Hold.PENDING)
        if self._watches and self._connection.has_backpressure:
            self.push(_SIGN_OF_LIFE, ())
        if self._guard is not None and self._guard.stranger and not self.closed:
            self._since = now if self._since is None else self._since
            if now - self._since > HELLO_S and not self._pending:
                self._refuse(CorgiError("timeout", f"the client did not log in within {HELLO_S:.0f} s"))
        else:
            self._connection.established = True
        if self._unread.seconds(self._connection, now) > (limit_s := max(STALL_S, self._session_s)):
            self._cut_off(f"has read nothing for {limit_s:.0f} s")

    def end(self, error: CorgiError, within_s: float) -> None:
        """Close the connection once its accepted writes are answered, but after ``within_s`` at the latest."""
        if self.closed:
            return
        self._ending = reason = self._ending or error
        self._pending = {key: request for key, request in self._pending.items() if request[1] not in _ABANDONED}
        if self._pending and not (self._guard is not None and self._guard.stranger):
            self._listener.after(within_s, lambda: self._close(reason))
        else:
            self._close(reason)

    def _has_too_many_pending(self) -> bool:
        factor = self._pending_factor
        return (
            self._pending_bytes > CLIENT_PENDING_BYTES * factor
            or len(self._pending) >= CLIENT_PENDING_REQUESTS * factor
        )

    def _cut_off(self, why: str) -> None:
        """Abort the connection without sending an error, which the client would not read."""
        self._listener.cut_off += 1
        logger.warning("client %s %s: disconnected", self._connection.remote, why)
        self._connection.abort()

    def _refuse(self, error: CorgiError) -> None:
        self._listener.count_refusal(self._connection, error)
        self._end(error)

    def _end(self, error: CorgiError) -> None:
        if isinstance(error, InvariantError) or error.code in _BROKEN_PROTOCOL:
            self._close(error)
        else:
            self.end(error, CLIENT_DRAIN_S)

    def _close(self, error: CorgiError) -> None:
        if self.closed:
            return
        self.session.fail(error)
        self._connection.close()
        self._gone()

    def _gone(self) -> None:
        if not self.closed:
            self.closed = True
            if self._guard is not None:
                self._guard.lost()
            if self._known:
                self._events.client_closed(self._guard or self)
            self._guard = None  # it refers to this port


class Unidentified:
    """The owner of a connection until its first frame arrives."""

    __slots__ = ("_connection", "_listener", "since")

    def __init__(self, connection: FrameConnection, listener: Listener, since: float) -> None:
        self._connection = connection
        self._listener = listener
        self.since = since

    def frame_received(self, frame: Frame) -> None:
        connection = self._connection
        is_peer = frame.type == PeerHello.TYPE
        try:
            self._listener.check_encryption(connection)
            if not is_peer:
                self._listener.client_limit.admit(connection)
        except CorgiError as error:
            self.protocol_failed(error)
            return
        if is_peer:
            self._listener.forget(connection)
            self._listener.peers.accept(connection, frame)
            return
        connection.limit_unsent()
        port = ClientPort(connection, self._listener)
        connection.owner, connection.deferrable = port, True
        port.frame_received(frame)

    def protocol_failed(self, error: CorgiError) -> None:
        self._listener.count_refusal(self._connection, error)
        self._connection.outbox.put(encode_error(0, error))
        self._connection.close()

    def output_drained(self) -> None: ...

    def output_overflowed(self) -> None: ...

    def connection_lost(self) -> None:
        self._listener.forget(self._connection)


class Listener(Listening):
    """The node's native port. Connections from peers are handed to ``peers``."""

    def __init__(
        self,
        events: ClientEvents,
        peers: PeerAcceptor,
        turn: Turn,
        scratch: Scratch,
        *,
        cluster: bytes,
        node: NodeId,
        software: str = "corgi",
        client_limit: ClientLimit | None = None,
    ) -> None:
        super().__init__(turn, client_limit or ClientLimit())
        self.events = events
        self.peers = peers
        self.cluster = cluster
        self.node = node
        self.software = software
        self.incarnation: str | None = ""  # see ``HelloReply``
        self.cut_off = 0
        self.users: Users | None = None  # set before the port accepts connections
        self.lacks_majority: Callable[[], bool] = lambda: False  # in any Paxos group of the node
        self._scratch = scratch

    def statistics(self) -> ListenerStatistics:
        clients = sum(isinstance(connection.owner, ClientPort) for connection in self.connections)
        return ListenerStatistics(
            connections=len(self.connections),
            clients=clients,
            strangers=len(self.connections) - clients,
            output_bytes=self.output_bytes(),
            accepted=self.accepted,
            refused=self.refused,
            cut_off=self.cut_off,
        )

    # Called by connections and their owners

    def after(self, delay_s: float, call: Callable[[], None]) -> None:
        """Schedule the end of a connection that waits for its last replies."""
        self._turn.loop.call_later(delay_s, call)

    def count_refusal(self, connection: FrameConnection, error: CorgiError) -> None:
        """Count a connection refused for a protocol error, and log it subject to a rate limit."""
        if error.code != "closed" and self.may_warn():
            logger.warning("connection from %s refused: %s [%s]", connection.remote, error.message, error.code)

    @override
    def make_connection(self) -> FrameConnection:
        connection = FrameConnection(self._turn, self._scratch, CLIENT_OUTPUT_MAX)
        connection.owner = Unidentified(connection, self, self._turn.loop.time())
        return connection

    @override
    def dismiss(self, connection: FrameConnection, error: CorgiError, within_s: float) -> None:
        owner = connection.owner
        if isinstance(owner, ClientPort):
            self.ticks.input_ended(owner)
            owner.end(error, within_s)
        else:
            owner.protocol_failed(error)

    @override
    def check_connection(self, connection: FrameConnection, now: float) -> None:
        owner = connection.owner
        if isinstance(owner, ClientPort):
            owner.watch(now)
        elif isinstance(owner, Unidentified) and self.tls.is_handshaking(connection):
            owner.since = now  # TLS has its own deadline
        elif isinstance(owner, Unidentified) and now - owner.since > HELLO_S:
            connection.abort()
