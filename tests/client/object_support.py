"""Helpers for the tests of object storage in virtual time."""

import asyncio

import pytest

import corgi
from corgi.base.batches.objects import is_object
from corgi.client.admin.health import check_health
from corgi.client.admin.object_store import change_store, describe_store, verify_store
from corgi.wire.store_messages import ChangeStore, StoreAction
from waiting import eventually

OBJECT_BYTES = 2_000
MESSAGES = 150


@pytest.fixture(name="mq")
def connected_client(virtual_cluster):
    async def connect():
        return await corgi.connect(virtual_cluster.servers)

    return virtual_cluster.run(connect())


@pytest.fixture(name="bucket")
def shared_bucket(virtual_cluster):
    return virtual_cluster.nodes.bucket


def nodes(cluster):
    return [process.node for process in map(cluster.nodes.process_of, cluster.nodes.members) if process]


def place(cluster, topic="log"):
    """Return the leader of the topic's only partition, and its index there."""
    for node in nodes(cluster):
        key = node.meta.topics.by_name[topic].topic, 0
        for group in node.groups:
            if group.replica.leading and key in group.machine.partitions:
                return node, group.machine.partitions[key]
    return None, None


def referenced(cluster, topic="log"):
    _, log = place(cluster, topic)
    return [] if log is None else [entry.slot for entry in map(log.entry, range(log.count)) if is_object(entry.slot)]


def in_store(bucket):
    return sorted(slot for _, slot in bucket.numbered())


async def publish(mq, count=MESSAGES, topic="log", pause_s=0.0):
    for number in range(count):
        await mq.publish(topic, b"%d" % number, key=f"k{number % 7}", headers={"n": b"<%d>" % number})
        await asyncio.sleep(pause_s)


async def offloaded(mq, cluster, topic="log"):
    """Turn object storage on, and wait until all but the newest batch are there."""

    def is_done():
        _, log = place(cluster, topic)
        return log is not None and log.remote_bytes and log.bytes - log.remote_bytes < 200

    await mq.topics.alter(topic, local_retention_ms=0)
    await eventually(is_done)
    await asyncio.sleep(2)


async def history(mq, cluster, count=MESSAGES, **settings):
    """Create the topic "log" with a history in object storage, and return its messages."""
    await mq.topics.create("log", partitions=1, **settings)
    await publish(mq, count)
    messages = await stored(mq)
    await offloaded(mq, cluster)
    return messages


async def stored(mq, start="earliest", topic="log", **options):
    return [(one.offset, one.key, one.value, one.timestamp) async for one in mq.replay(topic, start, **options)]


async def first_values(mq, count):
    subscription = mq.subscribe("log", start="earliest")
    return [(await anext(subscription)).value for _ in range(count)]


async def finding_codes(mq):
    return {finding["code"] for finding in (await check_health(mq))["findings"]}


def group_of(cluster, topic="log"):
    topics = nodes(cluster)[0].meta.topics
    return topics.group_of(topics.by_name[topic].topic, 0)


def record_name(bucket):
    (name,) = [name for name in bucket.objects if name.endswith("/owner")]
    return name


def sweep_now(cluster):
    for node in nodes(cluster):
        for steward in node.services.object_storage.stewards:
            steward.sweep_at = 0.0


async def restart_all(cluster):
    for node in cluster.nodes.members:
        cluster.nodes.kill(node)
    for node in cluster.nodes.members:
        cluster.nodes.start(node)
    await eventually(lambda: place(cluster)[0])


async def report(mq, cluster):
    """Return what the leader of the topic "log" says about its objects."""
    return (await describe_store(mq._shell))[group_of(cluster)]


async def verified(mq, cluster, *, checksums=False):
    return (await verify_store(mq._shell, checksums=checksums, progress=lambda *_: None))[group_of(cluster)]


async def change(mq, cluster, action, **fields):
    await change_store(mq._shell, ChangeStore(group_of(cluster), action, **fields))


async def accept_loss(mq, cluster):
    bad = (await verified(mq, cluster)).bad
    await change(mq, cluster, StoreAction.ACCEPT_LOSS, objects=tuple(one.slot for one in bad))
