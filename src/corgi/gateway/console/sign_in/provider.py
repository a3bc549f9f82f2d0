"""The console's OAuth client: the authorization code flow with PKCE, renewal and revocation (RFC 9700).

Requests run in threads of their own, so a provider that hangs delays nothing else. No error quotes a code or a token.
"""

import asyncio
import re
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from math import inf
from pathlib import Path
from typing import Any, NamedTuple, override
from urllib.parse import quote, urlencode

from corgi._internal import Pause, oauth, provider_timeout_s, request_json
from corgi.base.auth.sasl import TOKEN_BYTES_MAX
from corgi.base.errors import CorgiError
from corgi.base.limits import KIB
from corgi.gateway.console.sign_in.attempts import Attempt
from corgi.gateway.console.sign_in.id_tokens import check_id_token
from corgi.gateway.console.visit import Fields
from corgi.gateway.options import SignInOptions

THREADS = 8
CALLS_MAX = 200  # that run or wait for a thread
REQUESTS_PER_CALL = 3  # a sign-in needs the discovery document, the tokens and the keys
DISCOVERY_S = 60.0  # how long the discovery document is used
REFRESH_TOKEN_BYTES_MAX = 8 * KIB
UNSTATED_LIFETIME_S = 120  # assumed for a token without expires_in
_SHOWN_MAX = 300  # characters of a provider's error
_OK = 200
_SECRET_FIELDS = ("code", "code_verifier", "refresh_token", "token")
_JWT = re.compile(r"[\w-]+\.[\w-]+\.[\w-]+", re.ASCII)
_OUTAGE_HINT = "try again later, or log in as a local user; the gateway must be able to reach the provider"
_CLIENT_HINT = "check the gateway's --sign-in-client-id and --sign-in-client-secret-file"
_HINTS = {
    "access_denied": "sign in again and give your consent, or ask for access to this application at the provider",
    "invalid_client": _CLIENT_HINT,
    "unauthorized_client": _CLIENT_HINT,
    "invalid_grant": "sign in again",
    "invalid_scope": "check the gateway's --sign-in-scope",
}


class Tokens(NamedTuple):
    """What the provider has issued. ``refresh`` may be empty."""

    access: str
    refresh: str
    lifetime_s: int

    @override
    def __repr__(self) -> str:
        return f"Tokens(lifetime_s={self.lifetime_s})"


class _Discovery(NamedTuple):
    """What the discovery document says. ``revocation_endpoint`` may be empty."""

    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    revocation_endpoint: str
    needs_secret_in_form: bool
    responses_name_issuer: bool


class ProviderClient:
    """Contacts the provider on first use. The constructor raises CorgiError "invalid-configuration" for a file."""

    def __init__(self, options: SignInOptions) -> None:
        if options.client_secret_file is not None:
            _read_setting(options.client_secret_file)
        if options.ca_file is not None:
            _read_setting(options.ca_file)
        self._timeout_s = provider_timeout_s()
        self._options = options
        self._ca_file = str(options.ca_file or "")
        self._threads = ThreadPoolExecutor(THREADS, "corgi-sign-in")
        self._calls = 0
        self._discovery: _Discovery | None = None
        self._discovered_at = -inf
        self._pauses: defaultdict[str, Pause] = defaultdict(Pause)  # by URL

    @property
    def call_s(self) -> float:
        """The time limit of each call."""
        return REQUESTS_PER_CALL * self._timeout_s

    async def authorization_url(self, attempt: Attempt, redirect_uri: str) -> str:
        """Return the address of the provider's sign-in page. Raises CorgiError."""
        endpoint = (await self._call(self._discover)).authorization_endpoint
        parameters = {
            "response_type": "code",
            "client_id": self._options.client_id,
            "redirect_uri": redirect_uri,
            "scope": " ".join(dict.fromkeys(["openid", *self._options.scope.split()])),
            "state": attempt.state,
            "nonce": attempt.nonce,
            "code_challenge": oauth.code_challenge(attempt.verifier),
            "code_challenge_method": "S256",
        }
        if self._options.audience:
            parameters["audience"] = self._options.audience
        separator = "&" if "?" in endpoint else "?"
        return endpoint + separator + urlencode(parameters, quote_via=quote)

    async def redeem(self, response: Fields, attempt: Attempt, redirect_uri: str) -> Tokens:
        """Check the response that the browser has brought, and exchange its code. Raises CorgiError."""
        return await self._call(lambda: self._redeem(response, attempt, redirect_uri))

    async def refresh(self, refresh_token: str) -> Tokens:
        """Return new tokens. Raises CorgiError."""
        form = {"grant_type": "refresh_token", "refresh_token": refresh_token}
        return await self._call(lambda: _tokens_in(self._post(self._discover().token_endpoint, form)))

    async def revoke(self, refresh_token: str) -> None:
        """Revoke a refresh token, if the provider offers that (RFC 7009). Raises CorgiError."""

        def revoke() -> None:
            if endpoint := self._discover().revocation_endpoint:
                self._post(endpoint, {"token": refresh_token, "token_type_hint": "refresh_token"})

        await self._call(revoke)

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def _call[T](self, function: Callable[[], T]) -> T:
        if self._calls >= CALLS_MAX:
            raise CorgiError("overloaded", "too many requests wait for the identity provider", hint=_OUTAGE_HINT)
        self._calls += 1
        try:
            async with asyncio.timeout(self.call_s):
                return await asyncio.get_running_loop().run_in_executor(self._threads, function)
        except TimeoutError:
            raise _outage(f"it did not answer within {self.call_s:g} s") from None
        except CorgiError as error:
            if error.code == "unreachable":
                raise _outage(error.message) from None
            raise
        finally:
            self._calls -= 1

    def _discover(self) -> _Discovery:
        if self._discovery is None or time.monotonic() - self._discovered_at > DISCOVERY_S:
            issuer = self._options.issuer
            with self._pauses[issuer].observed(issuer):
                self._discovery = _discovery_in(oauth.discover(issuer, ca_file=self._ca_file))
            self._discovered_at = time.monotonic()
        return self._discovery

    def _redeem(self, response: Fields, attempt: Attempt, redirect_uri: str) -> Tokens:
        discovery = self._discover()
        needs_issuer = "iss" in response or discovery.responses_name_issuer
        if needs_issuer and response["iss"] != self._options.issuer:  # RFC 9207
            raise _unusable("the response does not name the configured issuer", "sign in again")
        if "error" in response:
            raise _refusal(response["error"], response["error_description"])
        code = response["code"]
        if not (code and code.isascii()):
            raise _unusable("the response has no authorization code", "sign in again")
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": redirect_uri,
            "code_verifier": attempt.verifier,
        }
        document = self._post(discovery.token_endpoint, form)
        id_token = document.get("id_token")
        if not isinstance(id_token, str):
            raise _unusable("the provider sent no ID token", "allow the scope openid for the client")
        with self._pauses[discovery.jwks_uri].observed(discovery.jwks_uri):
            check_id_token(id_token, attempt.nonce, self._options, discovery.jwks_uri)
        return _tokens_in(document)

    def _post(self, url: str, fields: Mapping[str, str]) -> dict[str, Any]:
        """Send a form with the client's credentials."""
        client_id = self._options.client_id
        secret_file = self._options.client_secret_file
        secret = "" if secret_file is None else _read_setting(secret_file)
        form = dict(fields)
        authorization = ""
        if not secret:
            form["client_id"] = client_id
        elif self._discover().needs_secret_in_form:
            form |= {"client_id": client_id, "client_secret": secret}
        else:
            authorization = oauth.basic_authorization(client_id, secret)
        with self._pauses[url].observed(url):
            status, document = request_json(url, form=form, authorization=authorization, ca_file=self._ca_file)
        if status == _OK:
            return document
        if status not in oauth.REFUSALS:
            raise CorgiError("unreachable", f"{url} answered with status {status}")
        secrets = [secret, *map(form.get, _SECRET_FIELDS)]
        description = oauth.redacted(str(document.get("error_description", "")), secrets)
        raise _refusal(str(document.get("error", f"status {status}")), description)


