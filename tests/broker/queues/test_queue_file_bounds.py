"""Queue files exist only for topics with queues, and their lists of chunks have a limit."""

import asyncio

import pytest

import corgi
from corgi.broker.key_index import memtable
from corgi.broker.queues.storage import queue_files

pytestmark = pytest.mark.long

HOT_MESSAGES = 40


@pytest.fixture(autouse=True)
def short_queues(monkeypatch):
    monkeypatch.setattr(memtable, "MEMTABLE_POSTINGS", 100)
    monkeypatch.setattr(queue_files, "LONG_MESSAGES", 15)
    monkeypatch.setattr(queue_files, "SHORT_MESSAGES", 3)


def files_of(cluster):
    return list(cluster.nodes.process_of(1).node.services.queue_files._files.values())


async def publish_hot_key_among_others(mq):
    for number in range(HOT_MESSAGES):
        others = [(f"other-{number}-{other}", b"") for other in range(5)]
        (await mq.publish_many("topic", [("hot", b"%d" % number), *others])).raise_first()
    await asyncio.sleep(5)


async def test_hot_key_of_a_compacted_topic_gets_no_file(virtual_cluster):
    """Nobody settles its messages, so the file would grow for as long as the node leads."""
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("topic", kind="table", partitions=1)
    await mq.get("topic", "hot")  # this starts the key index
    await publish_hot_key_among_others(mq)
    assert (await mq.get("topic", "hot")).value == b"%d" % (HOT_MESSAGES - 1)
    assert files_of(virtual_cluster) == []


async def test_slowly_growing_backlog_is_read_whole_beyond_the_limit_of_chunks(virtual_cluster, monkeypatch):
    """Each message of a slow queue becomes a chunk, which takes more memory than the message takes disk space."""
    monkeypatch.setattr(queue_files, "CHUNKS_MAX", 5)
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("topic", kind="inboxes", partitions=1)
    await publish_hot_key_among_others(mq)
    count = HOT_MESSAGES + 20
    for number in range(HOT_MESSAGES, count):
        await mq.publish("topic", b"%d" % number, key="hot")
        await asyncio.sleep(5)
    [file] = files_of(virtual_cluster)
    assert len(file.chunks) == 5

    values = []
    async with mq.queue("topic", "hot", group="readers") as queue:
        async for message in queue:
            values.append(int(message.value))
            message.ack()
            if len(values) == count:
                break
    assert values == list(range(count))
