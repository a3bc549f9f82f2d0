"""The lag that a leader reports for metrics and alerts."""

import asyncio

import corgi
from corgi.broker.consumers.lags import lags


async def test_lag_ignores_completed_messages_that_were_deleted(virtual_cluster):
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("orders", partitions=1)
        await mq.publish_many("orders", [b"unsettled", b"acknowledged"])
        async with mq.subscribe("orders", group="billing", start="earliest") as messages:
            await anext(messages)
            (await anext(messages)).ack()
        await mq.topics.alter("orders", retention_bytes=1)
        await mq.publish("orders", b"new")
        await asyncio.sleep(10)
        assert (await mq.groups.describe("billing")).lag == 1
    node = virtual_cluster.nodes.process_of(1).node
    names = {number: topic.name for number, topic in node.meta.topics.by_id.items()}
    assert [lag.messages for lag in lags(node.groups, names, node.wall_ms(), node.elapsed_ms)] == [1]
