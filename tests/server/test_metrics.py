"""The metrics endpoint over a real socket: scrapes, malformed requests and floods."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator

import pytest
from prometheus_client.parser import text_string_to_metric_families

from corgi.base.cluster.address import Address
from corgi.base.errors import CorgiError
from corgi.server.metrics import REQUEST_BYTES_MAX, STEPS_AT_ONCE, MetricsServer, Sample
from corgi.server.ports import reserve_free

SAMPLES = [
    Sample("records", 7, counter=True),
    Sample("applied", 3, (("group", "0"),)),
    Sample("applied", 4, (("group", '1"\n'),)),
]


@pytest.fixture
async def address() -> AsyncIterator[Address]:
    with reserve_free(1) as free:
        address = Address("127.0.0.1", free.ports[0])
        server = MetricsServer(lambda: SAMPLES)
        await server.listen(address)
        yield address
        await server.close()


async def exchange(address: Address, request: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(*address)
    writer.write(request)
    answer = await reader.read()
    writer.close()
    await writer.wait_closed()
    return answer


async def test_scrape_returns_the_metrics(address: Address) -> None:
    head, _, body = (await exchange(address, b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n")).partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200 OK\r\nContent-Type: text/plain")
    lines = body.decode().splitlines()
    assert "corgi_records_total 7.0" in lines
    assert 'corgi_applied{group="0"} 3.0' in lines
    assert 'corgi_applied{group="1\\"\\n"} 4.0' in lines


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", b"404"),
        (b"POST /metrics HTTP/1.1\r\n\r\n", b"405"),
        (b"\x00\x01\x02\r\n\r\n", b"400"),
        (b"GET /metrics\r\n\r\n", b"400"),
    ],
)
async def test_malformed_request_is_answered(address: Address, request_: bytes, status: bytes) -> None:
    assert (await exchange(address, request_)).startswith(b"HTTP/1.1 " + status)


async def test_a_flood_is_dropped_and_others_are_served(address: Address) -> None:
    answer = b""
    with contextlib.suppress(ConnectionError):
        answer = await exchange(address, b"x" * (4 * REQUEST_BYTES_MAX))
    assert not answer
    assert (await exchange(address, b"GET /metrics HTTP/1.1\r\n\r\n")).startswith(b"HTTP/1.1 200")


async def test_port_in_use_is_reported(address: Address) -> None:
    server = MetricsServer(list)
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(CorgiError) as caught:
        await server.listen(Address("127.0.0.1", taken.getsockname()[1]))
    assert caught.value.code == "port-in-use"
    await server.close()


async def test_many_samples_are_formatted_in_steps_with_one_header_per_metric() -> None:
    many = [Sample(name, 1, (("topic", f"t\n{at}"),)) for name in ("jobs", "jobs_paused") for at in range(450)]
    server = MetricsServer(lambda: SAMPLES, stepped=lambda: [None] * 500 + many)
    scrape, iterations = asyncio.create_task(server.answer(b"GET /metrics HTTP/1.1\r\n\r\n")), 0
    while not scrape.done():
        iterations += 1
        await asyncio.sleep(0)
    text = scrape.result().partition(b"\r\n\r\n")[2].decode()
    sizes = [(family.name, len(family.samples)) for family in text_string_to_metric_families(text)]
    assert sizes == [("corgi_records", 1), ("corgi_applied", 2), ("corgi_jobs", 450), ("corgi_jobs_paused", 450)]
    assert iterations >= 1_400 // STEPS_AT_ONCE


async def test_scrape_that_cannot_be_authorized_yet_gets_503() -> None:
    async def undecided(*_: object) -> bool:
        raise CorgiError("unsettled", "not known yet")

    response = await MetricsServer(tuple, may_scrape=undecided).answer(b"GET /metrics HTTP/1.1\r\n\r\n")
    assert response.startswith(b"HTTP/1.1 503")