def _discovery_in(document: dict[str, Any]) -> _Discovery:
    methods = document.get("token_endpoint_auth_methods_supported")
    if not isinstance(methods, list):
        methods = []
    return _Discovery(
        authorization_endpoint=oauth.endpoint_in(document, "authorization_endpoint"),
        token_endpoint=oauth.endpoint_in(document, "token_endpoint"),
        jwks_uri=oauth.endpoint_in(document, "jwks_uri"),
        revocation_endpoint=oauth.endpoint_in(document, "revocation_endpoint", is_required=False),
        needs_secret_in_form="client_secret_post" in methods and "client_secret_basic" not in methods,
        responses_name_issuer=document.get("authorization_response_iss_parameter_supported") is True,
    )


def _tokens_in(document: dict[str, Any]) -> Tokens:
    access = document.get("access_token")
    if not isinstance(access, str) or not _JWT.fullmatch(access):
        hint = "request a token for Corgi with the gateway's --sign-in-audience or --sign-in-scope"
        raise _unusable("the provider's access token is not a signed JWT", hint)
    if len(access) > TOKEN_BYTES_MAX:
        message = f"the access token has {len(access)} bytes, and the limit is {TOKEN_BYTES_MAX}"
        raise _unusable(message, "make the provider put fewer groups into it")
    refresh = document.get("refresh_token")
    if not (isinstance(refresh, str) and refresh.isascii() and len(quote(refresh, safe="")) <= REFRESH_TOKEN_BYTES_MAX):
        refresh = ""
    try:
        lifetime_s = int(document.get("expires_in", UNSTATED_LIFETIME_S))
    except TypeError, ValueError, OverflowError:
        lifetime_s = UNSTATED_LIFETIME_S
    return Tokens(access, refresh, max(lifetime_s, 0))


def _read_setting(path: Path) -> str:
    hint = "check the gateway's --sign-in-client-secret-file and --sign-in-ca-file"
    try:
        text = path.read_text("utf-8-sig").strip()
    except (OSError, UnicodeDecodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "it is not UTF-8 text"
        raise CorgiError("invalid-configuration", f"{path} cannot be read: {why}", hint=hint) from None
    if not text:
        raise CorgiError("invalid-configuration", f"{path} is empty", hint=hint)
    return text


def _refusal(code: str, description: str) -> CorgiError:
    why = f"{code}: {description}" if description else code
    hint = _HINTS.get(code, "sign in again; if that fails too, check the console's client at the provider")
    return CorgiError("authentication-failed", f"the identity provider refused: {why[:_SHOWN_MAX]!r}", hint=hint)


def _unusable(message: str, hint: str) -> CorgiError:
    return CorgiError("authentication-failed", message, hint=hint)


def _outage(why: str) -> CorgiError:
    return CorgiError("unreachable", f"the identity provider is not available: {why}", hint=_OUTAGE_HINT)
