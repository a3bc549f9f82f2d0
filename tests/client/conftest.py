"""One embedded broker for the tests of a module; each test takes a topic of its own."""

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
    """The address of a broker that lives as long as the module's tests."""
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
    """Transactions go out as to a cluster that does not take whole ones."""

    async def refused(*_: object) -> None:
        return None

    monkeypatch.setattr(TwoPhases, "_in_one_request", refused)


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """A topic's name that no other test uses."""
    return "".join(c if c.isalnum() else "-" for c in request.node.name)
