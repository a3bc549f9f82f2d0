"""Every call that maps a key to a partition follows the topic's partitioner."""

import asyncio

import pytest

import corgi
from corgi.base.topics.partitioners import partition_of

PARTITIONS = 7
KEY = b"ada"
pytestmark = pytest.mark.parametrize("partitioner", ["crc32", "fnv1a"])


def home(partitioner):
    assert partition_of(KEY, PARTITIONS, partitioner) != partition_of(KEY, PARTITIONS, "murmur2")
    return partition_of(KEY, PARTITIONS, partitioner)


async def partitions_in(mq, topic):
    return [message.partition async for message in mq.replay(topic)]


@pytest.mark.long
@pytest.mark.parametrize("settings", [{"queues": True}, {"cleanup": "compact", "min_compaction_lag_ms": 3_600_000}])
async def test_each_way_to_publish(mq, partitioner, settings):
    await mq.topics.create("t", partitions=PARTITIONS, partitioner=partitioner, **settings)
    await mq.publish("t", b"plain", key=KEY)
    await mq.publish("t", b"once", key=KEY, dedup_id="a")
    await mq.publish("t", b"delayed", key=KEY, delay="1s")
    async with mq.atomic() as transaction:
        transaction.publish("t", b"in a transaction", key=KEY)
    await (await mq.prepare("t", b"prepared", key=KEY, producer="shop")).commit()
    await mq.schedules.put("s", "t", b"scheduled", key=KEY, cron="* * * * *")
    await asyncio.sleep(61)
    assert len(await partitions_in(mq, "t")) >= 6
    assert set(await partitions_in(mq, "t")) == {home(partitioner)}
    assert (await mq.get("t", KEY)).value == b"scheduled"


async def test_queue_of_a_key_with_its_dead_letter(mq, partitioner):
    await mq.topics.create("t", partitions=PARTITIONS, queues=True, partitioner=partitioner, results="1d")
    job = await mq.submit("t", b"job", key=KEY)
    group = (await mq.topics.describe("t")).config["results_group"]
    await mq.run(lambda message: message.reject(), "t", group=group, until_idle=True)
    await mq.dead_letters("t", group=group).retry()
    assert [one.partition for one in await mq.queues.peek("t", KEY, group=group)] == [home(partitioner)]
    await mq.run(lambda message: b"done", "t", group=group, results=True, until_idle=True)
    assert await job.result() == b"done"
    async with mq.queue("t", KEY, group="reader") as queue:
        assert (await anext(queue)).value == b"job"


async def test_partitioner_is_fixed_and_survives_new_partitions(mq, partitioner):
    await mq.topics.create("t", partitions=2, partitioner=partitioner)
    for other in ("murmur2", None):
        with pytest.raises(corgi.CorgiError, match="cannot be changed"):
            await mq.topics.alter("t", partitioner=other)
    await mq.topics.alter("t", partitions=PARTITIONS)
    assert (await mq.publish("t", b"", key=KEY)).partition == home(partitioner)


async def test_colocated_topic_shares_the_partitioner(mq, partitioner):
    await mq.topics.create("t", partitions=PARTITIONS, partitioner=partitioner)
    with pytest.raises(corgi.CorgiError, match="needs the same"):
        await mq.topics.create("u", partitions=PARTITIONS, colocate_with="t", partitioner="murmur2")
    await mq.topics.create("u", partitions=PARTITIONS, colocate_with="t")
    assert (await mq.publish("u", b"", key=KEY)).partition == home(partitioner)


async def test_redrive_topic_uses_its_own_partitioner(mq, partitioner):
    queue = {"partitions": PARTITIONS, "queues": True, "cleanup": "settled", "cleanup_groups": ["g"]}
    await mq.topics.create("failed", partitioner=partitioner, **queue)
    await mq.topics.create("t", redrive_topic="failed", redrive_attempts=1, **queue)
    await mq.publish("t", b"job", key=KEY)
    await mq.run(lambda message: message.reject(), "t", group="g", until_idle=True)
    assert await partitions_in(mq, "failed") == [home(partitioner)]


async def copy_as_result(mq, **settings):
    await mq.topics.create("input", **settings)
    await mq.publish("input", b"", key=KEY)
    result = corgi.Message(topic="t", key=KEY, value=b"")
    await mq.run(lambda _: result, "input", group="g", semantics="exactly_once", start="earliest", until_idle=True)


async def publish_together(mq):
    async with mq.atomic() as transaction:
        transaction.publish("t", b"", key=KEY, delay="1h", timer_id="a")


KEYED_CALLS = {
    "publish": lambda mq: mq.publish("t", b"", key=KEY),
    "publish together": publish_together,
    "submit": lambda mq: mq.submit("t", b"", key=KEY),
    "submit a batch": lambda mq: mq.submit_batch("t", [b""], dedup_id="a"),
    "get": lambda mq: mq.get("t", KEY),
    "commit a result": copy_as_result,
    "settle with a result": lambda mq: copy_as_result(mq, queues=True),
}
