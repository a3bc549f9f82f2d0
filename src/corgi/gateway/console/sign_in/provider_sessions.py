"""The session of a person who has signed in. It is stored in the browser, so it works with any gateway process.

The access token is in the session cookie, as a local user's token is. A second cookie has what a renewal needs. It is
not signed: its owner could change it, but only the provider and the nodes decide what the tokens are worth.
"""

import hashlib
import secrets
from typing import NamedTuple, override
from urllib.parse import quote, unquote

from corgi.gateway.callers import SESSION_COOKIE
from corgi.gateway.console.sessions import SESSION_S
from corgi.gateway.console.sign_in.provider import Tokens
from corgi.gateway.cookies import Cookies

RENEWAL_COOKIE = "corgi_renewal"
RENEWAL_SHARE = 0.5  # of an access token's lifetime, after which it is renewed


class ProviderSession(NamedTuple):
    """One browser's tokens. ``id`` is secret, and stays the same when they are renewed. Times are Unix times."""

    id: str
    access_token: str
    refresh_token: str
    renew_at: int
    ends_at: int

    @classmethod
    def begin(cls, tokens: Tokens, now: float) -> ProviderSession:
        empty = cls(secrets.token_hex(16), "", "", 0, int(now) + SESSION_S)
        return empty.renewed(tokens, now)

    def renewed(self, tokens: Tokens, now: float) -> ProviderSession:
        """Return the session with these tokens. A provider that does not rotate may send no new refresh token."""
        return self._replace(
            access_token=tokens.access,
            refresh_token=tokens.refresh or self.refresh_token,
            renew_at=int(now + RENEWAL_SHARE * min(tokens.lifetime_s, 2 * SESSION_S)),
        )

    def is_due(self, now: float) -> bool:
        return bool(self.refresh_token) and self.renew_at <= now < self.ends_at

    @override
    def __repr__(self) -> str:
        return f"ProviderSession(ends_at={self.ends_at})"


def load(cookies: Cookies) -> ProviderSession | None:
    """Return the browser's session, or None if it has none from a provider."""
    access_token = cookies[SESSION_COOKIE]
    try:
        digest, session_id, renew_at, ends_at, refresh_token = cookies[RENEWAL_COOKIE].split(":")
        session = ProviderSession(session_id, access_token, unquote(refresh_token), int(renew_at), int(ends_at))
    except ValueError:
        return None
    is_valid = digest == _digest(access_token) and session_id.isalnum() and session_id.isascii()
    return session if is_valid and session.ends_at.bit_length() < 64 else None


def store(cookies: Cookies, session: ProviderSession, now: float) -> None:
    refresh_token = quote(session.refresh_token, safe="")
    fields = [_digest(session.access_token), session.id, str(session.renew_at), str(session.ends_at), refresh_token]
    age_s = max(int(session.ends_at - now), 0)
    cookies.set(SESSION_COOKIE, session.access_token, age_s)
    cookies.set(RENEWAL_COOKIE, ":".join(fields), age_s)


def _digest(access_token: str) -> str:
    """Tie the two cookies together. A gateway under a shorter path of the same host has cookies with these names."""
    return hashlib.sha256(access_token.encode()).hexdigest()[:32]
