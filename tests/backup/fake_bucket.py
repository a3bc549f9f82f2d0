"""A small S3 server in a thread, with faults. It also speaks the similar XML API of Google Cloud Storage."""

import contextlib
import os
import ssl
import threading
from collections.abc import Callable, Iterator
from email.message import Message
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.sax.saxutils import escape

import pytest
from backup_support import S3_CREDENTIALS

from waiting import PATIENCE_S

BUCKET = "bucket"
NOWHERE = "127.0.0.1:1"
DUMMY_VARIABLES = S3_CREDENTIALS | {
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "GOOGLE_BEARER_TOKEN": "dummy",
    "GCE_METADATA_HOST": NOWHERE,
    "GCE_METADATA_IP": NOWHERE,
    "AZURE_STORAGE_ACCOUNT_KEY": "ZHVtbXk=",
    "AZURE_MSI_ENDPOINT": f"http://{NOWHERE}",
}


class Request(NamedTuple):
    """``key`` is empty for a listing."""

    method: str
    bucket: str
    key: str
    query: dict[str, str]
    headers: Message
    body: bytes

    @property
    def is_conditional(self) -> bool:
        return any(name in self.headers for name in ("If-Match", "If-None-Match", "x-goog-if-generation-match"))


class Response(NamedTuple):
    status: int
    body: bytes = b""
    headers: tuple[tuple[str, str], ...] = ()


HANG = Response(0)  # no answer until the server stops


def error(status: int, code: str) -> Response:
    return Response(status, f"<Error><Code>{code}</Code></Error>".encode())


def use_dummy_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the machine's credentials and proxies, and point every metadata service at a closed loopback port."""
    for name in list(os.environ):
        if name.startswith(("AWS_", "GOOGLE_", "AZURE_")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    for name, value in DUMMY_VARIABLES.items():
        monkeypatch.setenv(name, value)


class FakeBucket:
    """One bucket, named BUCKET. Signatures are not checked.

    Attributes:
        fault: Sees each request first. A response replaces the normal one, and the request then has no effect.
        conditions: Whether conditional writes are evaluated. Otherwise their headers are ignored.
        ranges: Whether ranged reads are supported. Otherwise the whole object is sent.
    """

    def __init__(self) -> None:
        self.endpoint = ""
        self.objects: dict[str, bytes] = {}
        self.requests: list[Request] = []
        self.fault: Callable[[Request], Response | None] = lambda _: None
        self.conditions = True
        self.ranges = True
        self.page_size = 1000
        self._lock = threading.Lock()

    def fail(self, *responses: Response | None) -> None:
        """Answer the next requests with these responses. None answers normally."""
        left = iter(responses)
        self.fault = lambda _: next(left, None)

    def serve(self, request: Request) -> Response:
        """Carry out a request without a fault."""
        with self._lock:
            if request.bucket != BUCKET:
                return error(404, "NoSuchBucket")
            if request.method == "POST":
                return error(501, "NotImplemented")  # multipart uploads and bulk deletions
            if request.method == "PUT":
                return self._put(request)
            if request.method == "DELETE":
                self.objects.pop(request.key, None)
                return Response(204)
            return self._get(request) if request.key else self._list(request.query)

    def _put(self, request: Request) -> Response:
        version = _version(self.objects.get(request.key))
        expected = request.headers.get("If-Match") or request.headers.get("x-goog-if-generation-match")
        if "If-None-Match" in request.headers:
            expected = _version(None)
        if self.conditions and expected is not None and expected.strip('"') != version:
            return error(412, "PreconditionFailed")
        self.objects[request.key] = request.body
        return Response(200, headers=_description(request.body))

    def _get(self, request: Request) -> Response:
        content = self.objects.get(request.key)
        if content is None:
            return error(404, "NoSuchKey")
        if not self.ranges or "Range" not in request.headers:
            return Response(200, content, _description(content))
        first, last = map(int, request.headers["Range"].removeprefix("bytes=").split("-"))
        part = content[first : last + 1]
        if not part:
            return error(416, "InvalidRange")
        sent = ("Content-Range", f"bytes {first}-{first + len(part) - 1}/{len(content)}")
        return Response(206, part, (*_description(content), sent))

    def _list(self, query: dict[str, str]) -> Response:
        after = query.get("continuation-token", "")
        keys = [key for key in sorted(self.objects) if key.startswith(query.get("prefix", "")) and key > after]
        text = "".join(
            f"<Contents><Key>{escape(key)}</Key><Size>{len(self.objects[key])}</Size>"
            "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            for key in keys[: self.page_size]
        )
        if len(keys) > self.page_size:
            text += f"<NextContinuationToken>{escape(keys[self.page_size - 1])}</NextContinuationToken>"
        return Response(200, f"<ListBucketResult>{text}</ListBucketResult>".encode())


@contextlib.contextmanager
def fake_bucket(tls: ssl.SSLContext | None = None) -> Iterator[FakeBucket]:
    """Serve an empty bucket on the loopback. It also accepts the requests that are meant for an HTTP proxy."""
    bucket = FakeBucket()
    stopped = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def handle_any(self) -> None:
            url = urlsplit(self.path)
            name, _, key = unquote(url.path)[1:].partition("/")
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            query = dict(parse_qsl(url.query, keep_blank_values=True))
            request = Request(self.command, name, key, query, self.headers, body)
            bucket.requests.append(request)
            response = bucket.fault(request) or bucket.serve(request)
            if response is HANG:
                stopped.wait(PATIENCE_S)
                return
            self.send_response(response.status)
            for header, value in (*response.headers, ("Content-Length", str(len(response.body)))):
                self.send_header(header, value)
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(response.body)

        do_GET = do_PUT = do_POST = do_DELETE = handle_any  # noqa: N815 - the names that the base class calls

        def log_message(self, *_: object) -> None:
            """Log nothing."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        bucket.endpoint = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield bucket
        finally:
            stopped.set()
            server.shutdown()
            thread.join()


def _version(content: bytes | None) -> str:
    return "0" if content is None else str(int.from_bytes(sha256(content).digest()[:7]))


def _description(content: bytes) -> tuple[tuple[str, str], ...]:
    version = _version(content)
    modified = "Thu, 01 Jan 2026 00:00:00 GMT"
    return ("ETag", f'"{version}"'), ("x-goog-generation", version), ("Last-Modified", modified)
