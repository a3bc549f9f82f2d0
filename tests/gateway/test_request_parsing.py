"""Request bodies and headers, without a server."""

import codecs
import gzip
import random
import tracemalloc
import zlib

import pytest

from corgi.base.errors import CorgiError
from corgi.gateway.api.request_headers import kept_headers, request_trace, traced
from corgi.gateway.bodies import plain_json, read_body
from corgi.gateway.limits import BODY_BYTES_MAX, GZIP_MEMBERS_MAX, KEEP_HEADERS_MAX
from corgi.integration import current_trace

PARENT = b"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
PACKED = gzip.compress(b"text", mtime=0)
NOISE = random.Random(1).randbytes(50_000)
REQUEST = [
    (name, b"v")
    for name in b"host content-type ce-id x-hub-a x-hub-b authorization cookie content-encoding corgi-attempt".split()
] + [(b"traceparent", PARENT)]


async def body_of(data: bytes, *codings: bytes) -> bytes:
    pieces = [(data[:3], True), (data[3:], False)]

    async def receive() -> dict[str, object]:
        return dict(zip(("type", "body", "more_body"), ("http.request", *pieces.pop(0)), strict=True))

    return await read_body({"headers": [(b"content-encoding", coding) for coding in codings]}, receive)


async def test_compressed_bodies_are_decoded() -> None:
    for coding in (b"gzip", b"GZip ", b"x-gzip", b"identity, gzip"):
        assert await body_of(PACKED, coding) == b"text"
    assert await body_of(PACKED, b"identity") == await body_of(PACKED, b"") == PACKED
    assert await body_of(zlib.compress(NOISE), b"deflate") == NOISE
    assert await body_of(PACKED + gzip.compress(NOISE) + PACKED, b"gzip") == b"text" + NOISE + b"text"
    assert await body_of(PACKED * GZIP_MEMBERS_MAX, b"gzip") == b"text" * GZIP_MEMBERS_MAX
    assert len(await body_of(gzip.compress(bytes(BODY_BYTES_MAX), 1), b"gzip")) == BODY_BYTES_MAX


@pytest.mark.parametrize("data", [b"", b"text", PACKED[:-1], PACKED + b"rest", PACKED[:-8] + bytes(8)])
async def test_corrupt_gzip_is_refused(data: bytes) -> None:
    with pytest.raises(CorgiError, match="cannot be decompressed"):
        await body_of(data, b"gzip")


@pytest.mark.parametrize("codings", [[b"br"], [b"gzip, gzip"], [b"gzip", b"gzip"], [b"\xff"]])
async def test_other_codings_are_refused(codings: list[bytes]) -> None:
    with pytest.raises(CorgiError, match="unsupported-media-type"):
        await body_of(PACKED, *codings)


async def test_limits_apply_while_decompressing() -> None:
    half = gzip.compress(bytes(BODY_BYTES_MAX // 2), 1)
    bodies = (half * 2 + PACKED, gzip.compress(bytes(5 * BODY_BYTES_MAX)), PACKED * (GZIP_MEMBERS_MAX + 1))
    tracemalloc.start()
    try:
        for data in bodies:
            with pytest.raises(CorgiError, match="request-too-large"):
                await body_of(data, b"gzip")
        assert tracemalloc.get_traced_memory()[1] < 4 * BODY_BYTES_MAX
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_byte_order_mark_is_removed(encoding: str) -> None:
    assert plain_json('\ufeff"é\ufeff"'.encode(encoding)) == '"é\ufeff"'.encode()


def test_invalid_or_growing_utf16_is_refused() -> None:
    with pytest.raises(CorgiError, match="invalid-argument"):
        plain_json(codecs.BOM_UTF16_LE + b"1")
    with pytest.raises(CorgiError, match="request-too-large"):
        plain_json(("€" * (BODY_BYTES_MAX // 2 - 1)).encode("utf-16"))


@pytest.mark.parametrize(
    ("patterns", "more"),
    [([], []), (["X-Hub-A"], ["x-hub-a"]), (["x-*"], ["x-hub-a", "x-hub-b"]), (["*"], ["host", "x-hub-a", "x-hub-b"])],
)
def test_only_selected_headers_are_kept(patterns: list[str], more: list[str]) -> None:
    assert sorted(name for name, _ in kept_headers(REQUEST, patterns, [])) == ["ce-id", "content-type", *more]


def test_explicit_header_replaces_the_request_header() -> None:
    assert kept_headers(REQUEST, [], [("Content-Type", None)]) == [("Content-Type", None), ("ce-id", b"v")]


@pytest.mark.parametrize(
    "patterns",
    [["Authorization"], ["cookie"], ["corgi-*"], [""], ["a,b"], ["*a"], ["é"], ["a"] * (KEEP_HEADERS_MAX + 1)],
)
def test_unusable_patterns_are_refused(patterns: list[str]) -> None:
    with pytest.raises(CorgiError, match="invalid-argument"):
        kept_headers(REQUEST, patterns, [])


@pytest.mark.parametrize(
    "parents",
    [
        [],
        [PARENT, PARENT],
        [PARENT.upper()],
        [PARENT + b"-more"],
        [b"ff" + PARENT[2:]],
        [PARENT[:3] + b"0" * 32 + PARENT[35:]],
        [PARENT[:36] + b"0" * 16 + PARENT[52:]],
    ],
)
def test_invalid_traceparent_drops_the_trace(parents: list[bytes]) -> None:
    assert request_trace([(b"tracestate", b"a=1"), *[(b"traceparent", parent) for parent in parents]]) is None


async def test_trace_lasts_only_while_publishing() -> None:
    async def publish() -> object:
        return current_trace()

    later = b"01" + PARENT[2:] + b"-more"
    request = [(b"tracestate", b"a=1"), (b"traceparent", later), (b"tracestate", b"b=2")]
    assert await traced(request, publish()) == (("traceparent", later), ("tracestate", b"a=1,b=2"))
    assert current_trace() is None
