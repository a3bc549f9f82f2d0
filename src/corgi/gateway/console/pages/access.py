"""Users, roles, tokens, recent denials and certificate expiry."""

from typing import Any

from corgi.gateway.console.feed import Feed
from corgi.gateway.console.visit import ROWS, Redirect, Result, View, Visit, confirm, page


async def access(visit: Visit) -> Result:
    """Who may do what? Each part that the caller may not see says so."""
    monitor = visit.monitor
    feeds: dict[str, Feed[Any]] = {
        "identity": monitor.identity,
        "users": monitor.feed("users", lambda mq: mq.users.list()),
        "tokens": monitor.feed("tokens", lambda mq: mq.tokens.list()),
        "denials": monitor.feed("denials", lambda mq: mq.users.denials(limit=ROWS)),
        "health": monitor.health,
    }
    await visit.load(*feeds.values())
    visit.feeds.clear()
    nodes = (monitor.health.value or {}).get("nodes", ())
    expiry = {node["node"]: int(at * 1000) for node in nodes if (at := node["counters"].get("tls_expires_at_s"))}
    return page("access", **feeds, shown=visit.slice(feeds["users"].value or ()), expiry=expiry)


async def revoke(visit: Visit) -> Result:
    """Revoke a token, after confirmation."""
    token = visit.query["token"]
    if visit.form is None:
        effects = ["Every client and browser session that uses it is disconnected, and cannot log in with it again."]
        return confirm(f"Revoke the token {token}?", effects, "Revoke token", "/access")
    await visit.mq.tokens.revoke(token)
    await visit.monitor.feed("tokens", lambda mq: mq.tokens.list()).renew()
    return Redirect("/access", "Revoked the token.")


ROUTES: dict[str, View] = {"/access": access, "/access/revoke": revoke}
