"""The HTTP request headers that become message headers. Credentials never do."""

import re
from collections.abc import Awaitable, Iterable, Sequence

from corgi.base.errors import CorgiError
from corgi.gateway.limits import KEEP_HEADERS_MAX
from corgi.integration import Header, TraceHeaders, current_trace, follow_trace, trace_of

RequestHeaders = Iterable[tuple[bytes, bytes]]  # with lower-case names

_RESERVED = b"corgi-"  # these headers control delivery, which a webhook's sender must not do
_TRACE = (b"traceparent", b"tracestate")
# Credentials, and facts about the transfer that are not true of the stored value.
_NEVER = frozenset(
    b"authorization proxy-authorization cookie content-encoding content-length transfer-encoding".split()
)
_PATTERN = re.compile(r"[\w!#$%&'+.^`|~-]+\*?|\*", re.ASCII)
_TRACEPARENT = re.compile(  # W3C Trace Context, section 3.2; only later versions may append fields
    rb"(?!ff|00.{54})[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(-.*)?"
)


def kept_headers(request: RequestHeaders, patterns: Sequence[str], given: list[Header]) -> list[Header]:
    """Return the headers of a single publish, apart from the trace context.

    Args:
        request: The request's headers.
        patterns: The values of ``keep_header``: names, or prefixes followed by ``*``.
        given: The values of ``header``, which replace request headers of the same name.

    Raises:
        CorgiError: `invalid-argument` for an unusable pattern.
    """
    names, prefixes = _parse(patterns) if patterns else ((b"content-type",), (b"ce-",))
    taken = {name.lower().encode() for name, _ in given}
    return given + [
        (name.decode("latin-1"), value)
        for name, value in request
        if (name in names or name.startswith(prefixes)) and _may_keep(name) and name not in _TRACE and name not in taken
    ]


def request_trace(request: RequestHeaders) -> TraceHeaders | None:
    """Return a request's trace context. It has none unless it has exactly one ``traceparent``, which is valid."""
    found = [(name.decode(), value.rstrip()) for name, value in request if name in _TRACE]
    if not found:
        return None
    parents = [value for name, value in found if name == "traceparent"]
    return trace_of(found) if len(parents) == 1 and _TRACEPARENT.fullmatch(parents[0]) else None


async def traced[T](request: RequestHeaders, publishing: Awaitable[T]) -> T:
    """Publish within the request's trace. The next request of the connection can inherit this task's context."""
    outer = current_trace()
    follow_trace(request_trace(request))
    try:
        return await publishing
    finally:
        follow_trace(outer)


def _parse(patterns: Sequence[str]) -> tuple[tuple[bytes, ...], tuple[bytes, ...]]:
    """Return the names and the prefixes to keep, including those that are always kept."""
    if len(patterns) > KEEP_HEADERS_MAX:
        message = f"keep_header is given {len(patterns)} times, and the limit is {KEEP_HEADERS_MAX}"
        raise CorgiError("invalid-argument", message, hint="select several headers with a prefix, such as x-github-*")
    for pattern in patterns:
        if not _PATTERN.fullmatch(pattern):
            hint = "give one name or prefix in each keep_header, such as x-request-id or x-github-*"
            raise CorgiError("invalid-argument", f"keep_header {pattern!r} is not a header name", hint=hint)
        if not _may_keep(pattern.lower().encode()):
            hint = "remove it from keep_header; header=NAME:VALUE sets any message header"
            raise CorgiError("invalid-argument", f"the request header {pattern} is never stored", hint=hint)
    encoded = [pattern.lower().encode() for pattern in patterns]
    return (b"content-type", *encoded), (b"ce-", *[one[:-1] for one in encoded if one.endswith(b"*")])


def _may_keep(name: bytes) -> bool:
    return name not in _NEVER and not name.startswith(_RESERVED)
