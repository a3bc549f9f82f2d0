"""The HTTP listener of a node: Prometheus metrics (GET /metrics) and the health probes.

A scrape is served on the node's event loop. Most samples are taken at once, so they are consistent. Those whose number
grows with the topics are taken in steps. This module is imported only if ``metrics_listen`` is set. Each connection
serves one request. Slow clients, oversized requests and connections over the limit are dropped.
"""

import asyncio
import errno
import re
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from itertools import groupby, islice
from operator import attrgetter
from typing import NamedTuple, override

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from prometheus_client.registry import Collector

from corgi.base.auth.certificate_times import CertificateTimes
from corgi.base.auth.sasl import TOKEN_BYTES_MAX
from corgi.base.cluster.address import Address
from corgi.base.errors import Code, CorgiError
from corgi.server.metric_catalog import METRICS
from corgi.server.runtime.certificate_times import certificate_times
from corgi.server.runtime.tls import NodeTls

REQUEST_BYTES_MAX = 8192 + TOKEN_BYTES_MAX
REQUEST_S = 5.0
CONNECTIONS_MAX = 16  # concurrent
STEPS_AT_ONCE, STEPS_S = 200, 0.005  # the limits of one event loop iteration
_REASONS = {
    200: "OK",
    400: "Bad Request",
    401: "Unauthorized",
    403: "Forbidden",
    404: "Not Found",
    405: "Method Not Allowed",
    503: "Service Unavailable",
}

Probe = Callable[[], list[str]]  # returns the reasons why the check fails

_BEARER = re.compile(rb"\r\nauthorization:[ \t]*bearer +(\S+)", re.IGNORECASE)

# Takes a token, a certificate's name, an address and the certificate's issue time. None means: authenticate first.
MayScrape = Callable[[bytes, str, str, CertificateTimes], Awaitable[bool | None]]


class Sample(NamedTuple):
    """One metric value. ``name`` omits the ``corgi_`` prefix. ``labels`` are (name, value) pairs."""

    name: str
    value: float
    labels: tuple[tuple[str, str], ...] = ()
    counter: bool = False


class NodeCollector(Collector):
    """Groups samples into metric families by name."""

    def __init__(self, samples: Callable[[], Iterable[Sample]]) -> None:
        self._samples = samples

    @override
    def collect(self) -> Iterator[Metric]:
        """Yield the metric families. Called once per scrape."""
        families: dict[str, Metric] = {}
        for name, value, labels, counter in self._samples():
            family = families.get(name)
            if family is None:
                kind = CounterMetricFamily if counter else GaugeMetricFamily
                description = METRICS[name].help if name in METRICS else ""
                family = families[name] = kind(f"corgi_{name}", description, labels=[k for k, _ in labels])
            family.add_metric([text for _, text in labels], value)  # type: ignore[attr-defined]
        yield from families.values()


class _Stream(asyncio.StreamReaderProtocol, asyncio.BufferedProtocol):
    """A stream that the TLS layer can feed. ``certificate`` is None for plaintext, and "" for an anonymous client."""

    certificate: str | None = None
    _buffer = memoryview(b"")

    def secured(self, certificate: str) -> None:
        self.certificate = certificate

    @override
    def get_buffer(self, sizehint: int) -> memoryview:
        self._buffer = self._buffer or memoryview(bytearray(REQUEST_BYTES_MAX))
        return self._buffer

    @override
    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(bytes(self._buffer[:nbytes]))


