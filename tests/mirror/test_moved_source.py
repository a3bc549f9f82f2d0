"""A mirror whose source has replaced the nodes that ``--from`` names."""

import pytest
from mirror_fixture import Copying, false_on_error

import corgi
from corgi.client.core.links import Address
from corgi.client.core.routing import Routing
from corgi.client.transport import known_nodes
from corgi.testing.embedded import Broker
from waiting import eventually

pytestmark = pytest.mark.long


async def test_copies_store_the_current_nodes_for_a_promotion(monkeypatch):
    async def stored_source():
        return [topic.source for topic in await target.mirrors()]

    async def has_moved():
        return await stored_source() == ["corgi://127.0.0.1:1,127.0.0.1:2"]

    monkeypatch.setattr(known_nodes, "_table", {})
    async with (
        Broker(groups=1) as east,
        Broker(groups=1) as west,
        corgi.connect(east.servers) as source,
        corgi.connect(west.servers) as target,
    ):
        await source.topics.create("orders", partitions=1)
        async with Copying(f"corgi://{east.servers}", target).mirror():
            await eventually(lambda: false_on_error(stored_source))
            assert await stored_source() == [f"corgi://{east.servers}"]
            later = Routing()
            later.cluster = source.cluster
            later.addresses = {2: Address("127.0.0.1", 2), 3: Address("127.0.0.1", 1)}
            known_nodes.record(source.endpoint.addresses, later)
            await eventually(has_moved)
