"""The secrets of a sign-in that has begun. A cookie holds them, so the browser may return to any gateway."""

import hmac
import re
import secrets
from typing import NamedTuple, override
from urllib.parse import quote, unquote

from corgi.base.errors import CorgiError
from corgi.gateway.console.sessions import local_address
from corgi.gateway.cookies import Cookies

ATTEMPT_S = 15 * 60
ATTEMPTS_MAX = 4  # per browser, since each tab may have one
DESTINATION_BYTES_MAX = 1_000
_COOKIE_NAME = re.compile(r"corgi_attempt_[0-9a-f]{8}")


class Attempt(NamedTuple):
    """One visit to the provider. ``verifier`` is PKCE's code verifier, and ``destination`` the page to open next."""

    state: str
    nonce: str
    verifier: str
    destination: str

    @override
    def __repr__(self) -> str:
        return f"Attempt(destination={self.destination!r})"


def begin(cookies: Cookies, destination: str) -> Attempt:
    """Create an attempt, and store it in the browser in place of its oldest."""
    earlier = [name for name in cookies.received if _COOKIE_NAME.fullmatch(name)]
    for name in earlier[: 1 - ATTEMPTS_MAX]:
        cookies.delete(name)
    if len(quote(destination, safe="", errors="replace")) > DESTINATION_BYTES_MAX:
        destination = "/"
    attempt = Attempt(
        state=secrets.token_hex(16),
        nonce=secrets.token_hex(16),
        verifier=secrets.token_urlsafe(32),
        destination=local_address(destination),
    )
    value = ":".join([quote(field, safe="") for field in attempt])
    cookies.set(_cookie_name(attempt.state), value, ATTEMPT_S)
    return attempt


def take(cookies: Cookies, state: str) -> Attempt:
    """Remove the browser's attempt with this state, and return it. Raises CorgiError "origin-refused"."""
    name = _cookie_name(state)
    fields = [unquote(field) for field in cookies[name].split(":")]
    is_complete = len(fields) == len(Attempt._fields) and all(fields)
    if not (is_complete and hmac.compare_digest(ascii(fields[0]), ascii(state))):
        message = "this sign-in did not begin in this browser, was already used, or took too long"
        raise CorgiError("origin-refused", message, hint="sign in again, with cookies allowed for this site")
    cookies.delete(name)
    attempt = Attempt(*fields)
    return attempt._replace(destination=local_address(attempt.destination))


def _cookie_name(state: str) -> str:
    return f"corgi_attempt_{state[:8]}"
