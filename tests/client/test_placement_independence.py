"""Each program has the same outcome whether its partitions share one Paxos group or have many."""

import asyncio
from collections import Counter
from unittest import mock

import pytest

import corgi
from corgi import CorgiError
from corgi.client.consume.dead_letters import DeadLetterWriter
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


async def publish_with_each_key(mq, name):
    return [await mq.publish("orders", name.encode(), key=key, delay="5s", timer_id=name) for key in KEYS]


async def one_timer_id_with_several_keys(mq):
    await create(mq, delays=True)
    timers = await publish_with_each_key(mq, "same") + await publish_with_each_key(mq, "same")
    await asyncio.sleep(10)
    return [timer.duplicate for timer in timers]


async def cancellations_of_a_shared_timer_id(mq):
    await create(mq, delays=True)
    await publish_with_each_key(mq, "by name")
    first, *_ = await publish_with_each_key(mq, "by id")
    outcomes = [await outcome_of(mq.timers.cancel("by name", topic="orders")) for _ in range(2)]
    outcomes += [await outcome_of(first.cancel()) for _ in range(2)]
    await asyncio.sleep(10)
    return outcomes


async def one_schedule_name_everywhere(mq):
    await create(mq)
    for topic in TOPICS:
        for key in KEYS:
            await mq.schedules.put("same", topic, b"", key=key, cron="* * * * *")
    await asyncio.sleep(61)
    return [len(await mq.schedules.list(topic)) for topic in TOPICS]


async def prepare_and_commit(mq, topic, **options):
    prepared = await mq.prepare(topic, b"", producer="shop", id="same", timestamp=0, **options)
    await prepared.commit()


async def one_prepared_id_everywhere(mq):
    await create(mq)
    return [await outcome_of(prepare_and_commit(mq, topic, key=key)) for topic in TOPICS for key in KEYS]


async def prepared_id_without_a_key(mq):
    await create(mq)
    return [await outcome_of(prepare_and_commit(mq, "orders")) for _ in range(8)]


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

    return await outcome_of(run_until_drained(mq, inflate, "orders", attempts=2))


async def crash_while_moving_to_an_existing_retry_topic(mq):
    await create(mq, partitions=1)
    retries = f"orders.retry.{GROUP}"
    await mq.topics.create(retries, partitions=1)
    await mq.publish("orders", b"")

    async def fail(_):
        raise ValueError

    async def publish_and_crash(*args, **options):
        await publish(*args, **options)
        await asyncio.Event().wait()

    publish = DeadLetterWriter.publish
    with mock.patch.object(DeadLetterWriter, "publish", publish_and_crash):
        for _ in range(2):
            stop = asyncio.Event()
            asyncio.get_running_loop().call_later(5, stop.set)
            options = {"retry": "topic", "order": "none", "backoff": "1h", "backoff_max": "1h"}
            await mq.run(fail, "orders", group=GROUP, start="earliest", stop=stop, **options)
    return len([message async for message in mq.replay(retries)])


async def run_once(mq, results):
    """Handle one message of a plain topic exactly once."""
    await mq.publish("orders", b"", key="a")
    stop = asyncio.Event()

    async def answer(_):
        asyncio.get_running_loop().call_later(20, stop.set)
        return results

    run = mq.run(answer, "orders", group=GROUP, semantics="exactly_once", start="earliest", stop=stop)
    return await outcome_of(run)


async def result_of_a_plain_topic_that_is_too_large(mq):
    await create(mq, max_batch_bytes=2_000)
    return await run_once(mq, ("mail", bytes(3_000), "b"))


async def wide_results_of_a_plain_topic(mq):
    await create(mq, partitions=600)
    return await run_once(mq, [corgi.Message(topic="mail", partition=number, value=b"") for number in range(600)])


def run(program, groups, added=0, **options):
    async def observe():
        async with corgi.connect(cluster.servers) as mq:
            if added:
                await mq.nodes.set_groups(groups + added)
            return await program(mq), await contents(mq)

    with VirtualCluster(groups=groups, **options).running() as cluster:
        return cluster.run(observe())


@pytest.mark.parametrize(
    "program",
    [
        one_dedup_id_everywhere,
        one_timer_id_everywhere,
        one_timer_id_with_several_keys,
        cancellations_of_a_shared_timer_id,
        one_schedule_name_everywhere,
        one_prepared_id_everywhere,
        prepared_id_without_a_key,
        wide_block,
        block_beyond_the_limit_of_partitions,
        block_with_a_delay_header,
        block_with_an_invalid_job,
        block_with_a_stale_checkpoint,
        results_above_one_batch,
        result_that_is_too_large,
        result_of_a_plain_topic_that_is_too_large,
        wide_results_of_a_plain_topic,
        crash_while_moving_to_an_existing_retry_topic,
    ],
)
def test_outcome_does_not_depend_on_the_paxos_groups(program):
    expected = run(program, groups=1)
    assert run(program, groups=7) == expected
    assert run(program, groups=2, added=3, nodes=3) == expected
