"""The cookies of a sign-in to the console, which a browser may change at will."""

from typing import Any

from corgi.gateway.console.sign_in import attempts, provider_sessions
from corgi.gateway.console.sign_in.provider_sessions import ProviderSession
from corgi.gateway.cookies import Cookies

STATE = "0123456789abcdef"


def headers() -> list[bytes]:
    cookies = _cookies(b"")
    provider_sessions.store(cookies, ProviderSession("abc", "a.b.c", "v1:/+=", 10, 100), now=0)
    session = "; ".join([f"{name}={change.value}" for name, change in cookies.changes.items()])
    return [f"{session}; corgi_attempt_{STATE[:8]}={STATE}:nonce:verifier:%2Ftopics".encode()]


def read(header: bytes) -> None:
    cookies = _cookies(header)
    if (session := provider_sessions.load(cookies)) is not None:
        session.is_due(50.0)
        provider_sessions.store(cookies, session, now=50.0)
    destination = attempts.take(cookies, STATE).destination
    assert destination.startswith("/")
    assert not destination.startswith("//")


def _cookies(header: bytes) -> Cookies:
    scope: Any = {"headers": [(b"cookie", header)]}
    return Cookies(scope)