class MetricsServer:
    """The HTTP listener for metrics. ``probes`` are further paths, which never need authentication or TLS.

    ``stepped`` yields further samples, those of each metric together, and None for a step without one.
    """

    def __init__(
        self,
        samples: Callable[[], Iterable[Sample]],
        *,
        stepped: Callable[[], Iterable[Sample | None]] = tuple,
        probes: Mapping[str, Probe] = {},
        tls: NodeTls | None = None,
        may_scrape: MayScrape | None = None,
    ) -> None:
        self._stepped = stepped
        self._may_scrape = may_scrape or _allow
        self._tls = tls or NodeTls()
        self._probes = {path.encode(): probe for path, probe in probes.items()}
        self._registry = CollectorRegistry()
        self._registry.register(NodeCollector(samples))
        self._server: asyncio.Server | None = None
        self._open = 0

    async def listen(self, address: Address) -> None:
        """Start listening. Raises CorgiError "port-in-use" or "invalid-configuration"."""
        try:
            self._server = await asyncio.get_running_loop().create_server(
                self._accept, address.host, address.port, reuse_address=True
            )
        except OSError as error:
            code: Code = "port-in-use" if error.errno == errno.EADDRINUSE else "invalid-configuration"
            raise CorgiError(code, f"metrics_listen: cannot listen on {address}: {error.strerror or error}") from None

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
            await self._server.wait_closed()
            self._server = None

    def _accept(self) -> asyncio.BaseProtocol:
        reader = asyncio.StreamReader(REQUEST_BYTES_MAX)
        stream: _Stream = _Stream(reader, lambda _, writer: self._serve(stream, reader, writer))
        return self._tls.accept(stream, stream.secured)

    async def _serve(self, stream: _Stream, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._open += 1
        try:
            if self._open > CONNECTIONS_MAX:
                return
            request = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), REQUEST_S)
            address = (writer.get_extra_info("peername") or "?")[0]
            writer.write(await self.answer(request, stream.certificate, address, certificate_times(writer)))
            await asyncio.wait_for(writer.drain(), REQUEST_S)
        except asyncio.IncompleteReadError, asyncio.LimitOverrunError, TimeoutError, OSError:
            pass  # the client does not speak HTTP, or does not read
        finally:
            self._open -= 1
            writer.close()

    async def answer(
        self, request: bytes, certificate: str | None = None, address: str = "", times: CertificateTimes | None = None
    ) -> bytes:
        """Return the complete response for a request head. ``certificate`` is as in ``_Stream``."""
        method, _, rest = request.partition(b"\r\n")[0].partition(b" ")
        path, _, version = rest.partition(b" ")
        if not version.startswith(b"HTTP/1."):
            return _response(400, b"expected an HTTP/1 request\n")
        if method not in (b"GET", b"HEAD"):
            return _response(405, b"only GET\n")
        path = path.partition(b"?")[0]
        if path in self._probes:
            reasons = self._probes[path]()
            text = "\n".join(reasons or ["ok"]) + "\n"
            return _response(503 if reasons else 200, text.encode(), head_only=method == b"HEAD")
        if certificate is None and self._tls.required:
            return _response(400, b"this node accepts only TLS connections: use https\n")
        if path != b"/metrics":
            return _response(404, b"there is only " + b", ".join([b"/metrics", *self._probes]) + b"\n")
        bearer = _BEARER.search(request)
        token = bearer[1] if bearer else b""
        try:
            allowed = await self._may_scrape(token, certificate or "", address, times or CertificateTimes())
        except CorgiError as error:
            return _response(503, f"{error.message}\n".encode())
        if allowed is None:
            return _response(401, b"send a token as 'Authorization: Bearer TOKEN', or a client certificate\n")
        if not allowed:
            return _response(403, b"the user lacks the permission describe on the cluster\n")
        body = generate_latest(self._registry) + await _format_in_steps(iter(self._stepped()))
        return _response(200, body, CONTENT_TYPE_LATEST, head_only=method == b"HEAD")


async def _allow(*_: object) -> bool:
    return True


async def _format_in_steps(steps: Iterator[Sample | None]) -> bytes:
    parts, previous = [], ""
    while some := _next_steps(steps):
        for name, samples in groupby(filter(None, some), attrgetter("name")):
            text = generate_latest(NodeCollector(list(samples).copy))
            parts.append(text.split(b"\n", 2)[2] if name == previous else text)  # HELP and TYPE appear only once
            previous = name
        await asyncio.sleep(0)
    return b"".join(parts)


def _next_steps(steps: Iterator[Sample | None]) -> list[Sample | None]:
    taken, until = [], time.monotonic() + STEPS_S
    for step in islice(steps, STEPS_AT_ONCE):
        taken.append(step)
        if time.monotonic() > until:
            break
    return taken


def _response(status: int, body: bytes, kind: str = "text/plain; charset=utf-8", *, head_only: bool = False) -> bytes:
    challenge = "WWW-Authenticate: Bearer\r\n" if status == 401 else ""
    head = (
        f"HTTP/1.1 {status} {_REASONS[status]}\r\nContent-Type: {kind}\r\n{challenge}"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode("ascii") + (b"" if head_only else body)
