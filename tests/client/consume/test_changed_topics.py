"""Clients whose topic is grown, created again, reset or cut by retention after they have used it."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import pytest

import corgi
from queue_transaction_support import OpenTransaction, aborted
from waiting import eventually

pytestmark = pytest.mark.long

KEYS = [f"van-{number}" for number in range(8)]
SLICED = {"semantics": "exactly_once", "sharing": "key", "slices": 4, "rebalance_timeout": 1}


@pytest.fixture
def operator(virtual_cluster) -> corgi.Corgi:
    async def connect() -> corgi.Corgi:
        return await corgi.connect(virtual_cluster.servers)

    return virtual_cluster.run(connect())


async def publish_to_each_key(mq, value):
    return await mq.publish_many("t", [(key, value) for key in KEYS])


async def replayed(mq, topic="t"):
    return [message.value async for message in mq.replay(topic)]


async def handled(mq, **options):
    values = []
    await mq.run(lambda message: values.append(message.value), "t", group="g", until_idle=True, **options)
    return values


async def copy(message):
    return corgi.Message(topic="out", key=message.key, value=message.value)


@asynccontextmanager
async def running(mq, handler, **options):
    stop = asyncio.Event()
    worker = asyncio.create_task(mq.run(handler, "t", group="g", stop=stop, **options))
    try:
        yield
    finally:
        stop.set()
        await worker


async def until_copied(mq, counts):
    async def is_copied():
        return Counter(await replayed(mq, "out")) >= Counter(counts)

    await eventually(is_copied)


@pytest.mark.parametrize("call", ["replay", "run", "search", "offsets", "reset"])
async def test_call_covers_a_partition_that_was_just_added(mq, operator, call):
    await mq.topics.create("t", partitions=1)
    await mq.publish("t", b"old")
    await handled(mq)
    await operator.topics.alter("t", partitions=2)
    await operator.publish("t", b"new", partition=1)
    match call:
        case "replay":
            assert sorted(await replayed(mq)) == [b"new", b"old"]
        case "run":
            assert await handled(mq) == [b"new"]
        case "search":
            assert len((await mq.search("t")).items) == 2
        case "offsets":
            assert await mq.topics.offsets("t", "latest") == {0: 1, 1: 1}
        case "reset":
            assert await mq.groups.reset("g", "t", "latest") == {0: 1, 1: 1}


async def test_trim_covers_a_partition_that_was_just_added(real_mq, servers):
    await real_mq.topics.create("t", partitions=1)
    await real_mq.publish("t", b"old")
    async with corgi.connect(servers) as operator:
        await operator.topics.alter("t", partitions=2)
        await operator.publish("t", b"new", partition=1)
        await real_mq.topics.trim("t", before="latest")
        assert await replayed(operator) == []


@pytest.mark.parametrize("kind", ["stream", "events"])
async def test_client_follows_a_topic_that_is_created_again_with_more_partitions(mq, operator, kind):
    await mq.topics.create("t", kind=kind, partitions=2)
    await publish_to_each_key(mq, b"old")
    await handled(mq)
    await operator.topics.delete("t")
    await operator.topics.create("t", kind=kind, partitions=3)
    theirs = await publish_to_each_key(operator, b"new")
    assert await replayed(mq) == [b"new"] * len(KEYS)
    ours = await publish_to_each_key(mq, b"new")
    assert [receipt.partition for receipt in ours] == [receipt.partition for receipt in theirs]
    assert await handled(mq) == [b"new"] * 2 * len(KEYS)


async def test_run_ends_when_its_topic_is_replaced(mq, operator):
    values = []
    await mq.topics.create("t", partitions=1)
    await mq.publish("t", b"old")
    worker = asyncio.create_task(mq.run(lambda message: values.append(message.value), "t", group="g"))
    await eventually(lambda: values)
    await operator.topics.delete("t")
    await operator.topics.create("t", partitions=2)
    await operator.publish("t", b"new")
    with pytest.raises(corgi.CorgiError, match="unknown-topic"):
        await asyncio.wait_for(worker, 60)
    assert values + await handled(mq) == [b"old", b"new"]


async def test_results_reach_an_output_that_is_created_again(mq, operator):
    await mq.topics.create("t", partitions=1)
    await mq.topics.create("out", partitions=3)
    async with running(mq, copy, semantics="exactly_once"):
        await publish_to_each_key(operator, b"old")
        await until_copied(operator, {b"old": len(KEYS)})
        await operator.topics.delete("out")
        await operator.topics.create("out", partitions=2)
        await publish_to_each_key(operator, b"new")
        await until_copied(operator, {b"new": len(KEYS)})
    assert await replayed(operator, "out") == [b"new"] * len(KEYS)


async def test_slices_continue_after_retention_has_passed_them(mq):
    async def copy_all_but_one_key(message):
        if message.key == b"van-3":
            await asyncio.Event().wait()
        return await copy(message)

    for topic in ("t", "out"):
        await mq.topics.create(topic, partitions=1)
    await publish_to_each_key(mq, b"old")
    async with running(mq, copy_all_but_one_key, **SLICED):
        await until_copied(mq, {b"old": len(KEYS) - 1})
    await publish_to_each_key(mq, b"expired")
    await mq.topics.alter("t", retention_ms=1_000)
    await asyncio.sleep(60)
    await mq.topics.alter("t", retention_ms=None)
    assert (await mq.groups.describe("g")).lag == 0
    await mq.publish("t", b"new", key="van-3")
    await mq.run(copy, "t", group="g", until_idle=True, **SLICED)
    assert await replayed(mq, "out") == [b"old"] * (len(KEYS) - 1) + [b"new"]


async def test_running_slices_are_reset_to_a_time(virtual_cluster, mq, operator):
    for topic in ("t", "out"):
        await mq.topics.create(topic, partitions=1)
    async with running(mq, copy, **SLICED), running(operator, copy, **SLICED):
        await publish_to_each_key(mq, b"before")
        await asyncio.sleep(1)
        noon = datetime.fromtimestamp(virtual_cluster.wall(), UTC)
        await publish_to_each_key(mq, b"after")
        await until_copied(mq, {b"before": len(KEYS), b"after": len(KEYS)})
        await mq.groups.reset("g", "t", noon)
        await until_copied(mq, {b"after": 2 * len(KEYS)})
        await mq.groups.reset("g", "t", datetime(2100, 1, 1, tzinfo=UTC))
        await publish_to_each_key(mq, b"last")
        await until_copied(mq, {b"last": len(KEYS)})
    assert Counter(await replayed(mq, "out")) == {b"before": len(KEYS), b"after": 2 * len(KEYS), b"last": len(KEYS)}


async def test_reset_into_an_aborted_transaction_delivers_only_later_messages(mq):
    await mq.topics.create("t", partitions=1)
    await mq.publish("t", b"before")
    first = await aborted(mq, "t", b"a", b"b")
    await mq.publish("t", b"after")
    assert await handled(mq) == [b"before", b"after"]
    await mq.groups.reset("g", "t", first + 1)
    assert await handled(mq) == [b"after"]


async def test_group_continues_after_a_transaction_that_outlasts_retention(mq):
    await mq.topics.create("t", partitions=1, retention_ms=5_000)
    await mq.publish("t", b"first")
    assert await handled(mq) == [b"first"]
    await (transaction := OpenTransaction(mq)).publish("t", b"k")
    await asyncio.sleep(60)
    await transaction.commit()
    await asyncio.sleep(60)
    await mq.publish("t", b"last")
    assert await handled(mq) == [b"last"]
    assert (await mq.groups.describe("g")).lag == 0


async def test_transaction_does_not_reach_a_topic_that_is_created_again(mq):
    await mq.topics.create("t", partitions=1)
    await (transaction := OpenTransaction(mq)).publish("t", b"k")
    await mq.topics.delete("t")
    await mq.topics.create("t", partitions=1)
    await transaction.commit()
    await mq.publish("t", b"new")
    assert await handled(mq) == [b"new"]
