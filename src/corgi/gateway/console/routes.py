"""The console's HTTP layer: sessions, CSRF tokens, security headers, static files and error pages."""

import asyncio
import contextlib
import hashlib
import secrets
import time
from collections.abc import AsyncIterator
from importlib import resources
from typing import Any
from urllib.parse import quote, unquote

from litestar import Request, Response, Router, route
from litestar.handlers import HTTPRouteHandler
from litestar.response import Stream

from corgi import Identity
from corgi._internal import group_warnings_to
from corgi.base.errors import CorgiError
from corgi.gateway.callers import SESSION_COOKIE
from corgi.gateway.console import findings, sessions
from corgi.gateway.console.decoding import Decoding
from corgi.gateway.console.formats import visible
from corgi.gateway.console.logins import Frame, Handler, HttpRequest, Logins, ToProvider
from corgi.gateway.console.monitor import Monitor, Monitors
from corgi.gateway.console.pages import (
    access,
    apps,
    cluster,
    dead_letters,
    groups,
    job_actions,
    jobs,
    limits,
    message,
    mirrors,
    outcomes,
    queues,
    scheduled,
    search,
    topics,
)
from corgi.gateway.console.rendering import environment
from corgi.gateway.console.sign_in import provider_sessions
from corgi.gateway.console.visit import Download, Fields, Page, Redirect, Result, View, Visit, page
from corgi.gateway.context import Gateway
from corgi.gateway.cookies import Cookies
from corgi.gateway.problems import error_of, status_of
from corgi.gateway.root_path import add_root

SECTIONS = (
    cluster, topics, message, groups, queues, jobs, limits, apps, outcomes, dead_letters, scheduled, mirrors, access,
    job_actions, search,
)  # fmt: skip
CSRF_COOKIE, NOTICE_COOKIE = "corgi_csrf", "corgi_notice"
NOTICE_CHARACTERS_MAX = 300
STALE_S = 15.0
NO_QUORUM_S = 2.0  # a page's time limit while a Paxos group is known to have no majority
IDENTITY_WAIT_S = 1.0  # for the first page of a person who has signed in
STATIC = {"console.css": "text/css", "console.js": "text/javascript", "icon.svg": "image/svg+xml"}
HEADERS = {
    "content-security-policy": "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
    "x-content-type-options": "nosniff",
    "referrer-policy": "same-origin",
    "cache-control": "no-store",
}


