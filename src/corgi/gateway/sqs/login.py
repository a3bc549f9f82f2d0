"""The credentials of an SQS request.

They are the first of these:

1. An access key that one of the gateway's keys has issued. The signature must be valid.
2. A Corgi token as the AWS session token, in a header. It is a bearer token, so the signature is ignored.
3. None. SDKs insist on signing, so other credentials count as anonymous, and the cluster decides whether that suffices.
"""

import re
from hashlib import sha256
from time import time
from typing import Any

from litestar.types import Scope

from corgi import Corgi
from corgi.base.auth import tokens
from corgi.base.errors import CorgiError
from corgi.gateway.bodies import read_body
from corgi.gateway.callers import ANONYMOUS, Credentials, from_token
from corgi.gateway.context import Gateway
from corgi.gateway.sqs import signatures
from corgi.gateway.sqs.errors import LOGIN_HINT, SqsError
from corgi.gateway.sqs.keys import ID_PREFIX
from corgi.gateway.sqs.query import parse_pairs

_TOKEN_PARAMETER = "X-Amz-Security-Token"
_TOKEN_PREFIXES = (tokens.PREFIX, tokens.RECOVERY_PREFIX)
_URL_TOKEN = (
    "The URL contains a whole Corgi token as its session token, so anyone who has the URL has all rights of that "
    "token. Revoke the token, and presign with an access key from: corgi token create --sqs"
)
_REGION = re.compile(r"[^/]*/\d+/([\w-]{1,40})/", re.ASCII)


class Login:
    """The login of one request. The constructor raises SqsError for a query string with too many parameters.

    Attributes:
        headers: The request's headers, as ``signatures.Request`` describes them.
        credentials: The caller's, once ``read_body`` has returned.
    """

    def __init__(self, gateway: Gateway, scope: Scope) -> None:
        self._gateway = gateway
        self._scope = scope
        self.headers: dict[str, str] = {}
        for raw_name, raw_value in scope["headers"]:
            name, value = raw_name.decode("latin-1"), raw_value.decode("latin-1")
            self.headers[name] = f"{self.headers[name]},{value}" if name in self.headers else value
        self._parameters = parse_pairs(scope["query_string"], "latin-1") if scope["query_string"] else []
        self._signature = signatures.signature_of(self.headers, self._parameters)
        self.credentials = ANONYMOUS

    @property
    def region(self) -> str:
        """The region for which the request was signed, or else AWS's default."""
        found = _REGION.match(self._signature.credential)
        return found[1] if found else "us-east-1"

    async def read_body(self, receive: Any) -> bytes:
        """Return the body, decompressed, if the request may be served. Raises SqsError or CorgiError."""
        self._check_url_token()
        keys = self._gateway.keys
        access_key = keys.open(self._signature.access_key_id) if keys else None
        if access_key is None:
            self.credentials = self._session_token()
            self._refuse_links()
            return await read_body(self._scope, receive)
        digest = sha256()

        async def receive_and_hash() -> Any:
            piece = await receive()
            digest.update(piece.get("body", b""))
            return piece

        body = await read_body(self._scope, receive_and_hash)
        method = str(self._scope.get("method"))
        request = signatures.Request(method, self._paths(), self._parameters, self.headers, digest.hexdigest())
        signatures.verify(request, self._signature, access_key.secret, time())
        self.credentials = Credentials(token=access_key.token)
        return body

    async def client(self) -> Corgi:
        """Return the caller's client. Raises SqsError or CorgiError."""
        try:
            return (await self._gateway.caller(self._scope, self.credentials)).mq
        except CorgiError as error:
            unverified = self.credentials == ANONYMOUS and self._signature.access_key_id.startswith(ID_PREFIX)
            if error.code != "authentication-failed" or not unverified:
                raise
        if self._gateway.keys is None:
            raise SqsError("InvalidClientTokenId", "To verify access keys, start the gateway with --gateway-keys FILE.")
        raise SqsError("InvalidClientTokenId", f"None of this gateway's keys has issued the access key; {LOGIN_HINT}")

    def _session_token(self) -> Credentials:
        token = self.headers.get("x-amz-security-token", "")
        return from_token(token) if token.startswith(_TOKEN_PREFIXES) else ANONYMOUS

    def _check_url_token(self) -> None:
        """Refuse a token in the URL, even if the request has other credentials."""
        if any(name == _TOKEN_PARAMETER and value.startswith(_TOKEN_PREFIXES) for name, value in self._parameters):
            raise SqsError("InvalidClientTokenId", _URL_TOKEN)

    def _refuse_links(self) -> None:
        """Refuse a GET that a browser could make by following a link, since an anonymous one can change a queue.

        A link cannot set a header. It can have a made-up signature in its query, so browsers need a real one.
        """
        if self._scope.get("method") != "GET" or self.credentials != ANONYMOUS or not self._signature.in_query:
            return
        browser = "sec-fetch-site" in self.headers or self.headers.get("user-agent", "").startswith("Mozilla/")
        if browser or not self._signature.value:
            message = "A GET must be signed, and from a browser with a valid access key. Otherwise use POST."
            raise SqsError("MissingAuthenticationToken", message)

    def _paths(self) -> list[str]:
        """The root path has been removed from the request, by the guard or by a proxy, unless it never had one."""
        path, root = self._scope["raw_path"].decode("latin-1"), self._gateway.options.root_path
        if not root:
            return [path]
        return [root + path, root, path] if path == "/" else [root + path, path]
