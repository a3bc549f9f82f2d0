"""Reading requests: JSON bodies within the limits, and path parameters that contain slashes."""

from __future__ import annotations

import contextlib
from array import array
from itertools import accumulate
from typing import Any, TypeVar
from urllib.parse import unquote

import msgspec
from litestar import Request
from litestar.types import Scope

from corgi.base.errors import CorgiError
from corgi.client.decoding import DECODER_LOCK
from corgi.gateway.limits import BODY_BYTES_MAX, JSON_DEPTH_MAX
from corgi.gateway.problems import body_too_large

T = TypeVar("T")
JSON = "application/json"
SLASH = "\udc2f"  # stands for %2F during routing; no decoded URL contains a surrogate
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_NOT_STRUCTURE = bytes(set(range(256)) - set(b'"[]{}'))
_BODY = "corgi_body"
_NUMPY_FROM = 20_000  # brackets


class GatewayRequest(Request[Any, Any, Any]):
    """Decodes a handler's ``data`` argument strictly, and straight into its declared type."""

    __slots__ = ()

    @property
    def path_params(self) -> dict[str, Any]:
        found = self.scope["path_params"]
        if SLASH not in self.scope["path"]:
            return found
        return {name: _restored(value) for name, value in found.items()}

    async def body(self) -> bytes:
        state = self.scope["state"]
        if _BODY not in state:
            state[_BODY] = await read_body(self.scope, self.receive)
        body: bytes = state[_BODY]
        return body

    async def json(self) -> Any:
        if self.content_type[0] != JSON or self.headers.get("content-encoding", "identity") != "identity":
            message = f"the body must be uncompressed JSON, not {self.content_type[0] or 'without a type'!r}"
            raise CorgiError("unsupported-media-type", message, hint=f"send the header 'Content-Type: {JSON}'")
        if flat := self.route_handler.opt.get("flat_body"):  # a common form that cannot nest, and so needs no scan
            body = await self.body()
            with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError), DECODER_LOCK:
                return msgspec.json.decode(body, type=flat)
        declared = self.route_handler.parsed_data_field
        return decode_json(await self.body(), Any if declared is None else declared.annotation)


async def read_body(scope: Scope, receive: Any) -> bytes:
    """Return the whole body. Raises CorgiError "request-too-large", or "invalid-argument" if it does not arrive."""
    for name, value in scope["headers"]:
        if name == b"content-length" and int(value) > BODY_BYTES_MAX:
            raise body_too_large()
    pieces: list[bytes] = []
    size = 0
    while (piece := await receive())["type"] == "http.request":
        pieces.append(piece["body"])
        size += len(pieces[-1])
        if size > BODY_BYTES_MAX:
            raise body_too_large()
        if not piece["more_body"]:
            return b"".join(pieces)
    raise CorgiError("invalid-argument", "the connection closed before the end of the body")


def protect_slashes(scope: Scope) -> None:
    """Keep an escaped slash, as in a timer ID or a consumer group's name, inside its path segment."""
    raw = scope["raw_path"]
    if b"%2f" in raw.lower():
        scope["path"] = "/".join([unquote(segment).replace("/", SLASH) for segment in raw.decode().split("/")])


def decode_json(body: bytes, kind: type[T]) -> T:
    """Decode and validate a JSON document. Raises CorgiError "invalid-argument"."""
    if len(body) > JSON_DEPTH_MAX and json_depth(body) > JSON_DEPTH_MAX:
        raise CorgiError("invalid-argument", f"the JSON is nested deeper than the limit of {JSON_DEPTH_MAX} levels")
    try:
        if not body.isascii():
            body.decode()  # the decoder does not check the text of values that it only skips
        with DECODER_LOCK:
            return msgspec.json.decode(body, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CorgiError("invalid-argument", f"the body is invalid: {error}") from None


def json_depth(body: bytes) -> int:
    """Return the nesting depth of a JSON document, or an upper bound that is within the limit. Runs in linear time."""
    marks = body.translate(None, _NOT_STRUCTURE)
    if (opened := marks.count(b"[") + marks.count(b"{")) <= JSON_DEPTH_MAX:
        return opened
    if b"\\" in body:
        marks = body.replace(b"\\\\", b"").replace(b'\\"', b"").translate(None, _NOT_STRUCTURE)
    if len(marks) < _NUMPY_FROM:
        outside_strings = b"".join(marks.replace(b'""', b"").split(b'"')[::2])
        return max(accumulate(array("b", outside_strings.translate(_STEPS))), default=0)
    import numpy

    steps = numpy.frombuffer(marks.translate(_STEPS), numpy.int8)
    quotes = steps == ord('"')
    outside = ~(numpy.logical_xor.accumulate(quotes) | quotes)
    return int(steps[outside].cumsum(dtype=numpy.int32).max(initial=0))


def _restored(parameter: object) -> object:
    return parameter.replace(SLASH, "/") if isinstance(parameter, str) else parameter
