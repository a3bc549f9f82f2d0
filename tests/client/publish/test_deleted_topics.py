"""A client frees its sequence numbers for a deleted topic, and reuses none if the topic only seemed deleted."""

import asyncio

import pytest

import corgi
from corgi.base.errors import UNKNOWN_TOPIC
from corgi.base.ids import TopicId
from corgi.wire.messages import TopicInfo
from waiting import eventually

pytestmark = pytest.mark.long


async def connect(cluster):
    mq = await corgi.connect(cluster.servers)
    await mq.topics.create("older", partitions=1)
    await mq.topics.create("orders", partitions=2)
    return mq


def seem_deleted(mq, topic):
    """Deliver a stale answer of a node."""
    mq._shell.core.topic_updated(TopicInfo(topic, TopicId(0), (), {}, UNKNOWN_TOPIC))


async def values_of(mq, topic):
    return [message.value async for message in mq.replay(topic) if message.partition == 0]


async def commit(mq, value, *, name="", partitions=1, topic="orders"):
    async with mq.atomic(name) as transaction:
        for partition in range(partitions):
            transaction.publish(topic, value, partition=partition)


async def test_publisher_continues_after_a_topic_seemed_deleted(virtual_cluster):
    mq = await connect(virtual_cluster)
    for value in (b"a", b"b", b"c"):
        await mq.publish("orders", value, partition=0)
        seem_deleted(mq, "orders")
        await eventually(lambda: not mq._shell.core.producer.sender._queues)
    assert await values_of(mq, "orders") == [b"a", b"b", b"c"]


async def test_queue_with_batches_keeps_its_order(virtual_cluster):
    mq = await connect(virtual_cluster)
    first = mq.publish_nowait("orders", b"a", partition=0)
    seem_deleted(mq, "orders")
    await asyncio.gather(first, mq.publish("orders", b"b", partition=0))
    await mq.publish("orders", b"c", partition=0)
    assert await values_of(mq, "orders") == [b"a", b"b", b"c"]


async def test_replaced_topic_leaves_no_queue(virtual_cluster):
    mq, operator = await connect(virtual_cluster), await corgi.connect(virtual_cluster.servers)
    for _ in range(3):
        await mq.publish("orders", b"a")
        await operator.topics.delete("orders")
        await operator.topics.create("orders", partitions=2)
        await asyncio.sleep(1)
    await mq.publish("orders", b"a")
    await eventually(lambda: len(mq._shell.core.producer.sender._queues) == 2)


@pytest.mark.parametrize("name", ["", "billing"])
@pytest.mark.parametrize("partitions", [1, 2])
async def test_transactions_continue_after_a_topic_seemed_deleted(virtual_cluster, name, partitions):
    mq = await connect(virtual_cluster)
    for value in (b"a", b"b", b"c"):
        await commit(mq, value, name=name, partitions=partitions)
        seem_deleted(mq, "orders")
    assert await values_of(mq, "orders") == [b"a", b"b", b"c"]


async def test_deletion_does_not_let_a_fenced_producer_take_its_name_back(virtual_cluster):
    mq, successor = await connect(virtual_cluster), await corgi.connect(virtual_cluster.servers)
    await commit(mq, b"a", name="billing")
    await commit(successor, b"b", name="billing", topic="older")
    await mq.topics.delete("orders")
    with pytest.raises(corgi.CorgiError) as raised:
        await commit(mq, b"late", name="billing", topic="older")
    assert raised.value.code == "transaction-fenced"
    await commit(successor, b"c", name="billing", topic="older")
    assert await values_of(mq, "older") == [b"b", b"c"]
