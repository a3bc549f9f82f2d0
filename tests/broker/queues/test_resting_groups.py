"""The memory of consumer groups that have lost their consumers, or have been deleted."""

import asyncio

import pytest

import corgi
from corgi.broker.node.memory_use import estimate, no_sizes
from corgi.broker.queues import led_partitions, resting_groups
from corgi.broker.queues.resting_groups import REST_MAX_S, REST_MIN_S
from waiting import eventually

pytestmark = pytest.mark.long

KEYS = 600


def node_of(cluster):
    return cluster.nodes.process_of(1).node


def works_of(cluster):
    (part,) = node_of(cluster).services.led_partitions.partitions.values()
    return part.works


def ready_counts(cluster):
    return {name: work.dispatch.ready_count for name, work in works_of(cluster).items()}


def dispatcher_bytes(cluster):
    sizes = no_sizes()
    list(estimate(node_of(cluster), sizes))
    return sizes["dispatchers"]


async def connect(cluster):
    """Return a client, and fill a topic with two jobs for each key."""
    mq = await corgi.connect(cluster.servers)
    await mq.topics.create("events", queues=True, partitions=1)
    for value in (b"first", b"second"):
        (await mq.publish_many("events", [(f"key-{n}", value) for n in range(KEYS)])).raise_first()
    return mq


async def handle_some(mq, group, count=1):
    """Run a worker until it has handled at least this many jobs, and return their keys and values."""
    stop = asyncio.Event()
    handled = []

    async def handle(message):
        handled.append((message.key, message.value))
        if len(handled) >= count:
            stop.set()

    await mq.run(handle, "events", group=group, concurrency=1, stop=stop)
    return handled


async def leap(cluster, seconds):
    await asyncio.sleep(1)
    cluster.leap(seconds)
    await asyncio.sleep(1)


async def test_departed_group_frees_its_queues_and_later_gets_each_job_once(virtual_cluster):
    mq = await connect(virtual_cluster)
    handled = await handle_some(mq, "app")
    await asyncio.sleep(2 * REST_MIN_S)
    in_use = dispatcher_bytes(virtual_cluster)
    assert ready_counts(virtual_cluster) == {"app": KEYS}
    await leap(virtual_cluster, REST_MAX_S)
    assert ready_counts(virtual_cluster) == {"app": 0}
    assert dispatcher_bytes(virtual_cluster) < in_use / 10
    handled += await handle_some(mq, "app", 2 * KEYS - len(handled))
    by_key = {}
    for key, value in handled:
        by_key.setdefault(key, []).append(value)
    assert list(by_key.values()) == [[b"first", b"second"]] * KEYS


async def test_oldest_departed_groups_give_way_when_there_are_many(virtual_cluster, monkeypatch):
    mq = await connect(virtual_cluster)
    await handle_some(mq, "a")
    monkeypatch.setattr(resting_groups, "RESTING_BYTES_MAX", 1.5 * dispatcher_bytes(virtual_cluster))
    for group in "bc":
        await asyncio.sleep(1)
        await handle_some(mq, group)
    await asyncio.sleep(2 * REST_MIN_S)
    assert ready_counts(virtual_cluster) == {"a": 0, "b": 0, "c": KEYS}


async def test_groups_that_have_just_left_count_towards_packing(virtual_cluster, monkeypatch):
    mq = await connect(virtual_cluster)
    monkeypatch.setattr(led_partitions, "UNPACKED_QUEUES_MAX", KEYS // 2)
    await handle_some(mq, "a")
    await asyncio.sleep(1)
    assert works_of(virtual_cluster)["a"].packing
    await asyncio.sleep(2 * REST_MIN_S)
    assert not works_of(virtual_cluster)["a"].packing


async def test_deleted_group_leaves_nothing_and_can_start_again(virtual_cluster):
    mq = await connect(virtual_cluster)
    await handle_some(mq, "app")
    await leap(virtual_cluster, REST_MAX_S)
    await mq.groups.delete("app")
    await eventually(lambda: not works_of(virtual_cluster))
    assert dispatcher_bytes(virtual_cluster) == 0
    assert len(set(await handle_some(mq, "app", 2 * KEYS))) == 2 * KEYS


async def test_returning_group_with_priorities_keeps_its_scan(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("events", queues=True, partitions=1, priorities=3)
    (await mq.publish_many("events", [(f"key-{n}", b"job") for n in range(2 * KEYS)])).raise_first()
    counts = []
    for _ in range(2):
        await handle_some(mq, "app")
        await leap(virtual_cluster, 2 * REST_MAX_S)
        counts.append(ready_counts(virtual_cluster)["app"])
    assert counts[0] == 0
    assert counts[1] > KEYS


async def test_group_with_a_timed_lease_keeps_its_queues(virtual_cluster):
    mq = await connect(virtual_cluster)
    await handle_some(mq, "app")
    await mq.leases.receive("events", group="app", lease="2h")
    await leap(virtual_cluster, REST_MAX_S)
    assert ready_counts(virtual_cluster) == {"app": KEYS - 1}
