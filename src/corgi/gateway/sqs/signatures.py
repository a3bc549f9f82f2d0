"""AWS Signature Version 4, in the ``Authorization`` header or in the query string. This module does no I/O.

See "Create a signed AWS API request" in the IAM User Guide. The body is always hashed, as AWS does for SQS.
"""

import hmac
import re
from collections.abc import Sequence
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from hashlib import sha256
from typing import NamedTuple
from urllib.parse import quote

from corgi.gateway.sqs.errors import Name, SqsError

ALGORITHM = "AWS4-HMAC-SHA256"
SKEW_S_MAX = 15 * 60
EXPIRES_S_MAX = 7 * 86_400
_SERVICE = ["sqs", "aws4_request"]
_MUST_BE_SIGNED = ("host", "x-amz-target")  # if they are present; the second one selects the action
_QUERY_SIGNATURE = ("X-Amz-Algorithm", "X-Amz-Credential", "X-Amz-Signature")
_FIELD = re.compile(r"\b(Credential|SignedHeaders|Signature)=([^,\s]*)")
_TIME = re.compile(r"\d{8}T\d{6}Z", re.ASCII)
_TIME_FORMAT = "%Y%m%dT%H%M%SZ"
_GO_SDK = "aws-sdk-go-v2/"  # in the User-Agent


class Request(NamedTuple):
    """What a signature covers. All text is in Latin-1, which preserves its bytes.

    Attributes:
        paths: The paths, still percent-encoded, that the client may have used. A proxy can remove a prefix.
        parameters: The query string, decoded.
        headers: By their names in lower case. The values of a repeated one are joined by commas.
    """

    method: str
    paths: Sequence[str]
    parameters: Sequence[tuple[str, str]]
    headers: dict[str, str]
    body_sha256: str


class Signature(NamedTuple):
    """The fields of a signature as the client has sent them, each empty if it is missing."""

    algorithm: str
    credential: str
    signed_headers: str
    value: str
    time: str
    expires: str
    in_query: bool

    @property
    def access_key_id(self) -> str:
        return self.credential.partition("/")[0]


def signature_of(headers: dict[str, str], parameters: Sequence[tuple[str, str]]) -> Signature:
    """Return a request's signature without judging it, since a cluster without users accepts any."""
    authorization = headers.get("authorization", "")
    query = dict(parameters)
    header_time = headers.get("x-amz-date", "")
    query_time = query.get("X-Amz-Date", "")
    date = headers.get("date", "")
    if authorization.startswith("AWS"):  # a browser may add another, for a proxy
        fields = dict(_FIELD.findall(authorization))
        credential, signed, value = [fields.get(name, "") for name in ("Credential", "SignedHeaders", "Signature")]
        algorithm = authorization.partition(" ")[0]
        time = header_time or query_time or date
        return Signature(algorithm, credential, signed, value, time, "", in_query=False)
    names = ("Algorithm", "Credential", "SignedHeaders", "Signature", "Expires")
    algorithm, credential, signed, value, expires = [query.get(f"X-Amz-{name}", "") for name in names]
    time = query_time or header_time or date
    return Signature(algorithm, credential, signed, value, time, expires, in_query=True)


def verify(request: Request, signature: Signature, secret: str, now_s: float) -> None:
    """Check that a request was signed with this secret, and recently.

    Raises:
        SqsError: ``IncompleteSignature``, ``SignatureDoesNotMatch``, ``RequestExpired`` or ``RequestTimeTooSkewed``.
    """
    _check_form(request, signature)
    signed_at = _signed_at(signature)
    lifetime_s = _lifetime_s(signature)
    time = signed_at.strftime(_TIME_FORMAT)
    day, region, *service = signature.credential.split("/")[1:]
    if day != time[:8] or service != _SERVICE:
        expected = f"{time[:8]}/REGION/{'/'.join(_SERVICE)}"
        raise SqsError("SignatureDoesNotMatch", f"The credential must have the scope {expected}.")
    scope = [day, region, *service]
    key = f"AWS4{secret}".encode()
    for part in scope:
        key = hmac.digest(key, _bytes(part), "sha256")
    after_path = _canonical_after_path(request, signature)
    for path in request.paths:
        canonical = f"{request.method}\n{_canonical_path(path)}\n{after_path}"
        text = "\n".join([ALGORITHM, time, "/".join(scope), sha256(_bytes(canonical)).hexdigest()])
        if hmac.compare_digest(hmac.digest(key, _bytes(text), "sha256").hex().encode(), _bytes(signature.value)):
            break
    else:
        advice = "Check the secret access key, and that no proxy changes the Host or another signed header."
        raise SqsError("SignatureDoesNotMatch", f"The signature does not match the request. {advice}")
    if not -SKEW_S_MAX <= now_s - signed_at.timestamp() <= lifetime_s:
        now = datetime.fromtimestamp(now_s, UTC).strftime(_TIME_FORMAT)
        message = f"The signature of {time} is valid for {lifetime_s} s, and the gateway's time is {now}."
        raise SqsError(_expiry_error(request), f"{message} Sign the request again, or check the clocks.")


