"""The session of one Kafka connection. To the node it is an ordinary client session.

Requests start in arrival order and run concurrently, so produces are pipelined and a long poll delays no other work.
Responses are sent in request order. Pending requests are limited in number and bytes; beyond the limits the connection
is not read (backpressure).

Before the node closes a connection, it answers the requests that it has started, because a client would repeat them.
It starts no further ones, so those can be repeated safely.
"""

import struct
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol, cast

from corgi.base import levels
from corgi.base.auth.certificate_times import CertificateTimes
from corgi.base.auth.sasl import OAUTHBEARER, SaslRuntime
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError, InvariantError
from corgi.base.limits import CLIENT_DRAIN_S
from corgi.base.ports import Message
from corgi.broker.access.authority import REQUEST_BYTES
from corgi.broker.kafka.api import AnyApi, AnyCall, Call, Renewal, Then
from corgi.broker.kafka.continuations import Continuations
from corgi.broker.kafka.login import ALLOWED, API_VERSIONS, AUTHENTICATE, HANDSHAKE, Login
from corgi.broker.kafka.primitives import Reader
from corgi.broker.service.futures import Future
from corgi.broker.service.scopes import is_refusal
lazy from corgi.broker.kafka.context import KafkaContext
lazy from corgi.broker.kafka.relayed_fetches import RelayedFetches

PENDING_REQUESTS_MAX = 256  # clients usually have about five in flight
PENDING_BYTES_MAX = 64 * 1024 * 1024  # of requests and their possible responses
CLIENT_ID_MAX = 249  # longer client ids are truncated
_PRODUCE, _FETCH, _JOIN_GROUP, _SYNC_GROUP, _SHARE_FETCH = 0, 1, 11, 14, 78
# A closing connection does not wait for these. They may wait for long, and then give data or rights to the client.
_ABANDONED = frozenset((_JOIN_GROUP, _SYNC_GROUP, _SHARE_FETCH, HANDSHAKE, AUTHENTICATE))
_INT16 = struct.Struct(">h")
_SHORT_HEADER = struct.Struct(">hhi")


class Transport(SaslRuntime, Protocol):
    """The connection under a session. ``write`` only queues the data."""

    @property
    def remote(self) -> str: ...

    def write(self, buffers: Sequence[Buffer]) -> None: ...

    def buffered(self) -> int: ...

    def hold(self) -> None:
        """Stop reading requests until ``release``."""
        ...

    def release(self) -> None: ...

    def throttle(self, paused: bool) -> None:
        """Stop reading while the user is over its quota, or continue."""
        ...

    def admit(self) -> None:
        """Lift the request size limit of unauthenticated connections."""
        ...

    def after(self, delay_s: float, call: Callable[[], None]) -> None:
        """Schedule ``call`` as an external event, unless the connection closes first."""
        ...

    def close(self, error: CorgiError) -> None:
        """Send the queued data, close the connection, and log the error."""
        ...


