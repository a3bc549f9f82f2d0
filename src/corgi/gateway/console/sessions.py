"""Logins and CSRF tokens. A session is a short-lived token of the cluster, so it works with any gateway process."""

import hashlib
import hmac
import re

from corgi.base.errors import CorgiError
from corgi.gateway.callers import Credentials
from corgi.gateway.console.visit import Fields
from corgi.gateway.pool import ClientPool

SESSION_S = 8 * 3_600
DESCRIPTION = "console session"
_LOCAL = re.compile(r"/(?!/)[\w./%?=&~+-]*", re.ASCII)


async def log_in(pool: ClientPool, form: Fields) -> str:
    """Exchange a user's password for a session token. Raises "authentication-failed"."""
    user, password = form["user"].strip(), form["password"]
    if not user or not password or not (user + password).isprintable():
        raise CorgiError("authentication-failed", "enter a user name and a password")
    async with pool.lease(Credentials(user, password)) as mq:
        token = await mq.tokens.create(expires=SESSION_S, description=DESCRIPTION)
    return token.secret


async def log_out(pool: ClientPool, token: str) -> None:
    """Revoke a session token."""
    async with pool.lease(Credentials(token=token)) as mq:
        identity = await mq.whoami()
        if identity.token is not None and identity.token.description == DESCRIPTION:
            await mq.tokens.revoke(identity.token.id)


def csrf_token(nonce: str, session: str) -> str:
    """Derive the token of a browser's forms from its two cookies, which other sites cannot read."""
    return hashlib.sha256(ascii((nonce, session)).encode()).hexdigest()


def check_csrf(form: Fields, expected: str) -> None:
    """Raise "origin-refused" unless the form carries the expected token."""
    if not hmac.compare_digest(form.raw("csrf"), expected.encode()):
        raise CorgiError("origin-refused", "the form has no valid CSRF token", hint="reload the page and try again")


def local_address(address: str) -> str:
    """Return ``address`` if it is a path on this site, and otherwise the first page."""
    return address if _LOCAL.fullmatch(address) else "/"
