"""Blocking requests to an identity provider. They are bounded in time and size, and follow no redirects."""

import ipaddress
import json
import os
import time
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode, urlsplit
lazy from http.client import HTTPException
lazy from urllib import request

from corgi.base.auth.providers import PROVIDER_TIMEOUT_S, PROVIDER_TIMEOUT_S_MAX
from corgi.base.errors import CorgiError
from corgi.base.limits import KIB, MIB
from corgi.client.transport.retry_after import BUSY_STATUSES, BusyError, requested_pause_s
lazy from corgi.client.arguments import seconds
lazy from corgi.client.transport.http_deadline import DeadlineHandler

TIMEOUT_S = PROVIDER_TIMEOUT_S
TIMEOUT_VARIABLE = "CORGI_PROVIDER_TIMEOUT"
RESPONSE_BYTES_MAX = 1 * MIB
_ACCEPTED = "application/json, application/jwk-set+json"  # Kubernetes serves its keys only as the second
_PIECE_BYTES = 64 * KIB


def check_url(url: str, what: str) -> None:
    """Raise CorgiError "invalid-argument" unless the URL uses HTTPS, or HTTP on the loopback."""
    try:
        parts = urlsplit(url)
        is_protected = parts.scheme == "https" or (parts.scheme == "http" and _is_local(url))
        is_valid = is_protected and bool(parts.hostname) and parts.port != 0 and "@" not in parts.netloc
    except ValueError:
        is_valid = False
    if not is_valid:
        raise CorgiError("invalid-argument", f"{what} must be an https:// URL; http:// is accepted on the loopback")


def provider_timeout_s() -> float:
    """Return how long a request of this process may take. Raises CorgiError "invalid-argument"."""
    text = os.environ.get(TIMEOUT_VARIABLE)
    timeout_s = seconds(text, TIMEOUT_VARIABLE) if text else TIMEOUT_S
    if timeout_s > PROVIDER_TIMEOUT_S_MAX:
        raise CorgiError("invalid-argument", f"{TIMEOUT_VARIABLE} must be at most {PROVIDER_TIMEOUT_S_MAX:g}s")
    return timeout_s


def request_json(
    url: str, *, form: Mapping[str, str] | None = None, authorization: str = "", ca_file: str = "", timeout_s: float = 0
) -> tuple[int, dict[str, Any]]:
    """GET a JSON object, or POST ``form``. Return the status, and the object or an empty one.

    Raises CorgiError "unreachable" if there is no complete response, and BusyError if the response requests a pause.
    """
    headers = {"Accept": _ACCEPTED, "User-Agent": "corgi"}
    if authorization:
        headers["Authorization"] = authorization
    body = None if form is None else urlencode(form).encode()
    content = b""
    timeout_s = timeout_s or provider_timeout_s()
    try:
        opener = request.OpenerDirector()  # it has no handlers for redirects, errors or other schemes
        opener.add_handler(request.ProxyHandler({} if _is_local(url) else None))
        opener.add_handler(DeadlineHandler(time.monotonic() + timeout_s, ca_file))
        with opener.open(request.Request(url, body, headers), timeout=timeout_s) as response:
            while piece := response.read1(_PIECE_BYTES):
                content += piece
                if len(content) > RESPONSE_BYTES_MAX:
                    raise CorgiError("unreachable", f"the response of {url} is too large")
    except (OSError, HTTPException) as error:
        text = f"{url} cannot be reached: {getattr(error, 'reason', error)}"
        hint = f"check the URL, and that the identity provider is running; if it is slow, set {TIMEOUT_VARIABLE}"
        raise CorgiError("unreachable", text, hint=hint) from None
    except ValueError:  # its text may quote a header
        raise CorgiError("unreachable", f"the request for {url} has an invalid character") from None
    if response.status in BUSY_STATUSES:
        pause_s = requested_pause_s(response.headers.get("Retry-After", ""), response.headers.get("Date", ""))
        if pause_s:
            raise BusyError(url, pause_s)
    return response.status, _object_in(content)


def _object_in(content: bytes) -> dict[str, Any]:
    try:
        document = json.loads(content)
    except ValueError, RecursionError:
        return {}
    return document if isinstance(document, dict) else {}


def _is_local(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
