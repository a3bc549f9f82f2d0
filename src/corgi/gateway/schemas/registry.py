"""A client for the read-only part of the Confluent Schema Registry API, which Karapace also serves.

It follows no redirects, so credentials go only to the configured host. No error contains them.
"""

import base64
import http.client
import time
from collections.abc import Callable
from contextlib import closing
from urllib.parse import quote, unquote, urlsplit

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.limits import KIB, MIB
from corgi.gateway.schemas.framing import Schema

TIMEOUT_S = 3.0  # of one request
RETRY_S = 10.0  # how long a failure is remembered
SCHEMAS_MAX = 1_000  # in the cache
SCHEMA_BYTES_MAX = 2 * MIB  # of one schema with all its references
REFERENCES_MAX = 100
_SERIALIZED = "?format=serialized"


class _Reference(msgspec.Struct):
    subject: str
    version: int
    name: str = ""

    @property
    def path(self) -> str:
        return f"/subjects/{quote(self.subject, safe='')}/versions/{self.version}"


class _Stored(msgspec.Struct, rename="camel"):
    schema: str
    schema_type: str | None = None
    references: list[_Reference] | None = None


_STORED, _VERSIONS = msgspec.json.Decoder(_Stored), msgspec.json.Decoder(list[_Reference])


class Registry:
    """Looks up schemas by ID and caches them. It is not thread-safe."""

    def __init__(self, url: str, clock: Callable[[], float] = time.monotonic) -> None:
        """``url`` may contain USER:PASSWORD@ and a path. Raises CorgiError "invalid-argument"."""
        hint = "for example http://localhost:8081 or https://USER:PASSWORD@registry.example.com"
        try:
            parts = urlsplit(url)
            self._host, self._port = parts.hostname or "", parts.port
        except ValueError:
            raise CorgiError("invalid-argument", "the schema registry's URL is malformed", hint=hint) from None
        if parts.scheme not in ("http", "https") or not self._host or parts.query or parts.fragment:
            text = "the schema registry's URL needs http:// or https:// and a host, and cannot have a query"
            raise CorgiError("invalid-argument", text, hint=hint)
        self._secure, self._root = parts.scheme == "https", parts.path.rstrip("/")
        self._headers = {"Accept": "application/vnd.schemaregistry.v1+json, application/json"}
        if parts.username is not None:
            login = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
            self._headers["Authorization"] = f"Basic {base64.b64encode(login.encode()).decode()}"
        self._clock = clock
        self._schemas: dict[int, Schema] = {}
        self._failures: dict[int | None, tuple[float, CorgiError]] = {}  # None: the whole registry

    def schema(self, number: int) -> Schema:
        """Return a schema with its references. Raises CorgiError "unreachable" or "codec"."""
        if number in self._schemas:
            return self._schemas[number]
        for key in (number, None):
            if key in self._failures and self._clock() < self._failures[key][0]:
                raise self._failures[key][1].copy()
        try:
            schema = self._fetch(number)
        except CorgiError as error:
            key = None if error.code == "unreachable" else number
            _remember(self._failures, key, (self._clock() + RETRY_S, error.copy()))
            raise
        _remember(self._schemas, number, schema)
        return schema

    def _fetch(self, number: int) -> Schema:
        stored = self._get(f"/schemas/ids/{number}", _STORED, f"schema {number}")
        kind = stored.schema_type or "AVRO"
        if kind not in ("AVRO", "PROTOBUF"):
            return Schema(kind, ())
        texts: dict[str, str] = {}
        self._add_references(stored, _SERIALIZED if kind == "PROTOBUF" else "", texts, set())
        text = self._serialized(number) if kind == "PROTOBUF" else stored.schema
        return Schema(kind, (*texts.items(), ("", text)))

    def _serialized(self, number: int) -> str:
        """Return a compiled Protobuf schema. If it has references, Karapace serves that only by subject."""
        what = f"schema {number}"
        try:
            return self._get(f"/schemas/ids/{number}{_SERIALIZED}", _STORED, what).schema
        except CorgiError as error:
            versions = [] if error.retryable else self._get(f"/schemas/ids/{number}/versions", _VERSIONS, what)
            if not versions:
                raise
        return self._get(versions[0].path + _SERIALIZED, _STORED, what).schema

    def _add_references(self, stored: _Stored, query: str, texts: dict[str, str], seen: set[str]) -> None:
        """Add the schemas that ``stored`` refers to, each after its own references."""
        for reference in stored.references or ():
            if reference.name in seen:
                continue
            seen.add(reference.name)
            if len(seen) > REFERENCES_MAX or sum(map(len, texts.values())) > SCHEMA_BYTES_MAX:
                raise CorgiError("codec", "its schema has too many references")
            found = self._get(reference.path + query, _STORED, f"the referenced schema {reference.name[:100]!r}")
            self._add_references(found, query, texts, seen)
            texts[reference.name] = found.schema

    def _get[T](self, path: str, decoder: msgspec.json.Decoder[T], what: str) -> T:
        status, body = self._request(path)
        if status in (401, 403):
            raise CorgiError("codec", f"the registry denied access to {what} (HTTP {status}); check the credentials")
        if status != http.HTTPStatus.OK:
            problem = "does not have" if status == 404 else f"answered HTTP {status} for"
            raise CorgiError("codec", f"the registry {problem} {what}")
        try:
            return decoder.decode(body)
        except ValueError, RecursionError, msgspec.DecodeError:
            raise CorgiError("codec", f"the registry's answer for {what} is not a schema; check its URL") from None

    def _request(self, path: str) -> tuple[int, bytes]:
        connect = http.client.HTTPSConnection if self._secure else http.client.HTTPConnection
        deadline, body = self._clock() + TIMEOUT_S, bytearray()
        try:
            with closing(connect(self._host, self._port, timeout=TIMEOUT_S)) as connection:
                connection.request("GET", self._root + path, headers=self._headers)
                with connection.getresponse() as response:
                    while piece := response.read1(64 * KIB):
                        body += piece
                        if len(body) > SCHEMA_BYTES_MAX:
                            raise CorgiError("codec", f"its schema has more than {SCHEMA_BYTES_MAX} bytes")
                        if self._clock() > deadline:
                            raise TimeoutError("timed out")
                    return response.status, bytes(body)
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise CorgiError("unreachable", f"the registry is unreachable: {str(error)[:200]}") from None


def _remember[K, T](cache: dict[K, T], key: K, value: T) -> None:
    if len(cache) >= SCHEMAS_MAX:
        del cache[next(iter(cache))]
    cache[key] = value
