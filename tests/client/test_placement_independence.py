"""Each program has the same outcome whether its partitions share one Paxos group or have many."""

import asyncio
from collections import Counter

import pytest

import corgi
from corgi import CorgiError
from queue_transaction_support import GROUP, run_until_drained
from virtual_cluster import VirtualCluster

pytestmark = pytest.mark.long

TOPICS = ("orders", "mail")
KEYS = ("a", "b", "c", "d", "e")


async def create(mq, partitions=4, **settings):
    for topic in TOPICS:
        await mq.topics.create(topic, partitions=partitions, **settings)


async def outcome_of(call):
    try:
        await call
    except CorgiError as error:
        return error.code
    return "ok"


async def contents(mq):
    stored = [(topic, message) for topic in TOPICS async for message in mq.replay(topic)]
    return Counter((topic, message.partition, message.key, message.value) for topic, message in stored)


async def one_dedup_id_everywhere(mq):
    await create(mq)
    receipts = [await mq.publish(topic, b"", key=key, dedup_id="same") for topic in TOPICS for key in KEYS]
    freed = [await mq.topics.free_dedup_id("orders", "same", key=key) for key in KEYS]
    return [receipt.duplicate for receipt in receipts], freed


async def one_timer_id_everywhere(mq):
    await create(mq, delays=True)
    timers = [await mq.publish(topic, b"", key="a", delay="5s", timer_id="same") for topic in TOPICS * 2]
    await mq.timers.cancel("same", topic="orders")
    await asyncio.sleep(10)
    return [timer.duplicate for timer in timers]


async def one_schedule_name_everywhere(mq):
    await create(mq)
    for topic in TOPICS:
        for key in KEYS:
            await mq.schedules.put("same", topic, b"", key=key, cron="* * * * *")
    await asyncio.sleep(61)
    return [len(await mq.schedules.list(topic)) for topic in TOPICS]


async def publish_to_each(mq, count, **options):
    async with mq.atomic() as tx:
        for number in range(count):
            tx.publish(TOPICS[number % 2], b"", partition=number // 2, **options)


async def wide_block(mq):
    await create(mq, partitions=300)
    return await outcome_of(publish_to_each(mq, 600))


async def block_beyond_the_limit_of_partitions(mq):
    await create(mq, partitions=505)
    return await outcome_of(publish_to_each(mq, 1010))


async def block_with_a_delay_header(mq):
    await create(mq, delays=True)
    return await outcome_of(publish_to_each(mq, 4, headers={"corgi-deliver-at": b"4102444800000"}))


async def block_with_an_invalid_job(mq):
    await create(mq, queues=True)
    return await outcome_of(publish_to_each(mq, 8, key="a"))


async def block_with_a_stale_checkpoint(mq):
    await create(mq)
    await mq.publish("orders", b"", partition=0)

    async def forward():
        async with mq.atomic() as tx:
            tx.checkpoint(GROUP, "orders", 0, 1, version=0)
            tx.publish("mail", b"", partition=1)

    return [await outcome_of(forward()) for _ in range(2)]


async def results_above_one_batch(mq):
    await create(mq, queues=True, max_batch_bytes=2_000)
    await mq.publish("orders", b"", key="a")

    async def expand(_):
        return [("mail", bytes(900), "b")] * 5

    return await outcome_of(run_until_drained(mq, expand, "orders"))


async def result_that_is_too_large(mq):
    await create(mq, queues=True, max_batch_bytes=2_000)
    await mq.publish("orders", b"", key="a")

    async def inflate(_):
        return "mail", bytes(3_000), "b"

    return await outcome_of(run_until_drained(mq, inflate, "orders"))


def run(program, groups):
    async def observe():
        async with corgi.connect(cluster.servers) as mq:
            return await program(mq), await contents(mq)

    with VirtualCluster(groups=groups).running() as cluster:
        return cluster.run(observe())


@pytest.mark.parametrize(
    "program",
    [
        one_dedup_id_everywhere,
        one_timer_id_everywhere,
        one_schedule_name_everywhere,
        wide_block,
        block_beyond_the_limit_of_partitions,
        block_with_a_delay_header,
        block_with_an_invalid_job,
        block_with_a_stale_checkpoint,
        results_above_one_batch,
        result_that_is_too_large,
    ],
)
def test_outcome_does_not_depend_on_the_paxos_groups(program):
    assert run(program, groups=1) == run(program, groups=7)
