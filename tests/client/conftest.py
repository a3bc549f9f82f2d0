"""Fixtures of the SDK's tests.

``mq`` is a client in virtual time, unless a module defines its own. Tests that need threads, sockets or processes use
``servers`` or ``real_mq``: one embedded broker per module, on which each test has its own topic.
"""

import socket
from collections.abc import AsyncIterator, Iterator

import pytest

import corgi
from corgi.base import levels
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.publish.transactions import TwoPhases
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S, eventually


@pytest.fixture(scope="module")
def servers() -> Iterator[str]:
    """The address of a broker that runs for all tests of the module."""
    thread = LoopThread()
    broker = Broker()
    try:
        thread.call(broker.start)
        thread.call(lambda: _wait_for_newest_level(broker.servers))
        yield broker.servers
        thread.call(broker.stop)
    finally:
        thread.close()


async def _wait_for_newest_level(servers: str) -> None:
    async def is_newest() -> bool:
        return [node.counters["feature_level"] for node in await mq.status()] == [levels.NEWEST]

    async with corgi.connect(servers) as mq:
        await eventually(is_newest)


@pytest.fixture
async def real_mq(servers: str) -> AsyncIterator[corgi.Corgi]:
    """A client of the module's broker, in real time."""
    async with corgi.connect(servers, request_timeout=PATIENCE_S, publish_timeout=PATIENCE_S) as client:
        yield client


@pytest.fixture
def mq(virtual_cluster) -> corgi.Corgi:
    """A client of the test's own simulated cluster, in virtual time."""

    async def connect() -> corgi.Corgi:
        return await corgi.connect(virtual_cluster.servers)

    return virtual_cluster.run(connect())


@pytest.fixture
def step_by_step(monkeypatch: pytest.MonkeyPatch) -> None:
    """Force step-by-step transactions, as on a cluster that does not support single-request transactions."""

    async def refused(*_: object) -> None:
        return None

    monkeypatch.setattr(TwoPhases, "_in_one_request", refused)


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """A topic name that no other test uses."""
    return "".join(c if c.isalnum() else "-" for c in request.node.name)


@pytest.fixture
def closed_port() -> Iterator[str]:
    """An address that refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"
