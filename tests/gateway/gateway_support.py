"""Helpers for tests that talk to a gateway over HTTP."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any, NamedTuple

import httpx

import corgi
from corgi.client.corgi import Corgi
from corgi.gateway.options import GatewayOptions
from corgi.gateway.serving import Running, serve
from corgi.testing.embedded import Broker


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
    return httpx.AsyncClient(base_url=url, timeout=60, trust_env=False, **options)


def problem(response: httpx.Response) -> tuple[int, str]:
    """Check the form of an error response, and return its status and code."""
    assert response.headers["content-type"] == "application/problem+json", response.text
    body = response.json()
    assert body["status"] == response.status_code
    assert body["detail"]
    assert body["hint"]
    return response.status_code, body["code"]
