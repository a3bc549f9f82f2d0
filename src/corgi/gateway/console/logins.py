"""The pages that begin and end a session: with a local user's password, or with an identity provider."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from litestar import Request

from corgi.base.errors import CorgiError
from corgi.gateway.callers import SESSION_COOKIE, Credentials, credentials_of
from corgi.gateway.console import sessions
from corgi.gateway.console.formats import url
from corgi.gateway.console.monitor import Monitors
from corgi.gateway.console.sign_in import attempts, provider_sessions
from corgi.gateway.console.sign_in.claims import Claims
from corgi.gateway.console.sign_in.provider import ProviderClient
from corgi.gateway.console.sign_in.provider_sessions import RENEWAL_COOKIE, ProviderSession
from corgi.gateway.console.sign_in.renewals import CLAIMED, Renewals
from corgi.gateway.console.visit import Fields, Page, Redirect, Result, page
from corgi.gateway.context import Gateway
from corgi.gateway.cookies import Cookies
from corgi.gateway.options import CALLBACK_PATH, SignInOptions
from corgi.gateway.problems import logger, status_of

START_PATH = "/login/start"
OTHER_RENEWAL_S = 2.0  # between redirects; a claim of 30 s ends before a browser gives up after 20 of them
_FORM_LOST = "The action was not completed, because your session was being renewed. Try it again."

HttpRequest = Request[Any, Any, Any]
Frame = dict[str, Any]  # the values of the template around a page


class ToProvider(NamedTuple):
    """A redirect to the identity provider, which is the only other site that the console sends a browser to."""

    url: str


Handler = Callable[[HttpRequest, Fields | None, Frame], Awaitable[Result | ToProvider]]


class Viewer(NamedTuple):
    """The credentials for a page. ``session_id`` is empty unless they are those of a provider's session."""

    credentials: Credentials
    session_id: str = ""


class _SignIn(NamedTuple):
    options: SignInOptions
    provider: ProviderClient
    renewals: Renewals


