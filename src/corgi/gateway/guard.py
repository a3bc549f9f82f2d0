"""The outermost ASGI layer: protection against other sites' pages, and the release of each request's client.

A gateway on the loopback may need no credentials, and a browser sends the console's cookie automatically. Two checks
therefore keep other sites out:

- The ``Host`` must be an IP address, ``localhost`` or a configured name. This defeats DNS rebinding.
- A request that a browser marks as coming from another origin is refused, unless that origin is configured. Links to
  the console still work.

Requests of the SQS API pass the same checks, and are then served without the framework.
"""

import ipaddress
from functools import lru_cache
from typing import Any

import msgspec
from litestar.types import ASGIApp, Receive, Scope, Send

from corgi.base.errors import CorgiError
from corgi.gateway.bodies import protect_slashes
from corgi.gateway.context import CALLER, GATEWAY, STREAM, Gateway
from corgi.gateway.problems import PROBLEM_JSON, problem_headers, problem_of
from corgi.gateway.responses import BODY
from corgi.gateway.root_path import remove_root
from corgi.gateway.sqs.endpoint import is_sqs, serve_sqs

API_PREFIX = "/v1/"
_OWN_SITE = (b"same-origin", b"none")  # values of Sec-Fetch-Site; "none" is a typed or bookmarked address


class Guard:
    """See the module."""

    def __init__(self, app: ASGIApp, gateway: Gateway) -> None:
        self._app = app
        self._gateway = gateway
        self._root = gateway.options.root_path
        self._names = {name.lower() for name in (*gateway.options.allowed_hosts, gateway.options.host, "localhost")}
        self._origins = {origin.lower().encode() for origin in gateway.options.allowed_origins}
        self._host_allowed = lru_cache(64)(self._check_host)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self._root:
            remove_root(scope, self._root)
        sqs = is_sqs(scope)
        refusal = self._refusal(scope, sqs=sqs)
        if refusal is not None and not sqs:
            await _refuse(scope, send, refusal)
            return
        scope["state"][GATEWAY] = self._gateway
        protect_slashes(scope)
        try:
            if sqs:
                await serve_sqs(self._gateway, scope, receive, send, refusal)
                return
            await self._app(scope, receive, send)
            if BODY in scope["state"]:
                send_body = scope["state"][BODY]
                _keep_only_own_state(scope)
                await send_body(send)
        finally:
            self._gateway.finish(scope)

    def _refusal(self, scope: Scope, *, sqs: bool) -> CorgiError | None:
        host, origin, site = b"", None, None
        for name, value in scope["headers"]:
            if name == b"host":
                host = value
            elif name == b"origin":
                origin = value.lower()
            elif name == b"sec-fetch-site":
                site = value
        if not self._host_allowed(host):
            message = f"this gateway does not answer to the host name {host.decode('latin-1')!r}"
            return CorgiError("origin-refused", message, hint="start the gateway with --allow-host NAME")
        if site is None:  # not a browser, an older one, or a WebSocket
            foreign = origin is not None and origin.partition(b"://")[2] != host.lower()
        else:
            foreign = site not in _OWN_SITE
        if not foreign:
            return None
        if not sqs and (origin in self._origins if scope["path"].startswith(API_PREFIX) else _is_link(scope)):
            return None
        message = f"requests from the origin {(origin or b'of another site').decode('latin-1')!r} are not allowed"
        return CorgiError("origin-refused", message, hint="start the gateway with --allow-origin ORIGIN")

    def _check_host(self, header: bytes) -> bool:
        text = header.decode("latin-1").lower()
        name = text[1:].partition("]")[0] if text.startswith("[") else text.partition(":")[0]
        if name in self._names or "*" in self._names:
            return True
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return False
        return True


def _keep_only_own_state(scope: Any) -> None:
    """Free the request's headers and parameters, and what the framework has derived from them."""
    scope["state"] = {name: value for name, value in scope["state"].items() if name in (CALLER, STREAM)}
    scope["headers"].clear()
    for name in [name for name in scope if name not in ("type", "method", "state")]:
        del scope[name]


def _is_link(scope: Scope) -> bool:
    """Return whether the request only opens a page. The router ignores repeated slashes, so this does too."""
    return scope.get("method") in ("GET", "HEAD") and scope["path"].strip().lstrip("/").partition("/")[0] != "v1"


async def _refuse(scope: Scope, send: Any, error: CorgiError) -> None:
    if "method" not in scope:
        await send({"type": "websocket.close"})  # before the handshake, this is a 403
        return
    problem = problem_of(error)
    headers = {**problem_headers(problem), "content-type": PROBLEM_JSON}
    encoded = [(name.encode(), value.encode()) for name, value in headers.items()]
    await send({"type": "http.response.start", "status": problem.status, "headers": encoded})
    await send({"type": "http.response.body", "body": msgspec.json.encode(problem)})
