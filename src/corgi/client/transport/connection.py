"""One TCP connection to a node: the asyncio implementation of a link.

The output of one event loop iteration is written with a single call at its end. Large amounts are written earlier, so
that the kernel sends while the publisher continues.
"""

import asyncio
import secrets
from collections.abc import Sequence
from typing import Protocol, cast, override

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.limits import KIB, MIB
from corgi.client.core.links import Address, Done, Link
from corgi.client.core.login import ClientLogin, Credentials
from corgi.client.core.options import ClientOptions
from corgi.client.core.routing import Routing
from corgi.client.transport.faults import guarded
from corgi.wire.client_session import CallerSession
from corgi.wire.messages import ErrorReply, HelloReply, WireMessage
from corgi.wire.receiver import Scratch
from corgi.wire.user_messages import Login, LoginReply
lazy from corgi.client.transport import tcp_state
lazy from corgi.client.transport.token_cache import TokenCache
lazy from corgi.client.transport.token_login import TokenLogin

WRITE_NOW_BYTES = 256 * KIB
WRITE_HIGH = 1 * MIB
WRITE_LOW = 256 * KIB
HELLO_S = 5.0  # for the handshake and the login
NONCE_BYTES = 24
NO_HANDSHAKE = "closed before the handshake; by default, port 7450 is Corgi's native protocol and 9092 is Kafka's"
LOST = "The connection closed before the response arrived; the message may be stored or not."
_NOTHING = memoryview(b"")


class Core(Protocol):
    """The part of ``client.core.client.Client`` that receives the events of links."""

    credentials: Credentials
    routing: Routing

    def link_up(self, link: Link, hello: HelloReply, address: Address) -> None: ...

    def link_lost(self, link: Link, error: CorgiError) -> None: ...

    def link_drained(self, link: Link) -> None: ...

    def dial_failed(self, address: Address, error: CorgiError) -> None: ...

    def pushed(self, link: Link, message: WireMessage, payload: memoryview) -> None: ...


class Owner(Protocol):
    """The ``shell.Shell`` or ``queue_client.QueueClient`` that a connection reports to."""

    loop: asyncio.AbstractEventLoop
    options: ClientOptions
    dirty: dict[Connection, None]

    @property
    def tokens(self) -> TokenCache | None: ...

    @property
    def core(self) -> Core: ...

    def opened(self, connection: Connection) -> None: ...

    def greeted(self) -> None: ...

    def lost(self, connection: Connection) -> None: ...

    def fail(self, fault: Exception) -> None: ...

    def wake(self) -> None: ...


