"""The guard of a native connection: it authorizes each request, and filters what is sent back.

Services see the guard as their client. A connection has one if its listener audits or requires authentication, or if
it logs in. Other connections reach the services directly, and pay nothing for any of this.
"""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from corgi.base.auth.certificate_times import CertificateTimes
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ports import ClientSession, Message
from corgi.broker.access.authority import REQUEST_BYTES, Authority, Caller
from corgi.broker.access.check import Check, Filtered
from corgi.broker.access.declarations import Declarations, Permission
from corgi.broker.access.entries import Entry
from corgi.broker.service.host import ServiceHost
from corgi.broker.users import queue_tokens
from corgi.broker.users.login import NativeLogin
from corgi.wire import messages as m
from corgi.wire.queue_messages import SettleMessages
from corgi.wire.user_messages import Login, LoginReply, Throttled

STRANGER_REQUESTS_MAX = 20  # before a required login
_NOTHING = memoryview(b"")

Dispatch = Callable[[ClientSession, int, Message, memoryview], None]
Audit = Callable[[Caller, Entry], None]


class Port(ClientSession, Protocol):
    """The connection under a guard."""

    @property
    def remote(self) -> str: ...

    @property
    def certificate(self) -> str:
        """The name in the client's verified certificate, or an empty string."""
        ...

    @property
    def certificate_times(self) -> CertificateTimes:
        """When that certificate was issued, and when it expires."""
        ...

    def protocol_failed(self, error: CorgiError) -> None:
        """Like ``fail``, but with rate-limited logging."""
        ...

    def admit(self) -> None:
        """Lift the limits of a connection that has not logged in."""
        ...

    def throttle(self, paused: bool) -> None: ...

    def pause(self) -> None: ...

    def resume(self) -> None: ...


