"""The stored sizes of topics, in the SDK, the status and the metrics."""

import asyncio
from collections import Counter

import pytest
from full_cluster import JOB, connect, fill, nodes
from object_support import OBJECT_BYTES, history, place

import corgi
from corgi import StoredSize
from corgi.base.errors import CorgiError
from corgi.base.limits import KIB
from corgi.broker.node import disk_usage
from corgi.client.topics import stored_sizes
from corgi.server import size_samples
from waiting import eventually

pytestmark = pytest.mark.long
SMALL_DISKS = pytest.mark.virtual_cluster(nodes=3, groups=2, segment_bytes=256 * KIB, snapshot_segments=1)


def metric(node, name):
    samples = filter(None, size_samples.size_samples(node))
    return {dict(sample.labels)["topic"]: sample.value for sample in samples if sample.name == name}


def summed(cluster, name):
    return sum((Counter(metric(node, name)) for node in nodes(cluster)), Counter())


async def with_three_replicas(cluster):
    mq = await corgi.connect(cluster.servers)
    await mq.nodes.set_replicas(3)
    await eventually(lambda: sum(group.is_serving for node in nodes(cluster) for group in node.groups[1:5]) == 3 * 4)
    await asyncio.sleep(30)
    return mq


async def finding(mq, code):
    return next(one["text"] for one in (await mq.health())["findings"] if one["code"] == code)


@pytest.mark.virtual_cluster(nodes=5, groups=5)
async def test_size_counts_each_partition_once_wherever_it_is_hosted(virtual_cluster, monkeypatch):
    monkeypatch.setattr(stored_sizes, "TOPICS_MAX", 2)
    mq = await with_three_replicas(virtual_cluster)
    for name in ("empty", "small", "wide"):
        await mq.topics.create(name, partitions=10)
    await mq.publish("small", JOB)
    for partition in range(10):
        await mq.publish("wide", JOB, partition=partition)
    sizes = await mq.topics.sizes()
    batch_bytes = sizes["small"].disk_bytes
    assert len(JOB) < batch_bytes < len(JOB) + 200
    assert sizes["wide"] == StoredSize("wide", 10 * batch_bytes, 0)
    assert sizes["empty"] == StoredSize("empty", 0, 0)
    assert await mq.topics.sizes("wide", "wide") == {"wide": sizes["wide"]}
    await eventually(lambda: summed(virtual_cluster, "topic_disk_bytes")["wide"] == 3 * 10 * batch_bytes)
    with pytest.raises(CorgiError, match="absent"):
        await mq.topics.sizes("absent")


@pytest.mark.virtual_cluster(nodes=5, groups=5)
async def test_size_is_unknown_while_a_partition_has_no_majority(virtual_cluster):
    mq = await with_three_replicas(virtual_cluster)
    wide = await mq.topics.create("wide", partitions=5)
    await mq.publish_many("wide", [JOB] * 20)
    before = await mq.topics.sizes(wide)
    first, second, _ = (await mq.topics.describe("wide")).partitions[1].replicas
    virtual_cluster.nodes.kill(first)
    assert await mq.topics.sizes(wide, timeout="20s") == before
    virtual_cluster.nodes.kill(second)
    began = virtual_cluster.now
    assert await mq.topics.sizes(wide) == {"wide": StoredSize("wide", None, None)}
    assert virtual_cluster.now - began < 5


@pytest.mark.virtual_cluster(nodes=3, groups=2, object_bytes=OBJECT_BYTES)
async def test_offloaded_messages_count_once_and_not_on_disk(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers)
    await history(mq, virtual_cluster)
    size = (await mq.topics.sizes())["log"]
    leader, log = place(virtual_cluster)
    assert size.disk_bytes < 200 < size.object_bytes
    assert size.disk_bytes + size.object_bytes == log.bytes
    assert summed(virtual_cluster, "topic_object_bytes") == {"log": size.object_bytes}
    usages = disk_usage.disk_usage(leader.groups, leader.meta, leader.wall_ms())
    assert {usage.topic: usage.bytes for usage in usages}["log"] == size.disk_bytes


@pytest.mark.virtual_cluster(nodes=1, groups=1)
async def test_metric_sums_the_smaller_topics_under_an_empty_name(virtual_cluster, monkeypatch):
    mq = await corgi.connect(virtual_cluster.servers)
    for count in range(1, 5):
        await mq.topics.create(f"t{count}")
        await mq.publish(f"t{count}", JOB * count)
    (node,) = nodes(virtual_cluster)
    complete = metric(node, "topic_disk_bytes")
    monkeypatch.setattr(size_samples, "TOPICS_MAX", 2)
    bounded = metric(node, "topic_disk_bytes")
    assert bounded.keys() == {"t4", "t3", ""}
    assert sum(bounded.values()) == sum(complete.values())


@SMALL_DISKS
async def test_full_disk_names_an_old_topic_with_small_partitions_first(virtual_cluster, monkeypatch):
    monkeypatch.setattr(disk_usage, "PARTITIONS_MAX", 1)
    mq = await connect(virtual_cluster)
    await mq.topics.create("narrow", partitions=1)
    await mq.topics.create("wide", partitions=40)
    for _ in range(20):
        await mq.publish("narrow", JOB)
    await fill(lambda number: mq.publish("wide", JOB, partition=number % 40))
    await asyncio.sleep(1)
    assert "Its largest topics are wide (" in await finding(mq, "disk-full")
    assert (await mq.topics.sizes())["wide"].disk_bytes > 100 * len(JOB)


@SMALL_DISKS
async def test_full_disk_names_delayed_messages(virtual_cluster, monkeypatch):
    monkeypatch.setattr("corgi.broker.topics.compaction.COMMAND_BYTES", 16 * KIB)  # as small as the segments
    mq = await connect(virtual_cluster)
    await mq.topics.create("later", partitions=1)
    await fill(lambda _: mq.publish("later", JOB, delay="1d"))
    await asyncio.sleep(1)
    assert "Its largest topics are __delay (" in await finding(mq, "disk-full")