class Connection(asyncio.BufferedProtocol):
    """Serves as a ``Link`` for the client core once the handshake is complete."""

    def __init__(self, shell: Owner, address: Address, scratch: Scratch) -> None:
        self._shell = shell
        self._address = address
        self._session = CallerSession(scratch)
        self._transport: asyncio.Transport | None = None
        self._open: dict[int, Done] = {}  # by correlation id
        self._up = False
        self._login: ClientLogin | None = None
        self._token_login: TokenLogin | None = None
        self._password = ""  # that of its login
        self._closing = False
        self._gone = False
        self._error = CorgiError("unreachable", NO_HANDSHAKE)
        self._heard_at = shell.loop.time()
        self._is_in_frame = False  # the last read completed no frame
        self._handshake_timer: asyncio.TimerHandle | None = None

    # The Link interface

    def request(self, message: WireMessage, payload: Sequence[Buffer], done: Done) -> None:
        self._open[self._session.request(message, payload)] = done
        self._written()

    def send_oneway(self, message: WireMessage, payload: Sequence[Buffer] = ()) -> None:
        self._session.send_oneway(message, payload)
        self._written()

    def buffered(self) -> int:
        size = self._session.outbox.bytes
        return size if self._transport is None else size + self._transport.get_write_buffer_size()

    def awaits_answer(self) -> bool:
        return bool(self._open)

    def heard_at(self) -> float:
        return self._heard_at

    def is_cut_off(self) -> bool:
        return self._transport is None or tcp_state.is_cut_off(self._transport.get_extra_info("socket"))

    def close(self) -> None:
        if not self._closing:
            self._closing = True
            if self._transport is not None:
                self._transport.abort()

    def abandon(self) -> None:
        """Close a connection whose dial was cancelled after it opened. uvloop omits ``connection_lost`` in that
        case.
        """
        self.close()
        self.connection_lost(None)

    # Called by the login with a token source

    def log_in(self, request: Login) -> None:
        self._session.request(request)
        self.write()

    def login_failed(self, error: CorgiError) -> None:
        self._error = error
        self.close()

    def stop_renewing(self) -> None:
        """Leave the session to end with its token."""
        if self._token_login is not None:
            self._token_login.stop()
            self._token_login = None

    # Output

    def write(self) -> None:
        """Write all queued output to the transport."""
        if self._session.outbox.bytes and self._transport is not None and not self._closing:
            self._transport.writelines(self._session.outbox.take())

    def _written(self) -> None:
        if self._session.outbox.bytes >= WRITE_NOW_BYTES:
            self.write()
        else:
            self._shell.dirty[self] = None

    # The asyncio protocol

    @guarded
    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(WRITE_HIGH, WRITE_LOW)
        self._shell.opened(self)
        if self._closing:
            self._transport.abort()
            return
        options = self._shell.options
        self._session.hello(options.software, options.cluster)
        self.write()
        self._handshake_timer = self._shell.loop.call_later(HELLO_S, self._handshake_timed_out)

    def fail(self, fault: Exception) -> None:
        """Fail the client after an internal error, and close this connection."""
        self._shell.fail(fault)
        self.close()

    def tls_failed(self, error: CorgiError) -> None:
        """Record why the TLS layer is closing the connection."""
        self._error = error

    @override
    def get_buffer(self, sizehint: int) -> memoryview:
        return self._session.get_buffer(sizehint)

    @guarded
    @override
    def buffer_updated(self, nbytes: int) -> None:
        now = self._shell.loop.time()
        core = self._shell.core
        if self._is_in_frame:
            core.routing.downlink.continued(nbytes, now - self._heard_at, now)
        self._heard_at = now
        frames = self._session.received(nbytes)
        self._is_in_frame = not frames
        for correlation, message, payload in frames:
            if not self._up:
                self._on_handshake(message)
            elif correlation:
                done = self._open.pop(correlation, None)
                if done is not None:
                    answer = (
                        error_from_number(message.error, message.message)
                        if isinstance(message, ErrorReply)
                        else message
                    )
                    done(answer, payload)
            else:
                core.pushed(self, message, payload)
            if self._closing:
                break
        failure = self._session.failure
        if failure is not None and not self._closing:
            if not self._up and failure.code in ("malformed-frame", "frame-too-large"):
                failure = CorgiError("malformed-frame", f"this is not a Corgi node: {failure.message}")
            self._error = failure
            self.close()
        self._shell.wake()

    @override
    def eof_received(self) -> bool:
        return False  # the transport closes itself

    @guarded
    @override
    def resume_writing(self) -> None:
        if self._up:
            self._shell.core.link_drained(self)
            self._shell.wake()

    @guarded
    @override
    def connection_lost(self, exc: Exception | None) -> None:
        if self._gone:
            return
        self._gone = True
        self._closing = True
        self._transport = None
        if self._handshake_timer is not None:
            self._handshake_timer.cancel()
        if exc is not None and self._error.code == "unreachable":
            self._error = CorgiError("unreachable", f"the connection broke: {exc}")
        if self._token_login is not None and self._shell.tokens is not None:
            self._token_login.stop()
            if self._error.code == "authentication-failed":
                self._shell.tokens.refused()
            self._error = self._shell.tokens.for_redial(self._error, was_accepted=self._up)
        self._error = self._shell.core.credentials.for_redial(self._error, self._password)
        self._shell.lost(self)
        if not self._up:
            self._shell.core.dial_failed(self._address, self._error)
        else:
            self._shell.core.link_lost(self, self._error)
            unanswered, self._open = self._open, {}
            error = CorgiError("outcome-unknown", LOST)
            for done in unanswered.values():
                done(error, _NOTHING)
        self._shell.wake()

    def _on_handshake(self, message: WireMessage) -> None:
        """Handle a response that precedes the first request: the HelloReply, a step of the login, or an error."""
        if isinstance(message, HelloReply) and self._shell.core.routing.cluster not in ("", message.cluster):
            self._complete_handshake()  # another cluster gets no credentials, and the core refuses the link
            return
        if isinstance(message, HelloReply) and self._shell.tokens is not None and self._token_login is None:
            self._token_login = TokenLogin(self._shell.tokens, self)
            return
        try:
            request = self._next_step(message)
        except CorgiError as error:
            self._error = error
            self.close()
            return
        if request is not None:
            self._session.request(request)
            self.write()
            return
        self._complete_handshake()

    def _complete_handshake(self) -> None:
        if self._handshake_timer is not None:
            self._handshake_timer.cancel()
        self._handshake_timer = self._login = None
        assert self._session.greeting is not None
        self._up = True
        self._error = CorgiError("unreachable", "the connection was closed by the node")
        self._shell.core.link_up(self, self._session.greeting, self._address)
        self._shell.greeted()

    def _next_step(self, message: WireMessage) -> WireMessage | None:
        """Return the next request of the login, or None if the connection is ready. Raises CorgiError."""
        if isinstance(message, HelloReply) and self._login is None:
            credentials = self._shell.core.credentials
            self._password = credentials.options.password
            self._login = credentials.begin(lambda: secrets.token_urlsafe(NONCE_BYTES))
            return None if self._login is None else self._login.first
        if isinstance(message, LoginReply) and self._token_login is not None:
            self._shell.core.credentials.user = message.user
            self._token_login.answered(message)
            return None
        if isinstance(message, LoginReply) and self._login is not None:
            return self._login.answered(message)
        if not isinstance(message, ErrorReply):
            raise CorgiError("malformed-frame", "the node sent an unexpected handshake")
        raise error_from_number(message.error, message.message)

    def _handshake_timed_out(self) -> None:
        self._error = CorgiError("timeout", f"the node did not complete the handshake within {HELLO_S:.0f} s")
        self.close()