class Guard:
    """A ``ClientSession`` that enforces its caller's permissions. ``stranger`` is set until a required login."""

    __slots__ = (
        "_audit", "_check", "_cleared", "_declarations", "_dispatch", "_filters", "_host", "_login", "_port",
        "_requests", "_restore", "caller", "closed", "stranger",
    )  # fmt: skip

    def __init__(
        self,
        host: ServiceHost,
        authority: Authority,
        port: Port,
        declarations: Declarations,
        dispatch: Dispatch,
        audit: Audit,
    ) -> None:
        self._host = host
        self._port = port
        self._declarations = declarations.requests
        self._filters = declarations.filters
        self._dispatch = dispatch
        self._audit = audit
        self.closed = False
        self.caller = authority.connect(self, authority.policy.files.native, port.remote)
        self.stranger = self.caller.mode == "required"
        self._check = Check(host, authority, self.caller)
        self._login: NativeLogin | None = NativeLogin(authority, self.caller, port.certificate, port.certificate_times)
        self._requests = 0
        self._restore: dict[int, Callable[[Any, Sequence[Buffer]], Filtered]] = {}  # by correlation id
        self._cleared: Message | None = None  # a request that has been checked, and is dispatched again

    # -- requests ------------------------------------------------------------------------------------------------------

    def authorize(self, correlation: int, message: Message, payload: memoryview) -> tuple[Message, memoryview] | None:
        """Return the request to handle, or None if it is dealt with here. Raises CorgiError to deny it."""
        caller = self.caller
        if self._login is not None and not self._before_login(self._login, correlation, message):
            return None
        if message is self._cleared:
            return message, payload
        declaration = self._declarations.get(type(message))
        if caller.bytes_per_s:
            is_messaging = declaration is not None and declaration.messaging
            caller.charge((REQUEST_BYTES if is_messaging else caller.query_bytes) + len(payload))
        if declaration is None or declaration.permission is None:
            raise CorgiError("permission-denied", f"no permission covers the request {type(message).__name__}")
        permitted: tuple[Message, memoryview] | None = (message, payload)
        if not caller.unchecked:
            permitted = self._apply(declaration.permission, correlation, message, payload)
        if permitted is not None and declaration.audit is not None:
            self._audit_on_success(correlation, declaration.audit(message, self._check.name_of))
        return permitted

    def _apply(
        self, permission: Permission[Any], correlation: int, message: Message, payload: memoryview
    ) -> tuple[Message, memoryview] | None:
        caller = self.caller
        check = self._check
        check.request = type(message)
        try:
            if caller.queue is not None:
                message = queue_tokens.narrow(check, caller.queue, message)
            narrowed = permission(check, message, payload)
        except CorgiError as error:
            if correlation:
                raise
            self.fail(error)
            return None
        if narrowed is not None:
            if narrowed.restore is not None and correlation:
                self._restore[correlation] = narrowed.restore
            if narrowed.message is None:
                self.reply(correlation, None)
                return None
            return narrowed.message, payload if narrowed.payload is None else narrowed.payload
        if caller.queue is not None and isinstance(message, SettleMessages):
            own = queue_tokens.OwnMessages(caller.queue, message, lambda one: self._settle(correlation, one))
            self._dispatch(own, correlation, own.lookup, _NOTHING)
            return None
        return message, payload

    def _before_login(self, login: NativeLogin, correlation: int, message: Message) -> bool:
        """Handle a request of a connection that may still log in. Return whether it goes on to its check."""
        self._requests += 1
        declaration = self._declarations.get(type(message))
        if login.busy or (self.stranger and self._requests > STRANGER_REQUESTS_MAX):
            self.fail(CorgiError("authentication-failed", "too many requests arrived before the login was complete"))
        elif isinstance(message, Login):
            login.step(message, lambda reply: self._answer_login(correlation, reply))
        elif declaration is not None and declaration.before_login:
            return True
        elif self.stranger and self._port.certificate and (doubt := self._check.authority.doubt(self.caller)):
            self.fail(doubt)
        elif self.stranger:
            name = self._port.certificate
            why = f"the certificate's name {name!r} is not a user" if name else "this cluster requires a login"
            self._check.authority.login_failed(self.caller, type(message).__name__, "", why)
            self.fail(CorgiError("authentication-failed", f"{why}: give a user and password, a token or a certificate"))
        else:
            self._login = None  # the connection stays anonymous
            return True
        return False

    def _answer_login(self, correlation: int, reply: LoginReply) -> None:
        if self.caller.principal.method != "none":
            self._login, self.stranger = None, False
            self._port.admit()
        self._port.reply(correlation, reply)

    def _audit_on_success(self, correlation: int, entry: Entry | None) -> None:
        def audited(reply: Any, payload: Sequence[Buffer]) -> Filtered:
            if entry is not None and not getattr(reply, "error", 0):
                self._audit(self.caller, entry)
            return reply, payload

        self._restore[correlation] = audited

    def _settle(self, correlation: int, message: Message) -> None:
        if not isinstance(message, SettleMessages):
            self.reply(correlation, message)
        elif not self.closed:
            self._host.later(lambda: self._dispatch_cleared(correlation, message))

    def _dispatch_cleared(self, correlation: int, message: Message) -> None:
        if not self.closed:
            self._cleared = message
            self._dispatch(self, correlation, message, _NOTHING)

    # -- the ClientSession port ----------------------------------------------------------------------------------------

    def reply(self, correlation: int, response: Any, payload: Sequence[Buffer] = ()) -> None:
        caller = self.caller
        if not caller.unfiltered and (keep := self._filters.get(type(response))) is not None:
            response = keep(self._check, response)
        if self._restore and (restore := self._restore.pop(correlation, None)) and type(response) is not m.ErrorReply:
            response, payload = restore(response, payload)
        if payload and caller.bytes_per_s:
            caller.charge(sum(map(len, payload)))
        self._port.reply(correlation, response, payload)

    def push(self, message: Any, payload: Sequence[Buffer]) -> None:
        caller = self.caller
        if not caller.unfiltered and (keep := self._filters.get(type(message))) is not None:
            message = keep(self._check, message)
        if message is not None:
            if payload and caller.bytes_per_s:
                caller.charge(sum(map(len, payload)))
            self._port.push(message, payload)

    def buffered(self) -> int:
        return self._port.buffered()

    def fail(self, error: CorgiError) -> None:
        if not self.closed:
            self._port.protocol_failed(error)

    def pause(self) -> None:
        self._port.pause()

    def resume(self) -> None:
        self._port.resume()

    @property
    def certificate(self) -> str:
        return self._port.certificate

    # -- called by the caller and the port -----------------------------------------------------------------------------

    def throttle(self, wait_s: float) -> None:
        self._port.throttle(wait_s > 0)
        if wait_s:
            self._port.push(Throttled(round(wait_s * 1000)), ())

    def lost(self) -> None:
        """Handle the end of the connection."""
        self.closed = True
        self._check.authority.closed(self.caller)