class Logins:
    """The logins of one console. The constructor raises CorgiError "invalid-configuration"."""

    def __init__(self, gateway: Gateway, monitors: Monitors) -> None:
        self._gateway = gateway
        self._monitors = monitors
        self._sign_in: _SignIn | None = None
        if (options := gateway.options.sign_in) is not None:
            provider = ProviderClient(options)
            self._sign_in = _SignIn(options, provider, Renewals(provider, Claims(gateway.options)))

    def handlers(self) -> dict[str, Handler]:
        """Return the handler of each path."""
        return {"/login": self._log_in, "/logout": self._log_out, START_PATH: self._start, CALLBACK_PATH: self._finish}

    async def viewer(self, request: HttpRequest, frame: Frame) -> Viewer:
        """Return the request's credentials, after a renewal if one is due. Raises "authentication-failed"."""
        credentials = credentials_of(request.scope)
        session = provider_sessions.load(frame["cookies"])
        if session is None or session.access_token != credentials.token:
            return Viewer(credentials)
        frame["farewell"] = "Your session has ended."
        if self._sign_in is not None and session.is_due(time.time()):
            try:
                session = await self._sign_in.renewals.renew(session)
            except CorgiError as error:  # the nodes decide whether the old token is still valid
                frame["farewell"] = f"Your session could not be renewed, because {error.message}."
                frame["is_renewed_elsewhere"] = error.code == CLAIMED
            else:
                provider_sessions.store(frame["cookies"], session, time.time())
        return Viewer(Credentials(token=session.access_token), session.id)

    async def after_refusal(self, request: HttpRequest, frame: Frame) -> Redirect:
        """Lead to the login page or, while another gateway renews the session, to the same page with newer cookies."""
        if frame.get("is_renewed_elsewhere"):
            await asyncio.sleep(OTHER_RENEWAL_S)
            return Redirect(sessions.local_address(frame["here"]), _FORM_LOST if request.method == "POST" else "")
        return Redirect(url("/login", next=frame["here"]), frame["farewell"])

    async def aclose(self) -> None:
        if self._sign_in is not None:
            await self._sign_in.renewals.close()
            self._sign_in.provider.close()

    async def _log_in(self, request: HttpRequest, form: Fields | None, frame: Frame) -> Result:
        destination = _destination_of(request)
        if form is None:
            return self._login_page(frame, destination)
        try:
            token = await sessions.log_in(self._gateway.pool, form)
        except CorgiError as error:
            frame["status"] = status_of(error)
            return self._login_page(frame, destination, error=error, user=form["user"])
        frame["cookies"].set(SESSION_COOKIE, token, sessions.SESSION_S)
        frame["cookies"].delete(RENEWAL_COOKIE)
        return Redirect(destination)

    async def _start(self, request: HttpRequest, _form: Fields | None, frame: Frame) -> Result | ToProvider:
        """Send the browser to the provider. A link leads here, because a form may not redirect to another site."""
        sign_in = self._required_sign_in()
        attempt = attempts.begin(frame["cookies"], _destination_of(request))
        try:
            return ToProvider(await sign_in.provider.authorization_url(attempt, self._redirect_uri(request)))
        except CorgiError as error:
            return self._failure_page(frame, attempt.destination, error)

    async def _finish(self, request: HttpRequest, _form: Fields | None, frame: Frame) -> Result:
        """Turn the provider's response into a session."""
        frame["here"] = "/login"  # no page may repeat the code
        sign_in = self._required_sign_in()
        response = Fields(request.scope["query_string"])
        try:
            attempt = attempts.take(frame["cookies"], response["state"])
        except CorgiError as error:
            return self._failure_page(frame, "/", error)
        try:
            tokens = await sign_in.provider.redeem(response, attempt, self._redirect_uri(request))
            await self._present(tokens.access)
        except CorgiError as error:
            logger.warning("a sign-in to the console failed: %s", error.message)
            return self._failure_page(frame, attempt.destination, error)
        now = time.time()
        provider_sessions.store(frame["cookies"], ProviderSession.begin(tokens, now), now)
        return Redirect(attempt.destination)

    async def _log_out(self, _request: HttpRequest, form: Fields | None, frame: Frame) -> Result:
        if form is None:
            return Redirect("/")
        cookies: Cookies = frame["cookies"]
        cookies.delete(SESSION_COOKIE)
        cookies.delete(RENEWAL_COOKIE)
        if (session := provider_sessions.load(cookies)) is not None:
            await self._end(session)
            return Redirect("/login", "You are logged out of the console, but not of your identity provider.")
        if token := cookies[SESSION_COOKIE]:
            await self._monitors.drop(Credentials(token=token))
            with contextlib.suppress(CorgiError):  # it expires anyway
                await sessions.log_out(self._gateway.pool, token)
        return Redirect("/login", "You are logged out.")

    async def _end(self, session: ProviderSession) -> None:
        await self._monitors.drop(session.id)
        if self._sign_in is None:
            return
        self._sign_in.renewals.forget(session.id)
        if session.refresh_token:
            with contextlib.suppress(CorgiError):  # the browser forgets it anyway
                await self._sign_in.provider.revoke(session.refresh_token)

    async def _present(self, access_token: str) -> None:
        """Raise "authentication-failed" if the cluster refuses the token. An outage is left to the next page."""
        try:
            async with self._gateway.pool.lease(Credentials(token=access_token)):
                return
        except CorgiError as error:
            if error.code == "authentication-failed":
                hint = "an administrator finds the cause with `corgi user denials`, or on the Access page"
                raise CorgiError(error.code, f"the cluster refused your token: {error.message}", hint=hint) from None

    def _required_sign_in(self) -> _SignIn:
        if self._sign_in is None:
            hint = "start it with --sign-in-issuer and --sign-in-client-id"
            raise CorgiError("not-found", "this gateway has no identity provider", hint=hint)
        return self._sign_in

    def _redirect_uri(self, request: HttpRequest) -> str:
        """The guard has checked the host, and the provider accepts only the URIs that are registered with it."""
        options = self._gateway.options
        scheme = "https" if options.secure else "http"
        derived = f"{scheme}://{request.headers.get('host', '')}{options.root_path}{CALLBACK_PATH}"
        return self._required_sign_in().options.redirect_uri or derived

    def _failure_page(self, frame: Frame, destination: str, error: CorgiError) -> Page:
        frame["status"] = status_of(error)
        return self._login_page(frame, destination, sign_in_error=error)

    def _login_page(self, frame: Frame, destination: str, **values: Any) -> Page:
        frame["here"] = url("/login", next=destination)
        provider = ""
        if self._sign_in is not None:
            provider = urlsplit(self._sign_in.options.issuer).hostname or ""
        defaults = {"error": None, "sign_in_error": None, "user": ""}
        return page("login", provider=provider, start=url(START_PATH, next=destination), **defaults | values)


def _destination_of(request: HttpRequest) -> str:
    return sessions.local_address(Fields(request.scope["query_string"])["next"])
