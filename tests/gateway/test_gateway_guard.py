"""What the gateway refuses before a request reaches the cluster. No node runs in these tests."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Iterator

import httpx
import pytest
import pytest_asyncio
from gateway_support import gateway_for, problem

from corgi.base.errors import CorgiError
from corgi.gateway.limits import HEAD_BYTES_MAX
from corgi.gateway.options import GatewayOptions
from corgi.gateway.serving import serve

pytestmark = [pytest.mark.long, pytest.mark.asyncio(loop_scope="module")]
FRIEND = "https://app.corgi.test"


@pytest.fixture(scope="module")
def no_cluster() -> Iterator[str]:
    with socket.socket() as silent:  # bound and not listening, so it refuses connections
        silent.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{silent.getsockname()[1]}"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def http(no_cluster: str) -> AsyncIterator[httpx.AsyncClient]:
    options = {"allowed_hosts": ("mq.corgi.test",), "allowed_origins": (FRIEND,), "timeout_s": 0.2}
    async with gateway_for(no_cluster, **options) as (_, client):
        yield client


async def test_the_gateway_answers_without_a_cluster(http: httpx.AsyncClient) -> None:
    response = await http.get("/v1/topics")
    assert (problem(response), response.headers["retry-after"]) == ((503, "unreachable"), "1")


@pytest.mark.parametrize("host", ["localhost:1", "127.0.0.1", "[::1]:80", "MQ.corgi.test:443"])
async def test_addresses_and_configured_names_are_served(http: httpx.AsyncClient, host: str) -> None:
    assert (await http.get("/livez", headers={"host": host})).status_code == 204


@pytest.mark.parametrize("host", ["other.test", "localhost.other.test", "127.0.0.1.other.test:80", ""])
async def test_other_host_names_are_refused(http: httpx.AsyncClient, host: str) -> None:
    assert problem(await http.get("/livez", headers={"host": host})) == (403, "origin-refused")


@pytest.mark.parametrize(
    ("method", "path", "headers", "refused"),
    [
        ("POST", "/v1/x", {"origin": "https://other.test"}, True),
        ("POST", "/v1/x", {"origin": "null"}, True),
        ("GET", "/v1/x", {"sec-fetch-site": "cross-site"}, True),
        ("GET", "/%2Fv1/x", {"sec-fetch-site": "same-site"}, True),
        ("POST", "/x", {"origin": FRIEND, "sec-fetch-site": "cross-site"}, True),
        ("POST", "/v1/x", {"origin": FRIEND, "sec-fetch-site": "cross-site"}, False),
        ("POST", "/v1/x", {"origin": "http://localhost:1", "host": "localhost:1"}, False),
        ("GET", "/x", {"sec-fetch-site": "cross-site"}, False),
    ],
)
async def test_other_sites_may_only_link_to_pages(
    http: httpx.AsyncClient, method: str, path: str, headers: dict[str, str], refused: bool
) -> None:
    expected = (403, "origin-refused") if refused else (404, "not-found")
    assert problem(await http.request(method, path, headers=headers)) == expected


async def test_a_wrong_method_lists_the_right_ones(http: httpx.AsyncClient) -> None:
    response = await http.put("/livez")
    assert problem(response) == (405, "method-not-allowed")
    assert "GET" in response.headers["allow"]


async def test_endless_headers_are_refused(http: httpx.AsyncClient) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", http.base_url.port)
    writer.write(b"GET /livez HTTP/1.1\r\nx: " + b"x" * HEAD_BYTES_MAX)
    answer = await reader.read()
    writer.close()
    assert answer.startswith(b"HTTP/1.1 413")
    assert b"%d bytes" % HEAD_BYTES_MAX in answer


async def test_a_port_in_use_is_reported(http: httpx.AsyncClient) -> None:
    with pytest.raises(CorgiError, match="port-in-use"):
        async with serve(GatewayOptions("127.0.0.1:1", port=http.base_url.port)):
            pass


async def test_plain_http_is_for_the_loopback_only() -> None:
    with pytest.raises(CorgiError, match="unsafe-listener"):
        GatewayOptions("127.0.0.1:1", host="0.0.0.0")
    assert not GatewayOptions("127.0.0.1:1", host="0.0.0.0", behind_proxy=True).serves_anonymous


@pytest.mark.parametrize(
    "sent", [b"", b"GET /li", b"POST /v1/topics HTTP/1.1\r\nhost: [::1]\r\ncontent-length: 9\r\n\r\n{"]
)
async def test_a_client_that_stops_sending_is_dropped(
    sent: bytes, no_cluster: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("corgi.gateway.serving.HEAD_TIMEOUT_S", 0.05)
    async with serve(GatewayOptions(no_cluster)) as running:
        reader, writer = await asyncio.open_connection("127.0.0.1", running.port)
        writer.write(sent)
        with contextlib.suppress(ConnectionResetError):
            assert await reader.read() == b""
        writer.close()
