"""A small OpenID provider in a thread of the test: discovery, keys, and the client credentials grant."""

import base64
import itertools
import json
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Self
from urllib.parse import parse_qsl, unquote_plus

from joserfc import jwk, jws

from process_cluster import ProcessCluster

AUDIENCE = "corgi"
SECRET = "the-secret"
PASSWORD = "local-password"


@cache
def rsa_key(number: int) -> jwk.RSAKey:
    return jwk.RSAKey.generate_key(2048, {"kid": f"key-{number}"})


def signed(claims: dict[str, Any], key: Any = None, **header: Any) -> str:
    """Return a token. Claims and headers that are None are left out."""
    key = key or rsa_key(0)
    header = {name: value for name, value in {"alg": "RS256", "kid": key.kid, **header}.items() if value is not None}
    payload = json.dumps({name: value for name, value in claims.items() if value is not None})
    registry = jws.JWSRegistry(algorithms=[header["alg"]], strict_check_header=False)
    return jws.serialize_compact(header, payload, key, registry=registry)


class IdentityProvider:
    """Every client with SECRET gets a token, with its ID as the subject and ``groups[ID]`` as its groups.

    Attributes:
        requests: The number of requests for each path.
        responses: Replacements for the status, headers and body of some paths.
        delay_s: It is slow: every response takes this long.
        retry_after_s: It is rate-limited: unless this is 0, every response has the status 429.
        has_no_keys: It is empty: its key set has no keys.
        omits_groups: It is incomplete: its tokens have Entra ID's marker in place of their groups.
    """

    def __init__(self) -> None:
        self.key = rsa_key(0)
        self.lifetime_s = 600.0
        self.groups: dict[str, list[str]] = {}
        self.is_down = False
        self.recover()
        self.requests: Counter[str] = Counter()
        self.responses: dict[str, tuple[int, dict[str, str], bytes]] = {}
        self.last_form: dict[str, str] = {}
        self.last_authorization = ""
        self._numbers = itertools.count(1)
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
        self._server.provider = self  # type: ignore[attr-defined]
        self.issuer = f"http://127.0.0.1:{self._server.server_port}"
        self.token_url = f"{self.issuer}/token"

    def __enter__(self) -> Self:
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def recover(self) -> None:
        self.delay_s = 0.0
        self.retry_after_s = 0
        self.has_no_keys = False
        self.omits_groups = False

    def configuration(self, name: str = "corp") -> str:
        """Return its entry for a node's configuration."""
        return f'[[identity_providers]]\nname = "{name}"\nissuer = "{self.issuer}"\naudiences = ["{AUDIENCE}"]\n'

    def token(self, subject: str, *groups: str, **claims: Any) -> str:
        """Return a token. Its preferred_username has a number, which tells it from earlier ones."""
        now = int(time.time())
        usual = {
            "iss": self.issuer,
            "aud": AUDIENCE,
            "sub": subject,
            "groups": groups,
            "preferred_username": f"{subject} {next(self._numbers)}",
            "iat": now,
            "exp": int(now + self.lifetime_s),
        }
        if self.omits_groups:
            usual |= {"groups": None, "_claim_names": {"groups": "src1"}}
        return signed(usual | claims, self.key)

    def serve(self, path: str, authorization: str, body: bytes) -> tuple[int, dict[str, str], bytes]:
        """Apply the faults that all kinds of provider share, and otherwise ``respond``."""
        time.sleep(self.delay_s)
        if self.retry_after_s:
            self.requests["limited"] += 1
            return 429, {"Retry-After": str(self.retry_after_s)}, b""
        if self.has_no_keys and path == "/keys":
            self.requests["empty"] += 1
            return _json(200, keys=[])
        return self.respond(path, authorization, body)

    def respond(self, path: str, authorization: str, body: bytes) -> tuple[int, dict[str, str], bytes]:
        self.requests[path] += 1
        self.last_authorization = authorization
        if path in self.responses:
            return self.responses[path]
        if self.is_down:
            return 503, {}, b"down"
        if path == "/.well-known/openid-configuration":
            return _json(200, issuer=self.issuer, jwks_uri=f"{self.issuer}/keys")
        if path == "/keys":
            return _json(200, keys=[self.key.as_dict(private=False)])
        self.last_form = dict(parse_qsl(body.decode()))
        client, _, secret = base64.b64decode(authorization.removeprefix("Basic ")).decode().partition(":")
        if path != "/token" or unquote_plus(secret) != SECRET:
            return _json(401, error="invalid_client")
        client = unquote_plus(client)
        token = self.token(client, *self.groups.get(client, ()))
        return _json(200, access_token=token, token_type="Bearer", expires_in=int(self.lifetime_s))


@contextmanager
def node_for(provider: IdentityProvider, folder: Path, settings: str = "", **options: Any) -> Iterator[ProcessCluster]:
    """Run one node that requires a login: with the provider's tokens, or as the local user admin with PASSWORD."""
    (folder / "password").write_text(PASSWORD)
    local = f'first_admin = "admin"\nfirst_admin_password_file = "{folder}/password"\n{settings}'
    configuration = f'authentication = "audit"\nkafka_security = "sasl_plaintext"\n{local}{provider.configuration()}'
    options |= {"nodes": 1, "groups": 1, "kafka_port": 0, "configuration": configuration}
    with ProcessCluster(folder / "cluster", **options) as cluster:
        cluster.kill(1)  # the start of a local cluster needs a listener without a login
        config = cluster.nodes[0].config
        config.write_text(config.read_text().replace('"audit"', '"required"'))
        cluster.start_nodes(cluster.nodes)
        yield cluster


def _json(status: int, **document: Any) -> tuple[int, dict[str, str], bytes]:
    return status, {"Content-Type": "application/json"}, json.dumps(document).encode()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, headers, content = self.server.provider.serve(self.path, self.headers.get("Authorization", ""), body)
        if self.path == "/keys" and "application/jwk-set+json" not in self.headers.get("Accept", ""):
            status = 406  # as the Kubernetes API server does
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(content))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    do_POST = do_GET  # noqa: N815 - the name that http.server calls

    def log_message(self, *_: object) -> None:
        pass
