"""Reading requests: compressed and JSON bodies within the limits, and path parameters that contain slashes."""

import contextlib
import zlib
from array import array
from itertools import accumulate
from typing import Any, override
from urllib.parse import unquote

import msgspec
from litestar import Request
from litestar.types import Scope
lazy import numpy

from corgi._internal import DECODER_LOCK
from corgi.base.errors import CorgiError
from corgi.base.support.text import marked_encoding
from corgi.gateway.limits import BODY_BYTES_MAX, GZIP_MEMBERS_MAX, JSON_DEPTH_MAX
from corgi.gateway.problems import body_too_large

JSON = "application/json"
SLASH = "\udc2f"  # stands for %2F during routing; no decoded URL contains a surrogate
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_NOT_STRUCTURE = bytes(set(range(256)) - set(b'"[]{}'))
_BODY = "corgi_body"
_NUMPY_FROM = 20_000  # brackets
_GZIP = 16 + zlib.MAX_WBITS
_WINDOW_BITS = {b"gzip": _GZIP, b"x-gzip": _GZIP, b"deflate": zlib.MAX_WBITS}  # by content coding (RFC 9110, 8.4.1)
_INFLATE_BYTES = 16_384  # of input per step, which bounds what zlib copies at the end of a member


class GatewayRequest(Request[Any, Any, Any]):
    """Decodes a handler's ``data`` argument strictly, and straight into its declared type."""

    __slots__ = ()

    @property
    @override
    def path_params(self) -> dict[str, Any]:
        found = self.scope["path_params"]
        if SLASH not in self.scope["path"]:
            return found
        return {name: _restored(value) for name, value in found.items()}

    @override
    async def body(self) -> bytes:
        state = self.scope["state"]
        if _BODY not in state:
            state[_BODY] = await read_body(self.scope, self.receive)
        body: bytes = state[_BODY]
        return body

    @override
    async def json(self) -> Any:
        if self.content_type[0] != JSON:
            message = f"the body must be JSON, not {self.content_type[0] or 'without a type'!r}"
            raise CorgiError("unsupported-media-type", message, hint=f"send the header 'Content-Type: {JSON}'")
        body = plain_json(await self.body())
        if flat := self.route_handler.opt.get("flat_body"):  # a common form that cannot nest, and so needs no scan
            with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError), DECODER_LOCK:
                return msgspec.json.decode(body, type=flat)
        declared = self.route_handler.parsed_data_field
        return decode_json(body, Any if declared is None else declared.annotation)


async def read_body(scope: Scope, receive: Any) -> bytes:
    """Return the whole body, decompressed.

    Raises:
        CorgiError: `request-too-large`, `unsupported-media-type`, or `invalid-argument` if it is incomplete or corrupt.
    """
    codings = b""
    for name, value in scope["headers"]:
        if name == b"content-length" and int(value) > BODY_BYTES_MAX:
            raise body_too_large()
        if name == b"content-encoding":
            codings += b"," + value
    window_bits = _window_bits(codings) if codings else 0
    pieces: list[bytes] = []
    size = 0
    while (piece := await receive())["type"] == "http.request":
        pieces.append(piece["body"])
        size += len(pieces[-1])
        if size > BODY_BYTES_MAX:
            raise body_too_large()
        if not piece["more_body"]:
            return inflate(b"".join(pieces), window_bits) if window_bits else b"".join(pieces)
    raise CorgiError("invalid-argument", "the connection closed before the end of the body")


def inflate(data: bytes, window_bits: int = _GZIP) -> bytes:
    """Decompress a body. It never produces more than one byte beyond the limit."""
    body, position = bytearray(), 0
    try:
        for _ in range(GZIP_MEMBERS_MAX):
            member = zlib.decompressobj(window_bits)
            while not member.eof:
                if not (piece := data[position : position + _INFLATE_BYTES]):
                    raise zlib.error("it ends too early")
                body += member.decompress(piece, BODY_BYTES_MAX + 1 - len(body))
                if len(body) > BODY_BYTES_MAX:
                    raise body_too_large()
                position += len(piece) - len(member.unused_data)
            if position == len(data):
                return bytes(body)
    except zlib.error as error:
        hint = "set Content-Encoding only if the body is compressed in that format"
        raise CorgiError("invalid-argument", f"the body cannot be decompressed: {error}", hint=hint) from None
    message = f"the body has more than {GZIP_MEMBERS_MAX} gzip members"
    raise CorgiError("request-too-large", message, hint="compress the body as a whole")


def protect_slashes(scope: Scope) -> None:
    """Keep an escaped slash, as in a timer ID or a consumer group's name, inside its path segment."""
    raw = scope["raw_path"]
    if b"%2f" in raw.lower():
        scope["path"] = "/".join([unquote(segment).replace("/", SLASH) for segment in raw.decode().split("/")])


def plain_json(body: bytes) -> bytes:
    """Return JSON as UTF-8 without a byte order mark. Raises CorgiError "invalid-argument" or "request-too-large"."""
    if (encoding := marked_encoding(body)) is None:
        return body
    try:
        body = body.decode(encoding).encode()
    except UnicodeDecodeError as error:
        raise CorgiError("invalid-argument", f"the body is invalid: {error}") from None
    if len(body) > BODY_BYTES_MAX:
        raise body_too_large()
    return body


def decode_json[T](body: bytes, kind: type[T]) -> T:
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
    steps = numpy.frombuffer(marks.translate(_STEPS), numpy.int8)
    quotes = steps == ord('"')
    outside = ~(numpy.logical_xor.accumulate(quotes) | quotes)
    return int(steps[outside].cumsum(dtype=numpy.int32).max(initial=0))


def _window_bits(codings: bytes) -> int:
    """Return zlib's format for a list of content codings, or 0 if the body is not compressed."""
    names = [name for name in codings.lower().replace(b",", b" ").split() if name != b"identity"]
    if len(names) > 1 or (names and names[0] not in _WINDOW_BITS):
        message = f"the Content-Encoding {b', '.join(names).decode('latin-1')!r} is not supported"
        raise CorgiError("unsupported-media-type", message, hint="compress the body once with gzip, or not at all")
    return _WINDOW_BITS[names[0]] if names else 0


def _restored(parameter: object) -> object:
    return parameter.replace(SLASH, "/") if isinstance(parameter, str) else parameter
