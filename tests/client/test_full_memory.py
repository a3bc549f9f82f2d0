"""What clients can do while a node is near its memory limit, and the estimate of its memory by use."""

import asyncio

import pytest

import corgi
from corgi.base.cluster.memory import MemoryReading
from corgi.base.limits import MIB
from corgi.broker.node.memory_use import estimate, no_sizes
from corgi.client.admin.health import check_health
from waiting import eventually

pytestmark = pytest.mark.long


three_nodes = pytest.mark.virtual_cluster(nodes=3)


async def use_memory(cluster, node: int, percent: int) -> None:
    reading = MemoryReading(percent * MIB, percent * MIB, 100 * MIB)
    cluster.nodes.process_of(node).node.services.memory.update(reading, {})
    await asyncio.sleep(1)  # for a heartbeat


def sizes_of(cluster) -> dict[str, int]:
    sizes = no_sizes()
    list(estimate(cluster.nodes.process_of(1).node, sizes))
    return sizes


async def stored(mq: corgi.Corgi, topic: str) -> list[bytes]:
    return [message.value async for message in mq.replay(topic)]


async def atomically(mq: corgi.Corgi, partitions: int) -> None:
    async with mq.atomic() as transaction:
        for partition in range(partitions):
            transaction.publish("t", b"x", partition=partition)


GROWING = {
    "publish": lambda mq: mq.publish("t", b"x"),
    "delay": lambda mq: mq.publish("t", b"x", delay=1),
    "dedup": lambda mq: mq.publish("t", b"x", dedup_id="a"),
    "atomic": lambda mq: atomically(mq, 1),
    "transaction": lambda mq: atomically(mq, 2),
    "schedule": lambda mq: mq.schedules.put("s", "t", b"x", cron="* * * * *"),
    "topic": lambda mq: mq.topics.create("new"),
    "partitions": lambda mq: mq.topics.alter("t", partitions=3),
}


@pytest.mark.parametrize("request_", GROWING)
async def test_growth_is_refused_until_memory_is_free(virtual_cluster, mq: corgi.Corgi, request_: str) -> None:
    await mq.topics.create("t", partitions=2)
    await use_memory(virtual_cluster, 1, 95)
    async with corgi.connect(virtual_cluster.servers, publish_timeout=3, request_timeout=3) as refused:
        with pytest.raises(corgi.CorgiError, match="node 1 is near its memory limit") as error:
            await GROWING[request_](refused)
    assert error.value.code == "overloaded"
    await use_memory(virtual_cluster, 1, 50)
    await asyncio.sleep(5)
    assert await stored(mq, "t") == []
    assert [(topic.name, len(topic.partitions)) for topic in await mq.topics.list()] == [("t", 2)]
    await GROWING[request_](mq)


async def test_full_node_frees_expired_deduplication_ids(virtual_cluster, mq: corgi.Corgi) -> None:
    await mq.topics.create("t", partitions=1)
    await mq.publish("t", b"x", dedup_id="kept", dedup_for="1h")
    await asyncio.gather(*[mq.publish("t", b"x", dedup_id=str(number), dedup_for="1s") for number in range(1_500)])
    before = sizes_of(virtual_cluster)["dedup_ids"]
    await use_memory(virtual_cluster, 1, 95)
    await asyncio.sleep(170)
    assert sizes_of(virtual_cluster)["dedup_ids"] < before / 10
    await use_memory(virtual_cluster, 1, 50)
    assert (await mq.publish("t", b"x", dedup_id="kept")).duplicate


@three_nodes
@pytest.mark.parametrize("full", [1, 2, 3])
async def test_any_full_replica_delays_publishing(virtual_cluster, mq: corgi.Corgi, full: int) -> None:
    await mq.topics.create("t", partitions=1)
    await mq.publish("t", b"0")
    await use_memory(virtual_cluster, full, 95)
    receipts = [mq.publish_nowait("t", value) for value in (b"1", b"2")]
    await asyncio.sleep(5)
    assert await stored(mq, "t") == [b"0"]
    await use_memory(virtual_cluster, full, 50)
    for receipt in receipts:
        await receipt
    assert await stored(mq, "t") == [b"0", b"1", b"2"]


@three_nodes
async def test_stopping_the_full_node_ends_the_refusal(virtual_cluster, mq: corgi.Corgi) -> None:
    await mq.topics.create("t", partitions=1)
    await use_memory(virtual_cluster, 3, 95)
    virtual_cluster.nodes.kill(3)
    await mq.publish("t", b"x")


async def test_consuming_and_deleting_continue(virtual_cluster, mq: corgi.Corgi) -> None:
    await mq.topics.create("jobs", partitions=1, queues=True)
    await mq.publish("jobs", b"now", key="a")
    await mq.publish("jobs", b"later", key="a", delay=5)
    await use_memory(virtual_cluster, 1, 95)
    async with mq.queue("jobs", "a", group="g") as messages:
        for value in (b"now", b"later"):
            message = await anext(aiter(messages))
            assert message.value == value
            message.ack()
    await mq.topics.create("jobs.dead.g")
    await mq.publish("jobs.dead.g", b"letter")
    with pytest.raises(corgi.CorgiError, match="exists"):
        await mq.topics.create("jobs", partitions=5)
    await mq.topics.alter("jobs", retention_ms=1000)
    await mq.topics.delete("jobs")


@pytest.mark.parametrize(
    ("percent", "findings"), [(50, []), (85, [("memory-low", "warning")]), (95, [("memory-full", "problem")])]
)
async def test_status_reports_memory(virtual_cluster, mq: corgi.Corgi, percent: int, findings: list) -> None:
    assert (await check_health(mq))["nodes"][0]["memory"] is None
    await use_memory(virtual_cluster, 1, percent)
    report = await check_health(mq)
    assert [(one["code"], one["severity"]) for one in report["findings"]] == findings
    assert report["nodes"][0]["memory"]["uses"] == {"other": percent * MIB}


async def test_estimate_follows_each_use(virtual_cluster, mq: corgi.Corgi) -> None:
    await asyncio.sleep(1)  # the trace index of a new cluster begins with its first patrol
    before = sizes_of(virtual_cluster)
    await mq.topics.create("t", partitions=1, queues=True)
    await mq.publish("t", b"x", key="a")
    await mq.publish("t", b"x", key="a", dedup_id="a", delay=3600)
    async with mq.queue("t", "a", group="g") as messages:
        (await anext(aiter(messages))).ack()
    unchanged = {"aborted_transactions"}
    await eventually(lambda: {use for use, n in sizes_of(virtual_cluster).items() if n <= before[use]} == unchanged)
    await mq.topics.delete("t")
    await eventually(lambda: sizes_of(virtual_cluster)["key_indexes"] == sizes_of(virtual_cluster)["producers"] == 0)


async def test_estimate_takes_steps_and_survives_changes(virtual_cluster, mq: corgi.Corgi) -> None:
    await mq.topics.create("t", partitions=2_000)
    node = virtual_cluster.nodes.process_of(1).node
    assert len(list(estimate(node, no_sizes()))) >= 20
    steps = estimate(node, no_sizes())
    next(steps)
    await mq.topics.delete("t")
    list(steps)
