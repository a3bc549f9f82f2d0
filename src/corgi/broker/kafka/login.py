"""The authentication phase of a connection: which requests are allowed, in which order, and how it fails.

The client sends ApiVersions, SaslHandshake, and then the mechanism's tokens. The tokens come in SaslAuthenticate
requests or, after handshake version 0, as raw length-prefixed frames (KIP-43, KIP-152). Any other request closes the
connection. A failure is reported after a delay, to slow down password guessing, and the connection is closed shortly
afterwards.

A session that began with OAUTHBEARER ends when its token does. The client renews it with the same requests (KIP-368).
"""

from collections.abc import Callable
from functools import partial
from typing import Protocol

from corgi.base.auth.sasl import (
    OAUTHBEARER,
    Authenticated,
    Challenge,
    Exchange,
    Outcome,
    Refused,
    SaslRuntime,
    bearer_token_in,
    begin,
)
from corgi.base.errors import CorgiError
from corgi.base.limits import KIB
from corgi.broker.access.authority import Authority, Caller, Principal
from corgi.broker.kafka.errors import Code

API_VERSIONS, HANDSHAKE, AUTHENTICATE = 18, 17, 36
ALLOWED = frozenset((API_VERSIONS, HANDSHAKE, AUTHENTICATE))
REQUEST_BYTES_MAX = 32 * KIB  # before authentication
REQUESTS_MAX = 20  # clients need four to six
FAILURE_DELAY_S = 0.1  # the default of Kafka's connection.failed.authentication.delay.ms
GOODBYE_S = 0.3  # delay before closing: kafka-python loses a response that arrives together with the close
_SIZE_BYTES = 4


class LoginSession(Protocol):
    """The connection (``kafka.session.KafkaSession``), as its login sees it."""

    closed: bool
    caller: Caller

    def logged_in(self) -> None: ...

    def after(self, delay_s: float, call: Callable[[], None]) -> None: ...

    def write_raw(self, data: bytes) -> None: ...

    def fail(self, error: CorgiError) -> None: ...


class Login:
    """The login of one connection. On success it calls ``session.logged_in``.

    ``lifetime_ms`` is then the time after which the session ends, or 0.
    """

    __slots__ = (
        "_authority",
        "_exchange",
        "_mechanism",
        "_requests",
        "_runtime",
        "_session",
        "_waiting",
        "lifetime_ms",
        "mechanisms",
        "raw",
    )

    def __init__(
        self, session: LoginSession, mechanisms: tuple[str, ...], authority: Authority, runtime: SaslRuntime
    ) -> None:
        self.mechanisms = mechanisms
        self.lifetime_ms = 0
        self.raw = False  # whether raw tokens are expected
        self._session = session
        self._authority = authority
        self._runtime = runtime
        self._mechanism = ""
        self._exchange: Exchange | None = None
        self._requests = 0
        self._waiting = False

    def count(self) -> None:
        """Count a received request. Raises CorgiError if the connection must be closed."""
        self._requests += 1
        if self._requests > REQUESTS_MAX:
            raise CorgiError("authentication-failed", f"not authenticated after {REQUESTS_MAX} requests")
        if self._waiting:
            raise CorgiError("authentication-failed", "a request arrived before the last token was answered")

    def choose(self, mechanism: str, *, raw: bool) -> Code:
        """Handle SaslHandshake."""
        if self._mechanism:
            return Code.ILLEGAL_SASL_STATE
        if mechanism not in self.mechanisms:
            return Code.UNSUPPORTED_SASL_MECHANISM
        self._mechanism = mechanism
        if mechanism != OAUTHBEARER:
            self._exchange = begin(mechanism, self._authority.policy.credential, self._runtime)
        self.raw = raw
        return Code.NONE

    def take(
        self, token: bytes, then: Callable[[Challenge | Authenticated], None], refused: Callable[[str], None]
    ) -> None:
        """Process a token. On failure, call ``refused`` after a delay with a message for the client, then close.

        Raises CorgiError if no mechanism has been chosen.
        """
        exchange, session = self._exchange, self._session
        if not self._mechanism:
            raise CorgiError("authentication-failed", "a token arrived without a handshake")
        self._waiting = True
        if exchange is None:
            self._authority.spawn(self._take_bearer(token, then, refused))
            return

        def judged(outcome: Outcome) -> None:
            if session.closed:
                return
            if isinstance(outcome, Refused) and (doubt := self._authority.doubt(session.caller)):
                session.after(FAILURE_DELAY_S, partial(session.fail, doubt))  # clients retry after a disconnection
                return
            if isinstance(outcome, Refused):
                self._authority.login_failed(session.caller, "SaslAuthenticate", outcome.user, outcome.why)
                session.after(FAILURE_DELAY_S, lambda: self._refuse(outcome.why, refused))
                return
            self._authority.passed(session.caller)
            if isinstance(outcome, Authenticated):
                try:
                    self._authority.admit(session.caller, Principal(outcome.user, "password"))
                except CorgiError as error:
                    if error.code == "unsettled":  # clients retry after a disconnection, but not after a refusal
                        session.fail(error)
                    else:
                        self._refuse(error.message, refused)
                    return
                session.logged_in()
            self._waiting = False
            then(outcome)

        self._authority.attempt(session.caller, lambda: exchange.take(token, judged))

    async def _take_bearer(
        self, message: bytes, then: Callable[[Authenticated], None], refused: Callable[[str], None]
    ) -> None:
        session = self._session
        try:
            token = bearer_token_in(message)
            if token is None:
                why = "the message is not that of RFC 7628, or has an authorization ID"
                self._authority.login_failed(session.caller, "SaslAuthenticate", "", why)
                raise CorgiError("authentication-failed", why)
            self.lifetime_ms = await self._authority.admit_access_token(session.caller, "SaslAuthenticate", token)
        except CorgiError as error:
            if session.closed:
                return
            if error.code in ("unsettled", "overloaded"):  # clients retry after a disconnection
                session.fail(error)
            else:
                session.after(FAILURE_DELAY_S, partial(self._refuse, error.message, refused))
            return
        session.logged_in()
        then(Authenticated(session.caller.principal.user))

    def take_raw(self, token: bytes) -> None:
        """Process a raw token. This form has no way to report an error."""

        def answer(outcome: Challenge | Authenticated) -> None:
            self._session.write_raw(len(outcome.token).to_bytes(_SIZE_BYTES) + outcome.token)

        self.take(token, answer, lambda why: None)

    def _refuse(self, why: str, respond: Callable[[str], None]) -> None:
        error = CorgiError("authentication-failed", f"a login by {self._mechanism} failed: {why}")
        if self.raw:
            self._session.fail(error)
            return
        respond(f"{why} ({self._mechanism})")
        self._session.after(GOODBYE_S, lambda: self._session.fail(error))
