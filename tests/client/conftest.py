"""One embedded broker per test module. Each test uses its own topic."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

import corgi
from corgi.base import levels
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.publish.transactions import TwoPhases
from corgi.testing.embedded import Broker


@pytest.fixture(scope="module")
def servers() -> Iterator[str]:
    """The address of a broker that runs for all tests of the module."""
    thread = LoopThread()
    broker = Broker()
    try:
        thread.call(broker.start)
        thread.call(lambda: _risen(broker.servers))
        yield broker.servers
        thread.call(broker.stop)
    finally:
        thread.close()


async def _risen(servers: str) -> None:
    """Wait until the cluster has the newest feature level."""
    async with asyncio.timeout(10), corgi.connect(servers) as mq:
        while min([node.counters["feature_level"] for node in await mq.status()]) < levels.NEWEST:
            pass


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
