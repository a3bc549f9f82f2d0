"""Errors as ``application/problem+json`` (RFC 9457), with Corgi's stable codes."""

import logging
from collections.abc import Sequence
from typing import Any

import msgspec
from litestar import Request, Response
from litestar.exceptions import HTTPException

from corgi.base.errors import Code, CorgiError, without_tracebacks
from corgi.gateway.limits import BODY_BYTES_MAX

logger = logging.getLogger("corgi.gateway")
PROBLEM_JSON = "application/problem+json"
DETAIL_CHARS_MAX = 2_000  # an error can quote its input

_CODES_BY_STATUS = {
    400: "invalid-argument invalid-topic-name invalid-record invalid-session-timeout metadata-too-large codec",
    401: "authentication-failed",
    403: "permission-denied origin-refused",
    404: "not-found unknown-topic unknown-partition unknown-group unknown-transaction unknown-user unknown-token "
    "unknown-schedule unknown-job",
    405: "method-not-allowed",
    410: "offset-out-of-range record-lost",
    413: "request-too-large record-too-large frame-too-large",
    415: "unsupported-media-type",
    429: "quota-exceeded",
    500: "internal-error invariant-failed",
    501: "unsupported-version",
    502: "malformed-frame wrong-cluster corrupt-batch",
    503: "closed",
    504: "timeout outcome-unknown",
    507: "disk-full spool-full",
}
_STATUS = {code: status for status, codes in _CODES_BY_STATUS.items() for code in codes.split()}
_FRAMEWORK_CODES: dict[int, Code] = {
    400: "invalid-argument",
    401: "authentication-failed",
    403: "origin-refused",
    404: "not-found",
    405: "method-not-allowed",
    413: "request-too-large",
    415: "unsupported-media-type",
}


class Problem(msgspec.Struct):
    """An error.

    Attributes:
        type: `urn:corgi:error:` followed by the code.
        title: What the code means.
        status: The HTTP status.
        detail: What failed in this request.
        code: The stable error code.
        hint: What to do about it.
        retryable: Whether the same request may succeed later.
        in_doubt: Whether the write may have taken effect, or may still do so. If not, it has stored nothing.
    """

    type: str
    title: str
    status: int
    detail: str
    code: str
    hint: str
    retryable: bool
    in_doubt: bool


def status_of(error: CorgiError) -> int:
    """Return the HTTP status. Codes without an entry are 503 if they are retryable, and otherwise 409."""
    return _STATUS.get(error.code) or (503 if error.retryable else 409)


def problem_of(error: CorgiError) -> Problem:
    detail, hint = (text[:DETAIL_CHARS_MAX].encode(errors="replace").decode() for text in (error.message, error.hint))
    kind = f"urn:corgi:error:{error.code}"
    return Problem(
        kind, error.kind.meaning, status_of(error), detail, error.code, hint, error.retryable, error.in_doubt
    )


def error_of_all(errors: Sequence[CorgiError]) -> CorgiError:
    """Return the error of a request whose entries have all failed. It is a refusal only if all of theirs are."""
    return next((error for error in errors if error.in_doubt), errors[0])


def problem_headers(problem: Problem) -> dict[str, str]:
    headers = {"x-content-type-options": "nosniff"}
    if problem.status == 401:
        headers["www-authenticate"] = 'Bearer realm="corgi"'  # with Basic, browsers would open a password dialog
    if problem.status == 413:
        headers["connection"] = "close"  # the rest of the body is not read
    if problem.retryable:
        headers["retry-after"] = "1"
    return headers


def error_of(exception: BaseException) -> CorgiError:
    """Translate any exception of a handler or of the framework. Unexpected ones are logged."""
    while isinstance(exception, BaseExceptionGroup):
        exception = exception.exceptions[0]
    if isinstance(exception, CorgiError):
        return without_tracebacks(exception)
    if isinstance(exception, HTTPException) and (code := _FRAMEWORK_CODES.get(exception.status_code)):
        if code == "request-too-large":
            return body_too_large()
        return CorgiError(code, _framework_detail(exception) if code == "invalid-argument" else "")
    logger.error("a request failed with an internal error", exc_info=exception)
    return CorgiError(
        "internal-error", "the gateway failed", hint="report the bug with the gateway's log", in_doubt=True
    )


def body_too_large() -> CorgiError:
    return CorgiError("request-too-large", f"the request body exceeds the limit of {BODY_BYTES_MAX} bytes")


def problem_response(_: Request[Any, Any, Any], exception: Exception) -> Response[bytes]:
    """The application's exception handler."""
    problem = problem_of(error_of(exception))
    headers = problem_headers(problem)
    if isinstance(exception, HTTPException):
        headers |= exception.headers or {}
    return Response(msgspec.json.encode(problem), status_code=problem.status, media_type=PROBLEM_JSON, headers=headers)


def _framework_detail(exception: HTTPException) -> str:
    """Name the invalid fields. The framework's own summary quotes the URL, which may contain a token."""
    fields = [one for one in exception.extra or () if isinstance(one, dict)]
    if fields:
        return "; ".join(f"{field.get('key', 'request')}: {field.get('message')}" for field in fields)
    return exception.detail.partition(" for path ")[0].partition(" for url ")[0]
