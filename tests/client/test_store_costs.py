"""What readers of object storage download."""

import asyncio
from datetime import UTC, datetime

import pytest
from object_support import connected_client, offloaded, shared_bucket  # noqa: F401 - two are fixtures

from corgi.base.batches.object_blocks import BLOCKS_PER_OBJECT
from corgi.client.transport.requests import ask
from corgi.wire.messages import Fetch

OBJECT_BYTES = 64_000
BLOCK_BYTES = OBJECT_BYTES // BLOCKS_PER_OBJECT
VALUE = bytes(1_900)

pytestmark = [
    pytest.mark.long,
    pytest.mark.extended,
    pytest.mark.virtual_cluster(nodes=1, groups=1, object_bytes=OBJECT_BYTES),
]


async def fill(mq, cluster, count, partitions=1):
    topic = await mq.topics.create("log", partitions=partitions, local_retention_ms=60_000)
    for _ in range(count):
        await asyncio.gather(*[mq.publish("log", VALUE, partition=number) for number in range(partitions)])
        await asyncio.sleep(0.002)
    await asyncio.gather(*[mq.publish("log", b"last", partition=number) for number in range(partitions)])
    await offloaded(mq, cluster)
    await asyncio.sleep(5)
    return topic


async def test_one_old_message_costs_one_block(mq, virtual_cluster, bucket):
    await fill(mq, virtual_cluster, 100)
    bucket.sent_bytes = 0
    (message,) = [one async for one in mq.replay("log", 50, 51)]
    assert bucket.sent_bytes < 2 * BLOCK_BYTES
    bucket.sent_bytes = 0
    assert await mq.topics.offsets("log", datetime.fromtimestamp(message.timestamp / 1000, UTC)) == {0: 50}
    assert bucket.sent_bytes < 2 * BLOCK_BYTES


async def test_fast_reader_soon_gets_whole_objects(mq, virtual_cluster, bucket):
    await fill(mq, virtual_cluster, 600)
    bucket.sent_bytes = 0
    bucket.requests.clear()
    assert len([one async for one in mq.replay("log")]) == 601
    assert bucket.sent_bytes < 1.15 * 600 * len(VALUE)
    assert bucket.requests["get"] < 2 * len(bucket.numbered())


async def test_slow_reader_of_many_partitions_downloads_everything_once(mq, virtual_cluster, bucket):
    await fill(mq, virtual_cluster, 40, partitions=64)
    topic = virtual_cluster.nodes.process_of(1).node.meta.topics.by_name["log"].topic
    bucket.sent_bytes = read = 0
    offsets = dict.fromkeys(range(64), 0)
    while offsets:
        parts = tuple((topic, number, offset, 2 * BLOCK_BYTES) for number, offset in offsets.items())
        reply, _ = await ask(mq._shell, Fetch(500, 1, 1_000_000, parts, False))
        size = sum(sum(lengths) for *_, lengths in reply.partitions)
        offsets = {number: onward for number, onward in zip(offsets, reply.onward, strict=True) if onward < 40}
        read += size
        await asyncio.sleep(size / OBJECT_BYTES)
    assert bucket.sent_bytes < 1.1 * read