class KafkaSession:
    """One connection on ``listener``. ``login`` is set until the client has authenticated."""

    __slots__ = (
        "_apis",
        "_asked",
        "_ending",
        "_is_pause_asked",
        "_next",
        "_order",
        "_paused",
        "_pending",
        "_pending_bytes",
        "_transport",
        "caller",
        "closed",
        "context",
        "continuations",
        "joining",
        "leaders_checked_at",
        "listener",
        "login",
        "refusal",
        "relayed",
        "renewal",
        "unanswered_publishes",
    )

    def __init__(self, context: KafkaContext, transport: Transport, listener: str) -> None:
        self.context = context
        self._apis = cast("Mapping[int, AnyApi]", context.apis)
        self.listener = listener
        self.closed = False
        self.continuations = Continuations(context.node)
        self.joining: Future[None] | None = None
        self.refusal: CorgiError | None = None  # set if the node has no capacity for this client
        self.leaders_checked_at = float("-inf")  # when the leaders were last confirmed alive for this client
        self.relayed: RelayedFetches | None = None
        self.renewal: Renewal | None = None
        self.unanswered_publishes = 0
        authority = context.authority
        self.caller = authority.connect(self, authority.policy.kafka_mode(listener), transport.remote)
        mechanisms = authority.policy.files.mechanisms.get(listener)
        self.login = None if mechanisms is None else Login(self, mechanisms, authority, transport)
        self._transport = transport
        self._order: deque[AnyCall] = deque()  # calls whose responses are not sent yet
        self._asked: dict[int, Then] = {}
        self._ending: CorgiError | None = None  # it closes the connection once ``_order`` is empty
        self._next = 1
        self._pending = 0
        self._pending_bytes = 0
        self._paused = False
        self._is_pause_asked = False  # by the node, as backpressure

    @property
    def remote(self) -> str:
        return self._transport.remote

    @property
    def user(self) -> str:
        return self.caller.principal.user

    @property
    def is_stranger(self) -> bool:
        """Whether its first login is outstanding."""
        return self.login is not None and self.caller.principal.outside is None

    @property
    def busy(self) -> bool:
        """Whether a request is unanswered."""
        return self._pending > 0

    # -- called by the connection --------------------------------------------------------------------------------------

    def received(self, request: memoryview) -> None:
        """Start one request. Raises CorgiError if the connection must be closed."""
        self.run(self._start, request)

    def run(self, call: Callable[..., None], *arguments: object) -> None:
        """Run code for this connection, which a bug closes. Raises CorgiError if the client is at fault."""
        scopes = self.context.node.scopes
        outer, scopes.current = scopes.current, (self.context.connection_scope, self)
        try:
            call(*arguments)
        except Exception as error:
            if is_refusal(error):
                raise
            scopes.failed(scopes.current, error)
        finally:
            scopes.current = outer

    def _start(self, request: memoryview) -> None:
        if self.closed or self._ending is not None:
            return
        if self.login is not None:
            self.login.count()
            if self.login.raw:
                self.login.take_raw(bytes(request))
                return
        if self.caller.bytes_per_s:
            self.caller.charge(REQUEST_BYTES + len(request))
        call = self._read(request)
        if self.context.level < levels.SERVED and call.api.key not in ALLOWED:
            raise levels.not_served()  # clients connect again
        self._pending += 1
        self.unanswered_publishes += call.api.key == _PRODUCE
        self._pending_bytes += call.size
        if not call.quiet:
            self._order.append(call)
        if not self._paused and (self._pending >= PENDING_REQUESTS_MAX or self._pending_bytes > PENDING_BYTES_MAX):
            self._paused = True
            self._transport.hold()
        self.context.node.scopes.current = (self.context.api_scope(call.api.name), self)
        try:
            response = call.api.handle(call)
        except CorgiError:
            call.done = True  # it gets no response
            raise
        if response is not None:
            self.context.node.driver.spawn(call.answer_from(response))
        if self.refusal is not None:
            self.fail(self.refusal)

    def identify(self, remote: str, certificate: str, times: CertificateTimes) -> None:
        """Complete the caller before the first request. Without SASL, a user's certificate is its login."""
        authority = self.context.authority
        self.caller.address = remote.rpartition(":")[0]
        if self.login is not None:
            return
        try:
            if (principal := authority.certified(certificate, times)) is not None:
                authority.admit(self.caller, principal)
        except CorgiError as error:
            self.refusal = error
            if error.code == "authentication-failed":
                authority.login_failed(self.caller, "Login", certificate, error.message)

    def lost(self) -> None:
        """Handle the end of the connection."""
        self.closed = True
        self.context.authority.closed(self.caller)
        self.relayed = None
        self._asked.clear()
        self._order.clear()

    # -- called by the login -------------------------------------------------------------------------------------------

    def begin_renewal(self) -> None:
        """Let a client that logged in with an access token present the next one."""
        self.login = Login(self, (OAUTHBEARER,), self.context.authority, self._transport)

    def logged_in(self) -> None:
        """Lift the limits of a connection that is authenticating."""
        self.login = None
        self._transport.admit()

    def after(self, delay_s: float, call: Callable[[], None]) -> None:
        """Stop reading, and run ``call`` after the delay."""
        self._transport.hold()
        self._transport.after(delay_s, call)

    def write_raw(self, data: bytes) -> None:
        """Send a response without a Kafka header."""
        self._transport.write((data,))

    # -- called by calls -----------------------------------------------------------------------------------------------

    def ask(self, message: Message, payload: memoryview, then: Then) -> None:
        number = self._next
        self._next += 1
        self._asked[number] = then
        self.context.node.client_request(self, number, message, payload)

    def answered(self, call: AnyCall) -> None:
        """Send the finished responses at the head of the queue, now that ``call`` is done."""
        if call.quiet:
            self._finish(call)
        order = self._order
        while order and order[0].done:
            first = order.popleft()
            self._finish(first)
            if not self.closed:
                self._transport.write(first.buffers)
                if self.caller.bytes_per_s:
                    self.caller.charge(sum(map(len, first.buffers)))
        if self._ending is not None and not order:
            self._close(self._ending)
        elif self._paused:
            self._read_if_free()

    def _read_if_free(self) -> None:
        has_room = self._pending < PENDING_REQUESTS_MAX // 2 and self._pending_bytes <= PENDING_BYTES_MAX // 2
        if has_room and not self._is_pause_asked:
            self._paused = False
            self._transport.release()

    def _finish(self, call: AnyCall) -> None:
        self._pending -= 1
        self.unanswered_publishes -= call.api.key == _PRODUCE
        self._pending_bytes -= call.size

    # -- called by the node (the ClientSession port) -------------------------------------------------------------------

    def reply(self, correlation: int, response: Message, payload: Sequence[Buffer] = ()) -> None:
        then = self._asked.pop(correlation, None)
        if then is not None and not self.closed:
            then(response, payload)

    def push(self, message: Message, payload: Sequence[Buffer]) -> None:
        """Ignore pushes, which Kafka's protocol does not have."""

    def buffered(self) -> int:
        return self._transport.buffered()

    def pause(self) -> None:
        self._is_pause_asked = self._paused = True
        self._transport.hold()

    def resume(self) -> None:
        self._is_pause_asked = False
        self._read_if_free()

    def throttle(self, wait_s: float) -> None:
        self._transport.throttle(wait_s > 0)

    def fail(self, error: CorgiError) -> None:
        if isinstance(error, InvariantError):  # the failed code may never respond
            self._close(error)
        else:
            self.end(error, CLIENT_DRAIN_S)

    # -- closing -------------------------------------------------------------------------------------------------------

    def end(self, error: CorgiError, within_s: float) -> None:
        """Close the connection once the started requests are answered, but after ``within_s`` at the latest."""
        if self.closed:
            return
        self._ending = reason = self._ending or error
        self._drop_unanswerable()
        if not self._order:
            self._close(reason)
            return
        self.context.services.fetches.answer_now(self)
        self._transport.after(within_s, lambda: self._close(reason))

    def _drop_unanswerable(self) -> None:
        """Keep the calls up to the last one that is worth waiting for. No response may be skipped before it."""
        kept = 0
        for position, call in enumerate(self._order, 1):
            gets_response = bool(call.buffers) if call.done else call.api.key not in _ABANDONED
            if not gets_response:
                break
            if call.api.key != _FETCH:
                kept = position
        while len(self._order) > kept:
            self._order.pop()

    def _close(self, error: CorgiError) -> None:
        if not self.closed:
            self.closed = True
            self._transport.close(error)

    # -- decoding ------------------------------------------------------------------------------------------------------

    def _read(self, request: memoryview) -> AnyCall:
        if len(request) < _SHORT_HEADER.size:
            raise CorgiError("malformed-frame", f"{len(request)} bytes are too few for a Kafka request")
        key, version, correlation = _SHORT_HEADER.unpack_from(request)
        if self.refusal is not None and key != API_VERSIONS:
            raise self.refusal  # only ApiVersions has an error field that every client reads
        api = self._apis.get(key)
        if self.login is not None and key not in ALLOWED:
            name = f"API {key}" if api is None else api.name
            raise CorgiError("authentication-failed", f"{name} was requested before authentication")
        if api is None:
            raise CorgiError("unsupported-version", f"Kafka API {key} is not supported")
        lowest, highest = api.versions
        if not lowest <= version <= highest:
            if key != API_VERSIONS:
                text = f"{api.name} is supported in versions {lowest} to {highest}, not {version}"
                raise CorgiError("unsupported-version", text)
            return Call(self, api, 0, correlation, "", None, len(request))
        reader = Reader(request, _SHORT_HEADER.size)
        client_id = self._client_id(reader)
        if version >= api.flexible:
            reader.skip_tags()
        body = api.read(reader, version)
        return Call(self, api, version, correlation, client_id, body, len(request))

    @staticmethod
    def _client_id(reader: Reader) -> str:
        length: int = reader.fixed(_INT16)
        if length <= 0:
            return ""
        return str(reader.take(length), "utf-8", "replace")[:CLIENT_ID_MAX]
