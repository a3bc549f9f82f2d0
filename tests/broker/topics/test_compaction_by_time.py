"""Compaction of partitions that never reach the size or the dirty ratio at which it usually starts."""

import asyncio
from dataclasses import replace

import pytest

import corgi
from corgi.base.limits import MIB
from corgi.broker.topics import compaction_plan

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=1, groups=1)]

DEFAULT_WAIT_S = 30


@pytest.fixture(autouse=True)
def _short_default(monkeypatch):
    monkeypatch.setattr(compaction_plan, "COMPACTION_WAIT_MS", DEFAULT_WAIT_S * 1000)


async def table(cluster, **config):
    mq = await corgi.connect(cluster.servers)
    node = cluster.nodes.process_of(1).node
    node.options = replace(node.options, compaction_bytes_min=MIB)  # as in a server
    await mq.topics.create("table", partitions=1, kind="table", **config)
    return mq


async def publish_and_delete(mq, **fields):
    await mq.publish("table", b"an address", key="ada", **fields)
    await mq.publish("table", None, key="ada", **fields)


async def values_of_ada(mq):
    return [message.value async for message in mq.replay("table") if message.key == b"ada"]


@pytest.mark.parametrize(
    ("config", "wait_s"), [({}, DEFAULT_WAIT_S), ({"segment.ms": "8000"}, 8), ({"max_compaction_lag_ms": "8000"}, 8)]
)
async def test_idle_table_loses_its_deleted_value(virtual_cluster, config, wait_s):
    mq = await table(virtual_cluster, **config)
    await publish_and_delete(mq)
    await asyncio.sleep(wait_s - 2)
    assert await values_of_ada(mq) == [b"an address", None]
    await asyncio.sleep(8)
    assert await values_of_ada(mq) == [None]


async def test_wait_counts_from_storing_and_a_pass_is_not_repeated(virtual_cluster):
    mq = await table(virtual_cluster)
    await publish_and_delete(mq, timestamp=1)
    await asyncio.sleep(DEFAULT_WAIT_S - 2)
    assert await values_of_ada(mq) == [b"an address", None]
    await asyncio.sleep(3 * DEFAULT_WAIT_S)
    assert virtual_cluster.nodes.process_of(1).node.counters["compaction_passes"] == 1


async def test_large_table_below_its_ratio_waits_for_the_default(virtual_cluster):
    mq = await table(virtual_cluster, **{"segment.ms": "1000"})
    for number in range(12):
        await mq.publish("table", bytes(100_000), key=str(number))
    await asyncio.sleep(6)
    await publish_and_delete(mq)
    await asyncio.sleep(DEFAULT_WAIT_S - 5)
    assert await values_of_ada(mq) == [b"an address", None]
    await asyncio.sleep(12)
    assert await values_of_ada(mq) == [None]
