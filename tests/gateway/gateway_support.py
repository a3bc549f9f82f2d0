"""Helpers for tests that talk to a gateway over HTTP."""

import contextlib
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple

import httpx

import corgi
from corgi.client.corgi import Corgi
from corgi.gateway.options import GatewayOptions
from corgi.gateway.serving import Running, serve
from corgi.testing.embedded import Broker
from corgi.wire.tls import certificates as x
from waiting import PATIENCE_S


class Site(NamedTuple):
    """A gateway, an HTTP client for it, and an SDK client of its cluster."""

    running: Running
    http: httpx.AsyncClient
    mq: Corgi


@contextlib.asynccontextmanager
async def gateway_for(servers: str, **options: Any) -> AsyncIterator[tuple[Running, httpx.AsyncClient]]:
    """Run a gateway in this event loop, on a free port."""
    async with serve(GatewayOptions(servers, **options)) as running, http_client(running.url) as http:
        yield running, http


@contextlib.asynccontextmanager
async def embedded_site(**options: Any) -> AsyncIterator[Site]:
    """Run a single node and a gateway in this event loop."""
    async with (
        Broker(groups=1) as broker,
        corgi.connect(broker.servers) as mq,
        gateway_for(broker.servers, **options) as (running, http),
    ):
        yield Site(running, http, mq)


def http_client(url: str, **options: Any) -> httpx.AsyncClient:
    options.setdefault("verify", False)  # loading the system's certificates takes longer than most tests
    return httpx.AsyncClient(base_url=url, timeout=PATIENCE_S, trust_env=False, **options)


def write_site_certificate(folder: Path, name: str = "site") -> None:
    """Write `tls.crt` and `tls.key` for the loopback, and `ca.crt` with their new CA."""
    authority, key = x.Authority.create("CA"), x.new_key()
    folder.mkdir(exist_ok=True)
    (folder / "ca.crt").write_text(x.certificate_text(authority.certificate))
    (folder / "tls.crt").write_text(x.certificate_text(authority.sign(name, key.public_key(), ["127.0.0.1"])))
    (folder / "tls.key").write_text(x.key_text(key))


def problem(response: httpx.Response) -> tuple[int, str]:
    """Check the form of an error response, and return its status and code."""
    assert response.headers["content-type"] == "application/problem+json", response.text
    body = response.json()
    assert body["status"] == response.status_code
    assert body["detail"]
    assert body["hint"]
    return response.status_code, body["code"]


async def pages_of(http: httpx.AsyncClient, path: str, auth: Any = None, **parameters: Any) -> list[Any]:
    """Return the items of all pages of a list."""
    items: list[Any] = []
    while parameters.get("after", "") is not None:
        page = (await http.get(path, params=parameters, auth=auth)).raise_for_status().json()
        assert len(page["items"]) <= parameters["limit"]
        items += page["items"]
        parameters["after"] = page["next"]
    return items


class Event(NamedTuple):
    """A server-sent event. ``id`` is the last ID that the stream has set."""

    name: str
    id: str
    data: Any


@contextlib.asynccontextmanager
async def events_of(http: httpx.AsyncClient, path: str, **options: Any) -> AsyncIterator[AsyncIterator[Event]]:
    """Open an event stream, and parse it as a browser does."""

    async def parse(chunks: AsyncIterator[bytes]) -> AsyncIterator[Event]:
        rest, last_id = b"", ""
        async for chunk in chunks:
            *blocks, rest = (rest + chunk).split(b"\n\n")
            for block in blocks:
                fields = dict(line.decode().partition(": ")[::2] for line in block.splitlines())
                last_id = fields.get("id", last_id)
                if "data" in fields:
                    yield Event(fields.get("event", "message"), last_id, json.loads(fields["data"]))

    async with http.stream("GET", path, **options) as response:
        assert response.status_code == 200, await response.aread()
        async with contextlib.aclosing(response.aiter_raw()) as chunks, contextlib.aclosing(parse(chunks)) as events:
            yield events