def _expiry_error(request: Request) -> Name:
    """Return the error after which the client corrects its clock and retries.

    Recent versions of the Go SDK do not after ``RequestExpired``, which programs in other languages may expect.
    """
    if _GO_SDK in request.headers.get("user-agent", ""):
        return "RequestTimeTooSkewed"
    return "RequestExpired"


def _check_form(request: Request, signature: Signature) -> None:
    # Both forms sign the same text, so a presigned URL would otherwise shed its X-Amz-Expires in a header.
    if not signature.in_query and any(name in _QUERY_SIGNATURE for name, _ in request.parameters):
        raise _incomplete("it must be either in the Authorization header or in the query string, not in both")
    if signature.algorithm != ALGORITHM:
        raise _incomplete(f"its algorithm must be {ALGORITHM}")
    if signature.credential.count("/") != 4 or not signature.value:
        raise _incomplete("it needs a Signature, and a Credential of the form KEY/DATE/REGION/sqs/aws4_request")
    signed = signature.signed_headers.split(";")
    if len(set(signed)) < len(signed):  # repeating a long header would make the signed text very large
        raise _incomplete("its SignedHeaders name a header twice")
    for name in _MUST_BE_SIGNED:
        if name in request.headers and name not in signed:
            raise _incomplete(f"its SignedHeaders must include {name}")


def _signed_at(signature: Signature) -> datetime:
    """Parse the time, in the basic format of ISO 8601 or as an HTTP date."""
    try:
        if _TIME.fullmatch(signature.time):
            return datetime.fromisoformat(signature.time)
        moment = parsedate_to_datetime(signature.time)
        return moment.replace(tzinfo=moment.tzinfo or UTC).astimezone(UTC)  # the zone -0000 is parsed as none
    except ValueError, OverflowError:
        raise _incomplete("it needs an X-Amz-Date or a Date, such as 20260131T235959Z") from None


def _lifetime_s(signature: Signature) -> int:
    text = signature.expires
    if not text:
        return SKEW_S_MAX
    if not (text.isdecimal() and len(text) < 10 and 1 <= int(text) <= EXPIRES_S_MAX):
        raise _incomplete(f"X-Amz-Expires must be from 1 to {EXPIRES_S_MAX} seconds")
    return int(text)


def _canonical_path(path: str) -> str:
    """SDKs drop repeated slashes, and encode the path a second time."""
    return _quoted(re.sub("//+", "/", path), safe="/")


def _canonical_after_path(request: Request, signature: Signature) -> str:
    """Return the lines of the canonical request that follow the method and the path."""
    parameters = [
        (_quoted(name), _quoted(value))
        for name, value in request.parameters
        if not (signature.in_query and name == "X-Amz-Signature")
    ]
    query = "&".join([f"{name}={value}" for name, value in sorted(parameters)])
    headers = [f"{name}:{_trimmed(request.headers.get(name, ''))}" for name in signature.signed_headers.split(";")]
    return "\n".join([query, *headers, "", signature.signed_headers, request.body_sha256])


def _trimmed(value: str) -> str:
    return b" ".join(_bytes(value).split()).decode("latin-1")


def _quoted(text: str, safe: str = "") -> str:
    return quote(_bytes(text), safe=safe)


def _bytes(text: str) -> bytes:
    return text.encode("latin-1")


def _incomplete(reason: str) -> SqsError:
    return SqsError("IncompleteSignature", f"The signature is malformed: {reason}.")
