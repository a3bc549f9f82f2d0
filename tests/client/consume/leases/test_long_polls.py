"""``mq.leases.receive``, with single requests and through a lender as below feature level 5."""

import asyncio

import pytest

import corgi

pytestmark = pytest.mark.long


async def fill(mq, topic, keys, partitions=1):
    await mq.topics.create(topic, queues=True, partitions=partitions)
    await mq.publish_many(topic, [(key, b"%d" % number) for number, key in enumerate(keys)])


def values(leased):
    return sorted([(int(one.message.value), one.attempt) for one in leased])


async def test_a_poll_returns_one_message_of_each_key_from_all_partitions(mq, name):
    await fill(mq, name, "abcdefgh" * 2, partitions=4)
    first = await mq.leases.receive(name, group="g", limit=7)
    rest = await mq.leases.receive(name, group="g", limit=100)
    assert (len(first), values(first + rest)) == (7, [(number, 1) for number in range(8)])
    assert await mq.leases.receive(name, group="g", wait=0) == []


async def test_a_burst_in_several_partitions_costs_no_attempt(mq, name):
    await fill(mq, name, "", partitions=4)
    waiting = asyncio.create_task(mq.leases.receive(name, group="g"))
    await asyncio.sleep(1)
    await mq.publish_many(name, [(key, b"%d" % number) for number, key in enumerate("abcdefgh")])
    leased = await waiting
    assert len(leased) == 1
    await asyncio.sleep(1)
    leased += await mq.leases.receive(name, group="g", limit=100)
    assert values(leased) == [(number, 1) for number in range(8)]


async def test_the_expiry_of_the_last_lease_dead_letters_without_another_poll(mq, name):
    await fill(mq, name, "a")
    for attempt in (1, 2):
        assert values(await mq.leases.receive(name, group="g", lease="1s", attempts=2)) == [(0, attempt)]
    await asyncio.sleep(5)
    assert [letter.value async for letter in mq.replay(f"{name}.dead.g")] == [b"0"]


async def test_an_empty_poll_waits_and_creates_its_consumer_group(virtual_cluster, mq, name):
    await fill(mq, name, "", partitions=3)
    began = virtual_cluster.now
    assert await mq.leases.receive(name, group="g", wait="12s") == []
    assert virtual_cluster.now - began == pytest.approx(12, abs=0.5)
    assert len((await mq.groups.describe("g")).units) == 3


@pytest.mark.virtual_cluster(nodes=3)
async def test_a_waiting_poll_survives_a_failover(virtual_cluster, mq, name):
    await fill(mq, name, "")
    waiting = asyncio.create_task(mq.leases.receive(name, group="g", wait="60s"))
    await asyncio.sleep(1)
    virtual_cluster.nodes.kill((await mq.topics.describe(name)).partitions[0].leader)
    await mq.publish(name, b"0", key="a")
    assert values(await waiting) == [(0, 1)]


@pytest.mark.virtual_cluster(nodes=3)
@pytest.mark.parametrize("partitions", [1, 4])
async def test_an_outage_does_not_look_like_an_empty_queue(virtual_cluster, mq, name, partitions):
    await fill(mq, name, "", partitions)
    for node in (1, 2):
        virtual_cluster.nodes.kill(node)
    with pytest.raises(corgi.CorgiError) as raised:
        await mq.leases.receive(name, group="g", wait="1s")
    assert raised.value.code in ("no-quorum", "timeout")


async def test_a_partition_that_does_not_answer_does_not_block_the_others(virtual_cluster, mq, name, monkeypatch):
    await fill(mq, name, "abcdefgh", partitions=2)
    requests = mq._shell.core.queue_workers._requests
    ask = type(requests).ask

    def without_partition_0(self, message, *arguments, **options):
        return None if getattr(message, "partition", 1) == 0 else ask(self, message, *arguments, **options)

    monkeypatch.setattr(type(requests), "ask", without_partition_0)
    began = virtual_cluster.now
    leased = await mq.leases.receive(name, group="g", limit=100)
    assert {one.message.partition for one in leased} == {1}
    assert await mq.leases.receive(name, group="g", wait="1s") == []
    assert virtual_cluster.now - began < 5


@pytest.mark.parametrize("after_s", [0.0005 * 2**step for step in range(8)])
async def test_a_cancelled_poll_loses_no_message(mq, name, after_s):
    await fill(mq, name, "abcdefgh", partitions=4)
    polling = asyncio.create_task(mq.leases.receive(name, group="g", limit=100, lease="2s"))
    await asyncio.sleep(after_s)
    polling.cancel()
    await asyncio.sleep(5)
    leased = await mq.leases.receive(name, group="g", limit=100)
    assert len(leased) == 8
    if polling.cancelled():
        assert {one.attempt for one in leased} == {1}
