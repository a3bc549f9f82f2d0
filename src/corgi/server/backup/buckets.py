"""A store in a bucket of S3, Google Cloud Storage or Azure Blob Storage, with time limits and retries.

obstore reports the HTTP status and the server's error code only in the text of an exception, so they are parsed.

Invariant: an object is reported as missing only if the bucket itself says so. A bare 404 may come from a proxy.
"""

import contextlib
import logging
import random
import re
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from corgi.base.batches.objects import Listed, Span
from corgi.base.errors import CorgiError
from corgi.base.limits import KIB, MIB
from corgi.base.support.backoff import Backoff
from corgi.server.backup.bucket_clients import resolve_bucket

# The parts of a failed multipart upload are billed until a lifecycle rule removes them, so parts are used only
# near the limit of one request, which is 5 GB.
SINGLE_REQUEST_BYTES = 4096 * MIB
PART_BYTES = 64 * MIB
UNKNOWN_BYTES = 64 * MIB  # the size assumed for the time limit of a download
FIRST_BACKOFF_S = 0.2
BACKOFF_S_MAX = 8.0
CONDITION_REFUSALS = 2  # in a row, before a write goes without its condition
UNANSWERED_ATTEMPTS = 3  # a server that has never answered is probably a wrong endpoint

_STATUS = re.compile(r"(?:status code|\bstatus|\(code): (\d{3})\b")  # the last form is from Azure's deletions
_CODE = re.compile(r"<Code>(\w+)</Code>")
_CAUSE = re.compile(r'General\(\s*"([^"]+)"')  # of a client that cannot be built
_BAD_RANGE = re.compile(r"non-partial response|Content-Range|Wanted range|Range started|Requested \d+\.\.")
_NO_OBJECT = ("NoSuchKey", "BlobNotFound")
_NO_BUCKET = ("NoSuchBucket", "ContainerNotFound")
_TRANSIENT_STATUSES = (408, 429, 500, 502, 503, 504)
_TRANSIENT_CODES = ("RequestTimeout", "BadDigest")  # with the status 400: the upload was slow, or damaged on its way
_UNSUPPORTED_STATUSES = (400, 405, 501)
_CONFLICT_STATUSES = (404, 409, 412)  # of a conditional write


class Patience(NamedTuple):
    """A request may take ``request_s`` plus its transfer at ``bytes_per_s``. Failures are retried for ``retry_s``."""

    request_s: float
    bytes_per_s: int
    retry_s: float


PATIENT = Patience(request_s=30.0, bytes_per_s=48 * KIB, retry_s=180.0)


class _RequestError(Exception):
    """A failure of obstore. ``status`` is 0 without an error response, and ``code`` is the server's, or ""."""

    def __init__(self, error: Exception) -> None:
        text = str(error)
        self.reason = " ".join(text.partition("Debug source")[0].split())[:600]
        if "TimedOut" in text:
            self.reason += ": timed out"
        if cause := _CAUSE.search(text):
            self.reason += f": {cause[1]}"
        super().__init__(self.reason)
        status = _STATUS.search(text)
        code = _CODE.search(text)
        self.status = int(status[1]) if status else 0
        self.code = code[1] if code else ""
        self.bad_range = self.status == 416 or (not status and bool(_BAD_RANGE.search(self.reason)))
        interrupted = not status and "HTTP error" in self.reason
        self.transient = interrupted or self.status in _TRANSIENT_STATUSES or self.code in _TRANSIENT_CODES


