"""The pytest plugin, which provides the ``corgi_embedded`` fixture.

    async def test_orders(corgi_embedded):
        async with corgi_embedded.connect() as mq:
            await mq.topics.create("orders")
            ...

The broker runs in its own thread, so it works in synchronous tests and under any asynchronous runner. Each test gets a
new, empty broker. For Kafka clients, use ``corgi.testing.embedded.Broker``.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from corgi.client.blocking.corgi import Corgi as SyncCorgi
    from corgi.client.corgi import Connecting


class RunningBroker:
    """A running embedded broker. ``servers`` is its address."""

    def __init__(self, servers: str) -> None:
        self.servers = servers

    def connect(self, **options: Any) -> Connecting:
        """Call ``corgi.connect`` with this broker's address and ``options``."""
        from corgi.client.corgi import connect

        return connect(self.servers, **options)

    def connect_sync(self, **options: Any) -> SyncCorgi:
        """Call ``corgi.connect_sync`` with this broker's address and ``options``."""
        from corgi.client.blocking.corgi import connect

        return connect(self.servers, **options)


@pytest.fixture
def corgi_embedded() -> Iterator[RunningBroker]:
    """Run a single-node Corgi broker in this process, listening on a loopback port."""
    from corgi.client.blocking.loop_thread import LoopThread
    from corgi.testing.embedded import Broker

    thread = LoopThread()
    broker = Broker()
    try:
        thread.call(broker.start)
        yield RunningBroker(broker.servers)
        thread.call(broker.stop)
    finally:
        thread.close()