class Console:
    """The console of one gateway. ``running()`` belongs among the application's lifespans."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._monitors = Monitors(gateway.pool)
        self._logins = Logins(gateway, self._monitors)
        folder = resources.files("corgi.gateway.console") / "static"
        self._static = {name: (folder / name).read_bytes() for name in STATIC}
        self._version = hashlib.sha256(b"".join(self._static.values())).hexdigest()[:12]

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the console's background work until the block ends."""
        async with contextlib.aclosing(self._logins), self._monitors.sampling():
            yield

    def router(self) -> Router:
        """Return the routes of all pages."""
        handlers = [self._page(path, view) for section in SECTIONS for path, view in section.ROUTES.items()]
        handlers += [self._file(name) for name in STATIC]
        handlers += [self._handler(path, handler) for path, handler in self._logins.handlers().items()]
        return Router("/", route_handlers=handlers, include_in_schema=False)

    def _file(self, name: str) -> HTTPRouteHandler:
        async def send() -> Response[bytes]:
            headers = {**HEADERS, "cache-control": "max-age=86400"}  # links carry a hash of the contents
            return Response(self._static[name], media_type=STATIC[name], headers=headers)

        return route(f"/static/{name}", http_method=["GET"])(send)

    def _page(self, path: str, view: View) -> HTTPRouteHandler:
        async def show(request: HttpRequest, form: Fields | None, frame: Frame) -> Result:
            viewer = await self._logins.viewer(request, frame)
            mq = (await self._gateway.caller(request.scope, viewer.credentials)).mq
            monitor = await self._monitors.of(viewer.credentials, viewer.session_id)
            if viewer.session_id and (identity := await _identity_of(monitor)) is not None:
                frame["person"] = identity.person or identity.user
                if _has_no_rights(identity):
                    frame["status"] = 403
                    return page("no_rights", me=identity)
            query, decoding = Fields(request.scope["query_string"]), Decoding(self._gateway.decoder)
            visit = frame["visit"] = Visit(path, query, form, mq, monitor, decoding)
            frame["outage"] = findings.outage(monitor.health.value)
            limit_s = NO_QUORUM_S if frame["outage"] else self._gateway.options.timeout_s
            try:
                async with asyncio.timeout(limit_s if form is None else None):
                    result = await view(visit)
            except TimeoutError:
                hint = "the Overview shows which nodes are unavailable"
                raise CorgiError("timeout", f"the cluster did not answer within {limit_s:g} s", hint=hint) from None
            failure = next((feed.error for feed in visit.feeds if feed.error), None)
            if failure is not None and not failure.retryable and path != "/":
                raise failure.copy()
            oldest = min((feed.at for feed in visit.feeds if feed.value is not None), default=time.time())
            frame["stale_ms"] = int(oldest * 1000) if time.time() - oldest > STALE_S else 0
            frame["failure"], frame["loading"] = failure, any(feed.value is None for feed in visit.feeds)
            frame["outage"] = findings.outage(monitor.health.value)
            return result

        return self._handler(path, show)

    def _handler(self, path: str, show: Handler) -> HTTPRouteHandler:
        async def handle(request: Request[Any, Any, Any]) -> Response[Any]:
            cookies = Cookies(request.scope)
            nonce = cookies[CSRF_COOKIE]
            if not nonce:
                nonce = secrets.token_hex(16)
                cookies.set(CSRF_COOKIE, nonce, None)
            session = cookies[SESSION_COOKIE]
            if (provider_session := provider_sessions.load(cookies)) is not None:
                session = provider_session.id  # open forms stay valid when the token is renewed
            query = request.scope["query_string"].decode("latin-1")
            frame: Frame = {
                "path": path,
                "here": f"{path}?{query}" if query else path,
                "csrf": sessions.csrf_token(nonce, session),
                "notice": unquote(cookies[NOTICE_COOKIE]),
                "logged_in": bool(session),
                "version": self._version,
                "cookies": cookies,
                "farewell": "",
                **dict.fromkeys(("visit", "outage", "failure", "stale_ms", "loading", "person")),
            }
            try:
                form = Fields(await request.body()) if request.method == "POST" else None
                if form is not None:
                    sessions.check_csrf(form, frame["csrf"])
                warnings: list[str] = []
                with group_warnings_to(warnings.append):
                    result = await show(request, form, frame)
                if warnings and isinstance(result, Redirect):
                    result = result._replace(notice=f"{result.notice} Warning: {warnings[0]}")
                return self._respond(result, frame, frame.get("status", 200))
            except Exception as exception:  # noqa: BLE001 - `error_of` logs unexpected ones
                error = error_of(exception)
            if error.code == "authentication-failed":
                return self._respond(await self._logins.after_refusal(request, frame), frame, 303)
            in_doubt = error.in_doubt and request.method == "POST"
            return self._respond(page("error", error=error, in_doubt=in_doubt), frame, status_of(error))

        return route(path, http_method=["GET", "POST"])(handle)

    def _respond(self, result: Result | ToProvider, frame: Frame, status: int) -> Response[Any]:
        cookies: Cookies = frame["cookies"]
        root = self._gateway.options.root_path
        response: Response[Any]
        if isinstance(result, Download):
            headers = {**HEADERS, "content-disposition": f'attachment; filename="{result.name}"'}
            response = Stream(result.chunks, status_code=200, media_type=result.media_type, headers=headers)
        elif isinstance(result, Page):
            html = environment().get_template(f"{result.template}.html").render({**frame, **result.values})
            response = Response(
                add_root(html, root).encode(), status_code=status, media_type="text/html", headers=HEADERS
            )
            if frame["notice"]:
                cookies.delete(NOTICE_COOKIE)
        elif isinstance(result, ToProvider):
            response = Response(b"", status_code=303, headers={**HEADERS, "location": result.url})
        else:
            response = Response(b"", status_code=303, headers={**HEADERS, "location": root + result.to})
            if result.notice:
                cookies.set(NOTICE_COOKIE, quote(visible(result.notice[:NOTICE_CHARACTERS_MAX]), safe=""), 30)
        secure = self._gateway.options.secure
        for name, (value, age_s) in cookies.changes.items():
            response.set_cookie(
                name, value, max_age=age_s, path=root or "/", httponly=True, secure=secure, samesite="lax"
            )
        return response


async def _identity_of(monitor: Monitor) -> Identity | None:
    """Return who the viewer is, or None if the cluster has not answered yet."""
    if monitor.identity.value is None and monitor.identity.error is None:
        return await monitor.identity.get(IDENTITY_WAIT_S)
    return await monitor.identity.get()


def _has_no_rights(identity: Identity) -> bool:
    return identity.enforced and not identity.admin and not identity.permissions