class BucketStore:
    """Implements ``Store``. Raises CorgiError "invalid-argument" for a wrong location or a missing library."""

    def __init__(self, location: str, endpoint: str = "", patience: Patience = PATIENT) -> None:
        self._bucket = resolve_bucket(location, endpoint)
        try:
            from obstore.exceptions import BaseError
        except ImportError:
            what = f"{self._bucket.scheme}:// locations need the obstore package"
            hint = "in a checkout of Corgi, run: pip install '.[s3]'"
            raise CorgiError("invalid-argument", what, hint=hint) from None
        self.location = location
        self._library_errors = (BaseError, OSError, ValueError)
        self._patience = patience
        self._clients: dict[tuple[float, float], Any] = {}  # by their time limits
        self._has_answered = False
        self._has_warned = False  # of a write without its condition
        with self._errors():
            try:
                self._client()  # so that wrong settings fail at once
            except self._library_errors as error:
                raise _RequestError(error) from None

    def exists(self) -> bool:
        with self._errors():
            return self._request(lambda: any(self._client().list(chunk_size=1)))

    def put(self, name: str, content: bytes) -> None:
        with self._errors():
            self._put(name, content)

    def get(self, name: str, span: Span | None = None) -> bytes:
        with self._errors():
            content = self._read(name, span)
        if content is None:
            raise CorgiError("backup-damaged", f"{name} is missing from {self.location}")
        return content

    def replace(self, name: str, old: bytes | None, new: bytes) -> bool:
        with self._errors():
            present, condition = self._download(name)
            if present != old:
                return False
            if condition:
                return self._put_if(name, old, new, condition)
            self._put(name, new)
            return True

    def sizes(self, folder: str) -> dict[str, int]:
        return {one.name: one.size for one in self.listing(folder)}

    def listing(self, folder: str) -> list[Listed]:
        with self._errors():
            objects = self._request(lambda: [found for page in self._client().list(folder) for found in page])
        return [Listed(one["path"], one["size"], int(one["last_modified"].timestamp() * 1000)) for one in objects]

    def delete(self, name: str) -> None:
        with self._errors():
            try:
                self._request(lambda: self._client().delete(name))
            except _RequestError as error:
                if not self._is_missing(name, error):
                    raise

    def _put(self, name: str, content: bytes, mode: object = "overwrite") -> None:
        options = {"mode": mode, "use_multipart": len(content) > SINGLE_REQUEST_BYTES, "chunk_size": PART_BYTES}
        self._request(lambda: self._client(upload_bytes=len(content)).put(name, content, **options))

    def _put_if(self, name: str, old: bytes | None, new: bytes, condition: object) -> bool:
        """Write on a condition, or after another comparison if the server keeps refusing a condition that holds.

        Nothing is concluded for later writes, since any error may pass.
        """
        reason = ""
        for _ in range(CONDITION_REFUSALS):
            try:
                self._put(name, new, condition)
            except _RequestError as error:
                unsupported = error.status in _UNSUPPORTED_STATUSES and not error.transient
                if not unsupported and error.status not in _CONFLICT_STATUSES:
                    raise
                present, current = self._download(name)
                if present != old or current != condition:
                    return present == new  # a retry conflicts with its own first attempt, if that took effect
                if error.status == 409:  # a concurrent write is still in progress
                    raise
                reason = error.reason
            else:
                return True
        self._put(name, new)
        if not self._has_warned:
            self._has_warned = True
            text = "%s refuses conditional writes, so two clusters that take it over at once can both succeed: %s"
            logging.getLogger("corgi.backup").warning(text, self.location, reason)
        return True

    def _read(self, name: str, span: Span | None) -> bytes | None:
        if span is None:
            return self._download(name)[0]
        try:
            return self._download(name, span)[0]
        except _RequestError as error:
            if not error.bad_range:
                raise
        whole, _ = self._download(name)  # the object ends before the span, or the server ignores ranges
        return whole and whole[span.start : span.stop]

    def _download(self, name: str, span: Span | None = None) -> tuple[bytes | None, object]:
        """Return an object or None, and the condition that it is still the same, if the server provides one."""

        def download() -> tuple[bytes, object]:
            client = self._client(download_bytes=span.stop - span.start if span else UNKNOWN_BYTES)
            found = client.get(name, options={"range": tuple(span)} if span else None)
            version = {key: found.meta[key] for key in ("e_tag", "version") if found.meta[key]}
            return bytes(found.bytes()), version if "e_tag" in version else None

        try:
            return self._request(download)
        except _RequestError as error:
            if not self._is_missing(name, error):
                raise
        return None, "create"

    def _is_missing(self, name: str, error: _RequestError) -> bool:
        """Return whether an error means that the object does not exist. A listing decides an unexplained 404."""
        if error.status != 404 or error.code in _NO_BUCKET:
            return False
        if error.code in _NO_OBJECT:
            return True
        folder = name.rpartition("/")[0]
        return not self._request(
            lambda: any(one["path"] == name for page in self._client().list(folder) for one in page)
        )

    def _client(self, *, upload_bytes: int = 0, download_bytes: int = 0) -> Any:
        """Return a client for a transfer. obstore fixes the time limits per client, so sizes are rounded up."""
        size = upload_bytes + download_bytes
        rounded = 0 if size < 64 * KIB else max(MIB, 1 << (size - 1).bit_length())
        timeout_s = self._patience.request_s + rounded / self._patience.bytes_per_s
        stall_s = timeout_s if upload_bytes else self._patience.request_s  # the response follows the whole upload
        if (timeout_s, stall_s) not in self._clients:
            self._clients[timeout_s, stall_s] = self._bucket.connect(timeout_s, stall_s)
        return self._clients[timeout_s, stall_s]

    def _request[T](self, send: Callable[[], T]) -> T:
        """Call obstore, and retry a transient failure with a backoff. Raises _RequestError."""
        backoff = Backoff(FIRST_BACKOFF_S, BACKOFF_S_MAX, random.random)
        first_failure = None
        while True:
            try:
                result = send()
            except self._library_errors as cause:
                error = _RequestError(cause)
            else:
                self._has_answered = True
                return result
            first_failure = first_failure or time.monotonic()
            self._has_answered |= bool(error.status)
            exhausted = time.monotonic() - first_failure >= self._patience.retry_s
            if (
                exhausted
                or not error.transient
                or (not self._has_answered and backoff.failures + 1 >= UNANSWERED_ATTEMPTS)
            ):
                raise error
            time.sleep(backoff.next())

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except _RequestError as error:
            if error.code in _NO_BUCKET:
                what = f"the bucket of {self.location} does not exist"
                raise CorgiError("backup-store-failed", what, hint="create it, or check the endpoint") from None
            raise CorgiError("backup-store-failed", f"{self.location} cannot be used: {error.reason}") from None
