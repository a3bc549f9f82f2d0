"""The memory of consumer groups that have lost their consumers, or have been deleted."""

import asyncio
import sys

import pytest

import corgi
from corgi.broker.node.memory_use import estimate, no_sizes
from corgi.broker.queues import led_partitions, resting_groups
from corgi.broker.queues.dispatch.dispatcher import EMPTY_BYTES
from corgi.broker.queues.dispatch.scanner import Scanner
from corgi.broker.queues.dispatch.turns import Turns
from corgi.broker.queues.polls import CATCH_UP_S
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


@pytest.mark.parametrize("usual_s", [10, 120])
async def test_large_groups_are_freed_at_once_unless_they_return_regularly(virtual_cluster, monkeypatch, usual_s):
    mq = await connect(virtual_cluster)
    monkeypatch.setattr(resting_groups, "RESTING_BYTES_MAX", 0)
    counts = []
    for pause_s in (usual_s, usual_s, usual_s, 3 * usual_s):
        await handle_some(mq, "app")
        await leap(virtual_cluster, pause_s - 2)
        counts.append(ready_counts(virtual_cluster)["app"])
    assert counts == [0, KEYS, KEYS, 0]


@pytest.mark.parametrize("wait_s", [0, 0.1])
async def test_occasional_poll_outlasts_a_slow_scan(virtual_cluster, monkeypatch, wait_s):
    """With priorities, nothing is delivered until the scan has caught up."""
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("events", queues=True, partitions=1, priorities=3)
    (await mq.publish_many("events", [(f"key-{n}", b"job") for n in range(2 * KEYS)])).raise_first()
    scan = Scanner.scan

    def scan_slowly(scanner):
        has_stepped = scan(scanner)
        virtual_cluster.leap(0.05 * has_stepped)
        scanner._backlog.cost += 2**30 * has_stepped  # ends the event loop iteration
        return has_stepped

    monkeypatch.setattr(Scanner, "scan", scan_slowly)
    monkeypatch.setattr("corgi.broker.queues.dispatch.scanner.SCAN_STEP", 20)
    for pause_s in (REST_MAX_S, 3 * REST_MAX_S, 9 * REST_MAX_S):  # each outlasts the grace period of the one before
        [job] = await mq.leases.receive("events", group="app", wait=wait_s)
        await mq.leases.settle("events", [corgi.Verdict(job.receipt, "ack")])
        await leap(virtual_cluster, pause_s)
        assert ready_counts(virtual_cluster) == {"app": 0}


async def fail_each_key(mq, delay):
    failed = 0
    while failed < KEYS:
        jobs = await mq.leases.receive("events", group="app", limit=KEYS, wait=1)
        firsts = [job for job in jobs if job.message.value == b"first"]
        await mq.leases.settle("events", [corgi.Verdict(job.receipt, "retry", delay) for job in firsts])
        failed += len(firsts)


@pytest.mark.parametrize("delay", ["1m", "1h"])
async def test_failed_keys_are_freed_and_keep_their_backoff(virtual_cluster, delay):
    mq = await connect(virtual_cluster)
    await fail_each_key(mq, delay)
    await leap(virtual_cluster, REST_MAX_S / 2)
    await leap(virtual_cluster, REST_MAX_S / 2)
    assert dispatcher_bytes(virtual_cluster) == EMPTY_BYTES
    jobs = await mq.leases.receive("events", group="app")
    assert [job.message.value for job in jobs] == ([b"first"] if delay == "1m" else [])


async def test_poll_outlasts_its_wait_to_pass_keyless_backoffs(virtual_cluster, monkeypatch):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("events", queues=True, keyless=True, partitions=1)
    (await mq.publish_many("events", [b"old"] * 2100)).raise_first()
    while jobs := await mq.leases.receive("events", group="app", limit=1000, wait=1):
        await mq.leases.settle("events", [corgi.Verdict(job.receipt, "retry", "10h") for job in jobs])
    await leap(virtual_cluster, REST_MAX_S / 2)
    await leap(virtual_cluster, REST_MAX_S / 2)
    assert dispatcher_bytes(virtual_cluster) == EMPTY_BYTES
    await mq.publish("events", b"new")
    take = Turns.take

    def take_slowly(turns, *arguments):
        virtual_cluster.leap(CATCH_UP_S / 2)
        turns._backlog.cost += 2**30  # ends the event loop iteration
        return take(turns, *arguments)

    monkeypatch.setattr(Turns, "take", take_slowly)
    jobs = await mq.leases.receive("events", group="app", wait=0.1)
    assert [job.message.value for job in jobs] == [b"new"]


async def test_removed_dispatcher_keeps_no_failed_key(virtual_cluster):
    mq = await connect(virtual_cluster)
    await fail_each_key(mq, "1h")
    dispatch = works_of(virtual_cluster)["app"].dispatch
    await mq.groups.delete("app")
    await leap(virtual_cluster, REST_MIN_S)
    assert not works_of(virtual_cluster)
    assert dispatch.memory_bytes == EMPTY_BYTES
    assert sys.getsizeof(dispatch._leases.in_flight) == sys.getsizeof({})


async def test_group_with_a_timed_lease_keeps_its_queues(virtual_cluster):
    mq = await connect(virtual_cluster)
    await handle_some(mq, "app")
    await mq.leases.receive("events", group="app", lease="2h")
    await leap(virtual_cluster, REST_MAX_S)
    assert ready_counts(virtual_cluster) == {"app": KEYS - 1}
