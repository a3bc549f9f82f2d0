"""The Kafka listener: accepts connections and gives each an I/O-free session.

A client that does not read its responses is paused and then disconnected. A slowly sent request costs only the bytes
received. A connection that is idle for IDLE_S is closed with a FIN. Connections have no task or timer of their own,
except to delay the response to a failed login, and to limit the wait for their last responses.
"""

import logging
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, override

from corgi.base.auth.credentials import Derivation
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.limits import CLIENT_OUTPUT_HIGH, CLIENT_OUTPUT_MAX
from corgi.broker.kafka import login
from corgi.broker.kafka.context import REQUEST_BYTES_MAX, KafkaContext
from corgi.broker.kafka.receiver import HEADER_BYTES_MIN, TOKEN_BYTES_MIN, KafkaReceiver
from corgi.broker.kafka.session import KafkaSession
from corgi.server.runtime.client_limit import ClientLimit
from corgi.server.runtime.connection import FrameConnection, Hold
from corgi.server.runtime.listening import STALL_S, Listening, StallTimer
from corgi.server.runtime.password_worker import PasswordWorker
from corgi.server.runtime.turn import Turn
from corgi.wire.frame import Frame
from corgi.wire.receiver import Scratch

IDLE_S = 600.0  # Kafka's default idle timeout
LOGIN_S = 15.0  # time allowed for authentication
NONCE_BYTES = 24
_PRODUCE = bytes(2)  # the API key, with which a request starts

logger = logging.getLogger("corgi.kafka")


class ClientEvents(Protocol):
    """Receives a listener's client events. Implemented by the driver; no method raises."""

    def kafka_request(self, session: KafkaSession, request: memoryview) -> None: ...

    def kafka_closed(self, session: KafkaSession) -> None: ...

    def kafka_drained(self, session: KafkaSession) -> None: ...

    def kafka_later(self, session: KafkaSession, call: Callable[[], None]) -> None: ...


@dataclass(frozen=True, slots=True)
class KafkaStatistics:
    """Totals since the start, and the current connections."""

    clients: int
    accepted: int
    refused: int
    cut_off: int
    output_bytes: int


