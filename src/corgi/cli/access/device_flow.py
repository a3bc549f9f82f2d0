"""The device authorization grant (RFC 8628) of a public client, and the revocation of its tokens (RFC 7009)."""

import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from time import monotonic, sleep, time
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.transport.oauth import REFUSALS, code_challenge, discover, endpoint_in, is_outage, reason_in
from corgi.client.transport.provider_http import check_url, request_json
from corgi.client.transport.retry_after import BusyError
from corgi.client.transport.saved_login import Session, seconds_of

DEVICE_GRANT = "urn:ietf:params:oauth:grant-type:device_code"
INTERVAL_S = 5.0  # unless the provider states one
INTERVAL_S_MIN = 1.0
SLOW_DOWN_S = 5.0
OUTAGE_INTERVAL_S_MAX = 30.0
CODE_LIFETIME_S = 600.0  # unless the provider states one
_VERIFIER_BYTES = 48
_CLIENT_HINT = "the client must be public, and have the device authorization grant enabled; also check the scope"


@dataclass(frozen=True, slots=True)
class Provider:
    """Where and as which OAuth client a person logs in. An empty audience is not requested."""

    issuer: str
    client_id: str
    scope: str
    audience: str


def log_in(provider: Provider, show: Callable[[str, str], None]) -> Session:
    """Wait until the person has approved the login in a browser.

    Args:
        provider: The provider and the client.
        show: Called with the URL to open and the code to enter. Both are untrusted text.

    Raises:
        CorgiError: `authentication-failed`, `unreachable`, `invalid-argument` or `invalid-configuration`.
    """
    check_url(provider.issuer, "the issuer")
    discovery = discover(provider.issuer)
    device_url = endpoint_in(discovery, "device_authorization_endpoint")
    token_url = endpoint_in(discovery, "token_endpoint")
    revocation_url = endpoint_in(discovery, "revocation_endpoint", is_required=False)
    verifier = secrets.token_urlsafe(_VERIFIER_BYTES)
    grant = _request_codes(device_url, provider, verifier)
    page = _text(grant, "verification_uri_complete", "verification_uri", "verification_url")
    check_url(page, "the provider's verification_uri")
    show(page, _text(grant, "user_code"))
    session = Session(client_id=provider.client_id, token_url=token_url, revocation_url=revocation_url)
    return _poll(session, grant, verifier)


def revoke(session: Session) -> None:
    """Revoke the refresh token, or the access token if there is none. Raises CorgiError."""
    kind = "refresh_token" if session.refresh_token else "access_token"
    token = session.refresh_token or session.access_token
    form = {"token": token, "token_type_hint": kind, "client_id": session.client_id}
    status, response = request_json(session.revocation_url, form=form)
    if status not in (200, 204):
        raise CorgiError("unreachable", f"{session.revocation_url} answered {reason_in(response, status, token)}")


def _request_codes(url: str, provider: Provider, verifier: str) -> dict[str, Any]:
    """Request the device code and the user code. A provider that does not use PKCE here ignores its fields."""
    fields = {
        "client_id": provider.client_id,
        "scope": provider.scope,
        "audience": provider.audience,
        "code_challenge": code_challenge(verifier),
        "code_challenge_method": "S256",
    }
    status, grant = request_json(url, form={name: value for name, value in fields.items() if value})
    if status in REFUSALS:
        message = f"the identity provider refused the client {provider.client_id!r}: {reason_in(grant, status)}"
        raise CorgiError("authentication-failed", message, hint=_CLIENT_HINT)
    if not _text(grant, "device_code") or not _text(grant, "user_code"):
        raise CorgiError("unreachable", f"{url} answered with status {status} and no code", hint="try again later")
    return grant


def _poll(session: Session, grant: Mapping[str, Any], verifier: str) -> Session:
    """Request the tokens until the login is decided, or its code expires (section 3.5)."""
    form = {
        "grant_type": DEVICE_GRANT,
        "device_code": grant["device_code"],
        "client_id": session.client_id,
        "code_verifier": verifier,
    }
    deadline = monotonic() + seconds_of(grant.get("expires_in"), CODE_LIFETIME_S)
    interval_s = max(seconds_of(grant.get("interval"), INTERVAL_S), INTERVAL_S_MIN)
    outage: CorgiError | None = None
    while monotonic() + (pause_s := _pause_s(interval_s, outage)) < deadline:
        sleep(pause_s)
        requested_at = time()
        try:
            status, response = _request_tokens(session.token_url, form)
        except CorgiError as error:
            outage = error
            interval_s = max(interval_s, min(2 * interval_s, OUTAGE_INTERVAL_S_MAX))
            continue
        outage = None
        if (approved := session.with_tokens(response, requested_at)) is not None:
            return approved
        if response.get("error") == "slow_down":
            interval_s += SLOW_DOWN_S
        elif response.get("error") == "expired_token":
            break
        elif response.get("error") != "authorization_pending":
            raise _refusal(response, status)
    message = "the code expired before the login was approved"
    raise outage or CorgiError("authentication-failed", message, hint="run corgi login again")


def _pause_s(interval_s: float, outage: CorgiError | None) -> float:
    return max(interval_s, outage.pause_s) if isinstance(outage, BusyError) else interval_s


def _request_tokens(url: str, form: Mapping[str, str]) -> tuple[int, dict[str, Any]]:
    status, response = request_json(url, form=form)
    if is_outage(status) and response.get("error") != "slow_down":
        raise CorgiError("unreachable", f"{url} answered with status {status}", hint="try again later")
    return status, response


def _refusal(response: Mapping[str, Any], status: int) -> CorgiError:
    why = reason_in(response, status)
    if response.get("error") in ("access_denied", "authorization_declined"):  # the second is Entra ID's
        return CorgiError("authentication-failed", f"the login was denied: {why}", hint="run corgi login again")
    return CorgiError("authentication-failed", f"the identity provider refused the login: {why}", hint=_CLIENT_HINT)


def _text(document: Mapping[str, Any], *names: str) -> str:
    """Return the first of these fields that is a non-empty string, or ""."""
    for name in names:
        value = document.get(name)
        if isinstance(value, str) and value:
            return value
    return ""
