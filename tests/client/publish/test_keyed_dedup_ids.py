"""A deduplication ID applies to one key."""

import asyncio

import pytest

from corgi.base import levels
from corgi.base.records import encode_batch
from corgi.broker.paxos_groups.group import Group
from corgi.client.consume.dead_letters import publish_batch
from corgi.client.publish.once import CopyId
from corgi.client.transport.requests import route_of

pytestmark = pytest.mark.long

KEYS = [None, "", "ada", "bob"]


async def duplicates(mq, topic, keys=KEYS, **options):
    return [(await mq.publish(topic, b"order", key=key, dedup_id="1", **options)).duplicate for key in keys]


@pytest.mark.virtual_cluster(nodes=3)
@pytest.mark.parametrize("delay", [None, "1h"])
async def test_keys_of_one_partition_share_no_id(mq, name, virtual_cluster, delay):
    await mq.topics.create(name, partitions=1)
    assert await duplicates(mq, name, delay=delay) == [False] * 4
    virtual_cluster.nodes.kill((await mq.topics.describe(name)).partitions[0].leader)
    assert await duplicates(mq, name, delay=delay) == [True] * 4
    assert await mq.topics.free_dedup_id(name, "1", key="ada")
    assert await duplicates(mq, name, delay=delay) == [True, True, False, True]


@pytest.mark.parametrize("delay", [None, "1s"])
async def test_concurrent_submits_get_their_own_results(mq, name, delay):
    await mq.topics.create(name, kind="tasks")
    keys = [f"customer-{number}" for number in range(20)] * 2
    jobs = await asyncio.gather(*[mq.submit(name, key, key=key, dedup_id="1", delay=delay) for key in keys])
    await asyncio.sleep(2)
    await mq.run(lambda job: job.value, name, group="workers", until_idle=True)
    assert [job.duplicate for job in jobs] == [False] * 20 + [True] * 20
    assert [(await job.result()).decode() for job in jobs] == keys


async def test_id_from_an_earlier_level_holds_until_it_expires(mq, name, monkeypatch):
    await mq.topics.create(name, partitions=1)
    with monkeypatch.context() as earlier:
        earlier.setattr(levels, "KEYED_IDS", levels.NEWEST + 1)
        assert await duplicates(mq, name, ["ada", "bob"], dedup_for="1m") == [False, True]
    assert await duplicates(mq, name, ["ada"]) == [True]
    await asyncio.sleep(70)
    assert await duplicates(mq, name, ["ada", "bob"]) == [False, False]


@pytest.mark.parametrize("count", [1, 3])
async def test_node_that_lags_behind_the_level_stores_no_second_copy(mq, name, monkeypatch, count):
    def publish():
        return asyncio.gather(*[mq.publish(name, b"order", key="ada", dedup_id=str(id_)) for id_ in range(count)])

    await mq.topics.create(name, partitions=1)
    first = await publish()
    with monkeypatch.context() as lagging:
        lagging.setattr(Group, "level", levels.KEYED_IDS - 1)
        again = publish()
        await asyncio.sleep(0.5)
    assert [(one.duplicate, one.offset) for one in await again] == [(True, one.offset) for one in first]


@pytest.mark.parametrize(("topic", "is_shared"), [("orders.fifo", True), ("orders", False)])
async def test_only_a_fifo_queue_of_sqs_shares_ids(mq, topic, is_shared):
    await mq.topics.create(topic, partitions=1, queues=True, cleanup="settled", cleanup_groups=["sqs"])
    assert await duplicates(mq, topic, ["ada", "bob"]) == [False, is_shared]


async def test_every_tool_recognises_a_letters_copy(mq, name):
    await mq.topics.create(name, partitions=1)
    first = await mq.publish(name, b"copy", key="ada", dedup_id=CopyId("letter"))
    route, batch = await route_of(mq._shell, name), encode_batch([(b"ada", b"copy", (), 0)])
    assert await publish_batch(mq._shell, route.topic, 0, int(route.groups[0]), batch, b"letter") == (
        first.offset,
        True,
    )
