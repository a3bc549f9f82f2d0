"""The provider of the tests, with the device authorization grant, rotating refresh tokens, and revocation."""

import base64
import hashlib
import json
import secrets
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl

from identity_provider import IdentityProvider

CLIENT = "corgi-cli"
USER_CODE = "WDJB-MJHT"

Response = tuple[int, dict[str, str], bytes]


class DeviceProvider(IdentityProvider):
    """The public client CLIENT logs ``person`` in. It needs PKCE, and a refresh token that is used twice ends all.

    Attributes:
        polls: The errors for the next polls, "down" or "busy". The poll after them is approved.
        metadata: Replacements for fields of the discovery document.
        codes: Replacements for fields of the device authorization response.
        tokens: Replacements for fields of the token response.
        refresh_tokens: Those that are valid.
        on_refresh: Called before a refresh token is checked.
    """

    def __init__(self) -> None:
        super().__init__()
        self.reset()

    def reset(self) -> None:
        self.person = "ada"
        self.polls: list[str] = []
        self.metadata: dict[str, Any] = {}
        self.codes: dict[str, Any] = {}
        self.tokens: dict[str, Any] = {}
        self.refresh_tokens: set[str] = set()
        self.on_refresh: Callable[[], object] = lambda: None
        self.device_form: dict[str, str] = {}
        self.is_down = False
        self.responses.clear()
        self.requests.clear()

    def respond(self, path: str, authorization: str, body: bytes) -> Response:
        form = dict(parse_qsl(body.decode()))
        if self.is_down or path in self.responses or authorization or path == "/keys":
            return super().respond(path, authorization, body)
        self.requests[form.get("grant_type", path)] += 1
        if path == "/.well-known/openid-configuration":
            return _json(200, self._discovery() | self.metadata)
        if form.get("client_id") != CLIENT:
            return _json(401, {"error": "invalid_client"})
        if path == "/device":
            self.device_form = form
            codes = {"device_code": "device", "user_code": USER_CODE, "verification_uri": f"{self.issuer}/activate"}
            return _json(200, codes | {"expires_in": 600} | self.codes)
        if path == "/revoke":
            self.refresh_tokens.discard(form["token"])
            return 200, {}, b""
        if form["grant_type"] == "refresh_token":
            return self._refresh(form["refresh_token"])
        return self._poll(form)

    def _discovery(self) -> dict[str, str]:
        return {
            "issuer": self.issuer,
            "jwks_uri": f"{self.issuer}/keys",
            "token_endpoint": self.token_url,
            "device_authorization_endpoint": f"{self.issuer}/device",
            "revocation_endpoint": f"{self.issuer}/revoke",
        }

    def _poll(self, form: dict[str, str]) -> Response:
        challenge = base64.urlsafe_b64encode(hashlib.sha256(form["code_verifier"].encode()).digest()).rstrip(b"=")
        if form["device_code"] != "device" or challenge.decode() != self.device_form["code_challenge"]:
            return _json(400, {"error": "invalid_grant"})
        if not self.polls:
            return self._issue()
        error = self.polls.pop(0)
        if error == "down":
            return 503, {}, b"down"
        if error == "busy":
            return 429, {"Retry-After": "60"}, b""
        return _json(400, {"error": error, "error_description": f"\x1b[2J{error}"})

    def _refresh(self, token: str) -> Response:
        self.on_refresh()
        if token not in self.refresh_tokens:
            self.refresh_tokens.clear()
            return _json(400, {"error": "invalid_grant"})
        self.refresh_tokens.remove(token)
        return self._issue()

    def _issue(self) -> Response:
        refresh_token = secrets.token_hex(8)
        self.refresh_tokens.add(refresh_token)
        access_token = self.token(self.person, *self.groups.get(self.person, ()))
        issued = {"access_token": access_token, "refresh_token": refresh_token, "expires_in": self.lifetime_s}
        return _json(200, issued | self.tokens)


def _json(status: int, document: dict[str, Any]) -> Response:
    return status, {"Content-Type": "application/json"}, json.dumps(document).encode()
