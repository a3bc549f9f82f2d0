"""The login of a native connection: by SCRAM, a token, a provider's access token, or a TLS certificate.

A failure is reported after a delay, and ends the connection.
"""

from collections.abc import Callable

from corgi.base.auth.access import ANONYMOUS
from corgi.base.auth.certificate_times import CertificateTimes
from corgi.base.auth.sasl import ANY_HASH, Authenticated, Challenge, Outcome, Scram
from corgi.base.auth.tokens import is_local
from corgi.base.errors import CorgiError
from corgi.broker.access.authority import Authority, Caller, Principal
from corgi.wire.user_messages import CERTIFICATE, SCRAM, TOKEN, Login, LoginReply

FAILURE_DELAY_S = 0.1
NONCE_BYTES = 24

Reply = Callable[[LoginReply], None]


class NativeLogin:
    """One connection's login. ``busy`` is set while a step is unanswered, and for good after a failure."""

    def __init__(self, authority: Authority, caller: Caller, certificate: str, times: CertificateTimes) -> None:
        self._authority = authority
        self._caller = caller
        self._certificate = certificate
        self._times = times
        self._scram: Scram | None = None
        self.busy = False

    def nonce(self) -> str:
        return self._authority.random_bytes(NONCE_BYTES).hex()

    def step(self, message: Login, reply: Reply) -> None:
        """Process one Login request. ``reply`` is called unless the connection fails."""
        self.busy = True
        if message.mechanism == SCRAM:
            scram = self._scram = self._scram or Scram(ANY_HASH, self._authority.policy.credential, self)
            self._authority.attempt(
                self._caller, lambda: scram.take(message.data, lambda one: self._judged(one, reply))
            )
        elif self._scram is not None:
            self._refuse("the mechanism changed during the login")
        elif message.mechanism == TOKEN and self._authority.policy.files.providers and not is_local(message.data):
            self._authority.spawn(self._by_provider(message.data, reply))
        elif message.mechanism == TOKEN:
            principal = self._authority.principal_of(message.data, self._caller.mode)
            if principal is None:
                self._refuse(self._authority.why_refused(message.data, self._caller.mode))
            else:
                self._admit(principal, reply)
        elif message.mechanism != CERTIFICATE:
            self._refuse(f"the login mechanisms are {SCRAM}, {TOKEN} and {CERTIFICATE}")
        else:
            self._by_certificate(reply)

    async def _by_provider(self, token: bytes, reply: Reply) -> None:
        try:
            lifetime_ms = await self._authority.admit_access_token(self._caller, "Login", token)
        except CorgiError as error:
            self._fail_later(error)
            return
        self.busy = False
        reply(LoginReply(self._caller.principal.user, lifetime_ms=lifetime_ms))

    def _by_certificate(self, reply: Reply) -> None:
        try:
            principal = self._authority.certified(self._certificate, self._times)
        except CorgiError as error:
            self._refuse(error.message, self._certificate)
            return
        if principal is not None:
            self._admit(principal, reply)
        else:  # a joining node, or a client of a listener that needs no login
            self.busy = False
            reply(LoginReply(ANONYMOUS))

    def _judged(self, outcome: Outcome, reply: Reply) -> None:
        if isinstance(outcome, Challenge):
            self._authority.passed(self._caller)
            self.busy = False
            reply(LoginReply("", outcome.mechanism, outcome.token))
        elif isinstance(outcome, Authenticated):
            self._authority.passed(self._caller)
            self._admit(Principal(outcome.user, "password"), reply, outcome.token)
        else:
            self._refuse(outcome.why, outcome.user)

    def _admit(self, principal: Principal, reply: Reply, data: bytes = b"") -> None:
        try:
            self._authority.admit(self._caller, principal)
        except CorgiError as error:
            self._caller.connection.fail(error)
            return
        self.busy = False
        reply(LoginReply(principal.user, "", data))

    def _refuse(self, why: str, user: str = "") -> None:
        doubt = self._authority.doubt(self._caller)
        if doubt is None:
            self._authority.login_failed(self._caller, "Login", user, why)
        self._fail_later(doubt or CorgiError("authentication-failed", why))

    def _fail_later(self, error: CorgiError) -> None:
        self._authority.after(FAILURE_DELAY_S, lambda: self._caller.connection.fail(error))