class KafkaPort:
    """One Kafka connection: the transport of its session and the owner of its frames."""

    __slots__ = (
        "_begun_at",
        "_connection",
        "_dismissed",
        "_events",
        "_gone",
        "_heard_at",
        "_listener",
        "_new",
        "_received",
        "_receiver",
        "_ticks",
        "_unread",
        "session",
    )

    def __init__(
        self,
        connection: FrameConnection,
        receiver: KafkaReceiver,
        listener: KafkaListener,
        context: KafkaContext,
        now: float,
    ) -> None:
        self._connection = connection
        self._receiver = receiver
        self._begun_at = now
        self._listener = listener
        self._events = listener.events
        self._ticks = listener.ticks
        self._dismissed = False  # it is closed for no fault of the client
        self._gone = False
        self._new = True  # no request received yet
        self._received = 0
        self._heard_at = now  # when it last sent data or had a request pending
        self._unread = StallTimer()
        self.session = KafkaSession(context, self, listener.name)
        if self.session.login is not None:
            receiver.bytes_min, receiver.bytes_max = TOKEN_BYTES_MIN, login.REQUEST_BYTES_MAX

    # Called by the session

    @property
    def remote(self) -> str:
        return self._connection.remote

    @property
    def certificate(self) -> str:
        """The name in the client's verified certificate, or "" if it presented none."""
        return self._connection.certificate

    def write(self, buffers: Sequence[Buffer]) -> None:
        connection = self._connection
        connection.outbox.put(bytes(buffers[0]), buffers[1:])
        connection.written()
        if connection.buffered() >= CLIENT_OUTPUT_HIGH:
            connection.hold(Hold.OUTPUT)

    def buffered(self) -> int:
        return self._connection.buffered()

    def hold(self) -> None:
        self._connection.hold(Hold.PENDING)

    def release(self) -> None:
        self._connection.release(Hold.PENDING)

    def throttle(self, paused: bool) -> None:
        (self._connection.hold if paused else self._connection.release)(Hold.QUOTA)

    def admit(self) -> None:
        self._receiver.bytes_min, self._receiver.bytes_max = HEADER_BYTES_MIN, REQUEST_BYTES_MAX

    def after(self, delay_s: float, call: Callable[[], None]) -> None:
        self._listener.after(delay_s, lambda: self._later(call))

    def nonce(self) -> str:
        return secrets.token_urlsafe(NONCE_BYTES)

    def derive(self, work: Derivation, then: Callable[[bytes], None]) -> None:
        try:
            self._listener.password_worker.derive(work, lambda result: self._later(lambda: then(result)))
        except CorgiError as error:
            self.session.fail(error)

    def close(self, error: CorgiError) -> None:
        if not self._dismissed:
            self._listener.count_refusal(self._connection, error)
        self._connection.close()
        self._end()

    # Called by the connection

    def frame_received(self, frame: Frame) -> None:
        overlaps = self.session.unanswered_publishes > 0
        if not (overlaps or self._ticks.busy):
            self.start_request(frame)
        elif frame.payload[: len(_PRODUCE)] == _PRODUCE:
            self._ticks.publish_received(self, frame, overlaps=overlaps)
        else:
            self._ticks.other_received(self, frame)

    def start_request(self, frame: Frame) -> None:
        if self._new:
            self._new = False
            connection = self._connection
            self.session.identify(connection.remote, connection.certificate, connection.certificate_times)
            try:
                self._listener.check_encryption(self._connection)
            except CorgiError as error:
                self.close(error)
                return
            try:
                self._listener.client_limit.admit(self._connection)
            except CorgiError as error:
                self.session.refusal = error
        self._events.kafka_request(self.session, frame.payload)

    def protocol_failed(self, error: CorgiError) -> None:
        self._ticks.input_ended(self)
        self.session.fail(error)

    def output_drained(self) -> None:
        self._connection.release(Hold.OUTPUT)
        if not self._gone:
            self._events.kafka_drained(self.session)

    def output_overflowed(self) -> None:
        self._cut_off(f"has more than {CLIENT_OUTPUT_MAX} bytes of unread output")

    def connection_lost(self) -> None:
        self._ticks.input_ended(self)
        self._listener.forget(self._connection)
        self._end()
        del self.session  # it refers to this port

    # Called by the listener

    def watch(self, now: float) -> None:
        """Close the connection if it is stalled, idle or late to authenticate. Called once a second."""
        connection = self._connection
        if connection.bytes_received != self._received or self.session.busy:
            self._received, self._heard_at = connection.bytes_received, now
        if self._unread.seconds(connection, now) > STALL_S:
            self._cut_off(f"has read nothing for {STALL_S:.0f} s")
        elif self.session.is_stranger and now - self._begun_at > LOGIN_S:
            late = f"the client did not authenticate within {LOGIN_S:.0f} s"
            self.session.fail(CorgiError("authentication-failed", late))
        elif now - self._heard_at > IDLE_S:
            connection.close()
            self._end()

    def dismiss(self, error: CorgiError, within_s: float) -> None:
        """Close the connection once its accepted requests are answered, but after ``within_s`` at the latest."""
        self._ticks.input_ended(self)
        self._dismissed = True
        if self.session.busy:
            self._later(lambda: self.session.end(error, within_s))
        else:
            self.session.end(error, within_s)

    def _later(self, call: Callable[[], None]) -> None:
        if not self._gone:
            self._events.kafka_later(self.session, call)

    def _cut_off(self, why: str) -> None:
        self._listener.cut_off += 1
        logger.warning("client %s %s: disconnected", self._connection.remote, why)
        self._connection.abort()

    def _end(self) -> None:
        if not self._gone:
            self._gone = True
            self.session.lost()
            self._events.kafka_closed(self.session)


class KafkaListener(Listening):
    """A port for Kafka clients. ``name`` selects the addresses that are advertised to them."""

    def __init__(
        self,
        name: str,
        events: ClientEvents,
        turn: Turn,
        scratch: Scratch,
        password_worker: PasswordWorker,
        context: Callable[[], KafkaContext],
        client_limit: ClientLimit,
    ) -> None:
        super().__init__(turn, client_limit)
        self.password_worker = password_worker
        self.name = name
        self.events = events
        self.cut_off = 0
        self._scratch = scratch
        self._context = context

    def statistics(self) -> KafkaStatistics:
        return KafkaStatistics(
            clients=len(self.connections),
            accepted=self.accepted,
            refused=self.refused,
            cut_off=self.cut_off,
            output_bytes=self.output_bytes(),
        )

    def count_refusal(self, connection: FrameConnection, error: CorgiError) -> None:
        """Count a connection closed for a client error, and log it subject to a rate limit."""
        if self.may_warn():
            logger.warning("Kafka client %s: %s [%s]", connection.remote, error.message, error.code)

    @override
    def make_connection(self) -> FrameConnection:
        receiver = KafkaReceiver(self._scratch, REQUEST_BYTES_MAX)
        connection = FrameConnection(self._turn, self._scratch, CLIENT_OUTPUT_MAX, receiver)
        connection.owner = KafkaPort(connection, receiver, self, self._context(), self._turn.loop.time())
        return connection

    def after(self, delay_s: float, call: Callable[[], None]) -> None:
        """Schedule the delayed response to a failed login, or the end of a closing connection."""
        self._turn.loop.call_later(delay_s, call)

    @override
    def dismiss(self, connection: FrameConnection, error: CorgiError, within_s: float) -> None:
        owner = connection.owner
        assert isinstance(owner, KafkaPort)
        owner.dismiss(error, within_s)

    @override
    def check_connection(self, connection: FrameConnection, now: float) -> None:
        owner = connection.owner
        assert isinstance(owner, KafkaPort)
        owner.watch(now)
