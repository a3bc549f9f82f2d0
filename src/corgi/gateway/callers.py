"""The credentials of an HTTP caller."""

import base64
import hashlib
import secrets
from typing import NamedTuple, override
from urllib.parse import parse_qsl

from litestar.types import Scope

from corgi.base.auth.sasl import TOKEN_BYTES_MAX
from corgi.base.errors import CorgiError
from corgi.gateway.cookies import cookies_of, joined

SESSION_COOKIE = "corgi_session"  # holds a token; set by the console's login
TOKEN_PARAMETER = "access_token"  # RFC 6750, section 2.3
STREAM_PATHS = ("/stream", "/socket")  # browsers cannot set headers on EventSource and WebSocket
CREDENTIAL_BYTES_MAX = 1_024
_SALT = secrets.token_bytes(16)


class Credentials(NamedTuple):
    """A user and password, a token, or neither."""

    user: str = ""
    password: str = ""
    token: str = ""

    @property
    def identity(self) -> str:
        """A key for per-caller state that is stable in this process and does not reveal the secrets."""
        return hashlib.blake2b(ascii(tuple(self)).encode(), key=_SALT, digest_size=16).hexdigest()

    @override
    def __repr__(self) -> str:
        return f"Credentials(user={self.user!r})"


ANONYMOUS = Credentials()


def credentials_of(scope: Scope) -> Credentials:
    """Read the ``Authorization`` header, else a stream's token parameter, else the session cookie.

    Raises:
        CorgiError: `authentication-failed` if the credentials are malformed.
    """
    for name, value in scope["headers"]:
        if name == b"authorization":
            return _from_header(value)
    if scope["query_string"] and scope["path"].endswith(STREAM_PATHS):
        for parameter, token in parse_qsl(scope["query_string"].decode("latin-1"), keep_blank_values=True):
            if parameter == TOKEN_PARAMETER:
                return from_token(token)
    session = joined(cookies_of(scope), SESSION_COOKIE)
    return from_token(session) if session else ANONYMOUS


def _from_header(value: bytes) -> Credentials:
    scheme, _, rest = value.partition(b" ")
    if scheme.lower() == b"bearer":
        return from_token(rest.strip().decode("latin-1"))
    if scheme.lower() == b"basic" and len(rest) <= CREDENTIAL_BYTES_MAX:
        try:
            user, _, password = base64.b64decode(rest.strip(), validate=True).decode().partition(":")
        except ValueError:
            user = password = ""
        if user and password:
            return Credentials(user, password)
    raise _malformed("the Authorization header")


def from_token(token: str) -> Credentials:
    """Raises CorgiError "authentication-failed" if the token is malformed."""
    if not (0 < len(token) <= TOKEN_BYTES_MAX and token.isascii() and token.isprintable()):
        raise _malformed("the token")
    return Credentials(token=token)


def _malformed(subject: str) -> CorgiError:
    hint = "send 'Authorization: Bearer TOKEN', or a user and password with Basic authentication"
    return CorgiError("authentication-failed", f"{subject} is malformed", hint=hint)
