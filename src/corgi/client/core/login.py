"""The client's side of a login, without I/O. It follows the handshake of each connection."""

from collections.abc import Callable
from dataclasses import replace

from corgi.base.auth.credentials import Derivation
from corgi.base.auth.scram_client import ScramClient
from corgi.base.errors import CorgiError
from corgi.client.core.options import ClientOptions
from corgi.wire.user_messages import CERTIFICATE, SCRAM, TOKEN, Login, LoginReply

LOGIN_FAILED = "the login failed: "  # starts the message of a refusal that the client retries


class Credentials:
    """The credentials of one client. The salted password is kept, so only the first connection pays for it.

    Attributes:
        user: The user that the last login established, or an empty string.
        certificate: The client has a TLS certificate, which it uses if it has no password or token.
        reload_password: Returns the current content of the password's file, if it has one.
        awaits_password: Returns whether to retry a refusal of the file's password, as the file may be replaced late.
    """

    def __init__(self, options: ClientOptions) -> None:
        self.options = options
        self.user = ""
        self.certificate = False
        self.reload_password: Callable[[], str] | None = None
        self.awaits_password: Callable[[], bool] = lambda: False
        self._derived: tuple[Derivation, bytes] | None = None

    @property
    def are_used(self) -> bool:
        return bool(self.user or self.certificate)

    def begin(self, nonce: Callable[[], str]) -> ClientLogin | None:
        """Return the login of a new connection, or None if there are no credentials."""
        options = self.options
        if options.token:
            return ClientLogin(self, Login(TOKEN, options.token.encode(errors="replace")))
        if options.user:
            scram = ScramClient(options.user, options.password.encode(errors="surrogateescape"), nonce(), self._derive)
            return ClientLogin(self, Login(SCRAM, scram.first()), scram)
        return ClientLogin(self, Login(CERTIFICATE)) if self.certificate else None

    def for_redial(self, error: CorgiError, password: str) -> CorgiError:
        """Return the error of a connection that has used ``password``. It is retryable if the file has another one."""
        if error.code != "authentication-failed" or not password or self.reload_password is None:
            return error
        current = self.reload_password()
        if current == password:
            return CorgiError("unreachable", f"{LOGIN_FAILED}{error.message}") if self.awaits_password() else error
        self.options = replace(self.options, password=current)
        return CorgiError("unsettled", "the password was refused, and its file has a new one")

    def _derive(self, work: Derivation) -> bytes:
        if self._derived is None or self._derived[0] != work:
            self._derived = work, work.run()
        return self._derived[1]


class ClientLogin:
    """One login. Send ``first``, and then what ``answered`` returns."""

    def __init__(self, credentials: Credentials, first: Login, scram: ScramClient | None = None) -> None:
        self.first = first
        self._credentials = credentials
        self._scram = scram
        self._challenged = False

    def answered(self, reply: LoginReply) -> Login | None:
        """Return the next request, or None once the login is complete. Raises CorgiError "authentication-failed"."""
        if self._scram is not None:
            if not self._challenged:
                self._challenged = True
                return Login(SCRAM, self._scram.final(reply.mechanism, reply.data))
            self._scram.verify(reply.data)
        self._credentials.user = reply.user
        return None
