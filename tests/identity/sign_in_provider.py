"""The test provider with the authorization code flow, refresh tokens that rotate, and revocation."""

import base64
import hashlib
import html
import json
import secrets
import threading
import time
from typing import Any
from urllib.parse import parse_qsl, unquote_plus, urlencode

from identity_provider import SECRET, IdentityProvider, signed

PUBLIC_CLIENT = "console"
CONFIDENTIAL_CLIENT = "confidential console"

Response = tuple[int, dict[str, str], bytes]


class SignInProvider(IdentityProvider):
    """Signs in ``subject`` without a password, once the button on its page is pressed.

    Attributes:
        discovery: Changes to the discovery document.
        id_claims: Changes to the claims of ID tokens. None removes one, here and in the next two.
        access_claims: Changes to the claims of access tokens.
        grant: Changes to the token endpoint's response.
        id_key: The key for ID tokens, if it is not the published one.
        lock: Stalls the token endpoint while it is held.
        issued: Every code and token so far.
        refresh_tokens: The subject of each refresh token that is valid.
    """

    def __init__(self) -> None:
        super().__init__()
        self.lock = threading.Lock()
        self._codes: dict[str, dict[str, str]] = {}
        self.refresh_tokens: dict[str, str] = {}
        self.issued: list[str] = []
        self.reset("nobody")

    def reset(self, subject: str) -> None:
        self.subject = subject
        self.is_down = False
        self.rotates = True
        self.discovery: dict[str, Any] = {}
        self.id_claims: dict[str, Any] = {}
        self.access_claims: dict[str, Any] = {}
        self.grant: dict[str, Any] = {}
        self.id_key: Any = None
        self.refreshes = 0
        self.responses.clear()
        self.refresh_tokens.clear()

    def approve(self, request: dict[str, str]) -> dict[str, str]:
        """Return the parameters of the response to an authorization request."""
        assert (request["response_type"], request["code_challenge_method"]) == ("code", "S256")
        code = self._issue(secrets.token_urlsafe())
        self._codes[code] = request | {"subject": self.subject}
        return {"code": code, "state": request["state"], "iss": self.issuer}

    def respond(self, path: str, authorization: str, body: bytes) -> Response:
        route, _, query = path.partition("?")
        if self.is_down or route in self.responses or route == "/keys":
            return super().respond(route, authorization, body)
        form = dict(parse_qsl(body.decode()))
        if route == "/.well-known/openid-configuration":
            return _json(200, self._discovery_document())
        if route == "/authorize":
            page = f'<form method="post" action="/approve?{html.escape(query)}"><button>Continue</button></form>'
            return 200, {"Content-Type": "text/html"}, page.encode()
        if route == "/approve":
            request = dict(parse_qsl(query))
            return 302, {"Location": f"{request['redirect_uri']}?{urlencode(self.approve(request))}"}, b""
        client = self._client_of(authorization, form)
        if client is None:
            return _json(401, {"error": "invalid_client"})
        with self.lock:
            if route == "/revoke":
                self.refresh_tokens.pop(form["token"], None)
                return 200, {}, b""
            if form["grant_type"] == "refresh_token":
                return self._refresh(form["refresh_token"])
            return self._redeem(client, form)

    def _discovery_document(self) -> dict[str, Any]:
        usual = {
            "issuer": self.issuer,
            "jwks_uri": f"{self.issuer}/keys",
            "authorization_endpoint": f"{self.issuer}/authorize",
            "token_endpoint": self.token_url,
            "revocation_endpoint": f"{self.issuer}/revoke",
            "authorization_response_iss_parameter_supported": True,
        }
        return usual | self.discovery

    def _client_of(self, authorization: str, form: dict[str, str]) -> str | None:
        if not authorization and form.get("client_id") == PUBLIC_CLIENT:
            return PUBLIC_CLIENT
        if self.discovery.get("token_endpoint_auth_methods_supported") == ["client_secret_post"]:
            login = [form.get("client_id"), form.get("client_secret")]
        else:
            encoded = base64.b64decode(authorization.removeprefix("Basic ")).decode()
            login = [unquote_plus(part) for part in encoded.split(":")]
        return CONFIDENTIAL_CLIENT if login == [CONFIDENTIAL_CLIENT, SECRET] else None

    def _redeem(self, client: str, form: dict[str, str]) -> Response:
        request = self._codes.pop(form["code"], {})
        digest = hashlib.sha256(form["code_verifier"].encode()).digest()
        challenge = base64.urlsafe_b64encode(digest).decode().rstrip("=")
        presented = {"client_id": client, "redirect_uri": form["redirect_uri"], "code_challenge": challenge}
        if not presented.items() <= request.items():
            return _json(400, {"error": "invalid_grant", "error_description": f"Invalid code: {form['code']}"})
        now = int(time.time())
        subject = request["subject"]
        claims = {"iss": self.issuer, "sub": subject, "aud": client, "nonce": request["nonce"], "exp": now + 300}
        id_token = self._issue(signed(claims | self.id_claims, self.id_key or self.key, kid=self.key.kid))
        return self._tokens(subject, id_token=id_token, refresh_token=self._new_refresh_token(subject))

    def _refresh(self, token: str) -> Response:
        self.refreshes += 1
        if token not in self.refresh_tokens:
            return _json(400, {"error": "invalid_grant", "error_description": f"Invalid refresh token: {token}"})
        if not self.rotates:
            return self._tokens(self.refresh_tokens[token])
        subject = self.refresh_tokens.pop(token)
        return self._tokens(subject, refresh_token=self._new_refresh_token(subject))

    def _tokens(self, subject: str, **others: str) -> Response:
        access_token = self._issue(self.token(subject, *self.groups.get(subject, ()), **self.access_claims))
        usual = {"access_token": access_token, "token_type": "Bearer", "expires_in": int(self.lifetime_s), **others}
        return _json(200, usual | self.grant)

    def _new_refresh_token(self, subject: str) -> str:
        token = self._issue(f"v1:{secrets.token_urlsafe()}/+=")  # with characters that a cookie cannot hold
        self.refresh_tokens[token] = subject
        return token

    def _issue(self, secret: str) -> str:
        self.issued.append(secret)
        return secret


def _json(status: int, document: dict[str, Any]) -> Response:
    present = {name: value for name, value in document.items() if value is not None}
    return status, {"Content-Type": "application/json"}, json.dumps(present).encode()
