"""The parts of OAuth that the nodes, the console and the clients share: discovery, PKCE, and a provider's responses."""

import base64
import hashlib
import re
from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import quote_plus

from corgi.base.errors import CorgiError
from corgi.client.transport.provider_http import check_url, request_json

DISCOVERY_PATH = "/.well-known/openid-configuration"
REFUSALS = (400, 401, 403)  # the statuses with which a provider refuses a grant
_OK = 200
_TOO_MANY_REQUESTS = 429
_SERVER_ERRORS = 500
_SHOWN_MAX = 200  # characters of a provider's text
_URL = re.compile(r'[!"$-~]+')  # visible ASCII, without a fragment
_ISSUER_HINT = "give the issuer exactly as in the provider's tokens, including any slash at its end"


def discover(issuer: str, *, authorization: str = "", ca_file: str = "", timeout_s: float = 0) -> dict[str, Any]:
    """Fetch an issuer's discovery document. Raises CorgiError "unreachable" or "invalid-configuration"."""
    url = issuer.rstrip("/") + DISCOVERY_PATH
    status, document = request_json(url, authorization=authorization, ca_file=ca_file, timeout_s=timeout_s)
    if is_outage(status):
        raise CorgiError("unreachable", f"{url} answered with status {status}", hint="try again later")
    if status != _OK or "issuer" not in document:
        message = f"{url} has no OpenID configuration (status {status})"
        raise CorgiError("invalid-configuration", message, hint=_ISSUER_HINT)
    if document["issuer"] != issuer:
        message = f"the discovery document names another issuer: {_shown(document['issuer'])}"
        raise CorgiError("invalid-configuration", message, hint=_ISSUER_HINT)
    return document


def endpoint_in(discovery: Mapping[str, Any], name: str, *, is_required: bool = True) -> str:
    """Return an endpoint of a discovery document, or "" for a missing one that is not required. Raises CorgiError."""
    url = discovery.get(name)
    hint = "check the issuer, and what is enabled at the provider"
    if not isinstance(url, str) or not url:
        if is_required:
            raise CorgiError("invalid-configuration", f"the identity provider has no {name}", hint=hint)
        return ""
    check_url(url, f"the provider's {name}")
    is_downgrade = discovery["issuer"].startswith("https:") and not url.startswith("https:")
    if is_downgrade or not _URL.fullmatch(url):
        message = f"the discovery document has an unsafe endpoint: {_shown(url)}"
        raise CorgiError("invalid-configuration", message, hint=hint)
    return url


def is_outage(status: int) -> bool:
    return status == _TOO_MANY_REQUESTS or status >= _SERVER_ERRORS


def basic_authorization(client_id: str, secret: str) -> str:
    """Return the Authorization header of a client (RFC 6749, section 2.3.1)."""
    login = f"{quote_plus(client_id)}:{quote_plus(secret)}"
    return f"Basic {base64.b64encode(login.encode()).decode()}"


def code_challenge(verifier: str) -> str:
    """Return the challenge of the method S256 (RFC 7636, section 4.2)."""
    digest = hashlib.sha256(verifier.encode()).digest()
    return base64.urlsafe_b64encode(digest).decode().rstrip("=")


def reason_in(response: Mapping[str, Any], status: int, *secrets: str) -> str:
    """Return the error in a provider's response: quoted, short, and without control characters or these secrets."""
    reason = response.get("error_description") or response.get("error")
    return _shown(redacted(str(reason), secrets)) if reason else str(status)


def redacted(text: str, secrets: Iterable[str | None]) -> str:
    """Remove the secrets of a request from a provider's text. Some providers quote them in their errors."""
    for secret in filter(None, secrets):
        text = text.replace(secret, "...")
    return text


def _shown(value: object) -> str:
    return ascii(value)[:_SHOWN_MAX]
