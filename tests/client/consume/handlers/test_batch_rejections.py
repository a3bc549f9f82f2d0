"""The later messages of a key after ``reject()`` in a handler of ``run_batches``."""

import asyncio

import pytest


async def run_for_a_while(mq, topic, handler, count, *, queues, **options):
    await mq.topics.create(topic, queues=queues, partitions=1)
    await mq.publish_many(topic, [("a", b"%d" % number) for number in range(count)])
    stop = asyncio.Event()
    asyncio.get_running_loop().call_later(5, stop.set)
    await mq.run_batches(handler, topic, group="g", start="earliest", stop=stop, **options)


@pytest.mark.parametrize(("queues", "order"), [(True, "key"), (False, "key"), (False, "partition")])
async def test_a_handler_that_skips_after_a_rejection_loses_nothing(mq, name, queues, order):
    handled = []

    async def handler(messages):
        failed_keys = set()
        for message in messages:
            if int(message.value) in (1, 4):
                message.reject("invalid")
                failed_keys.add(message.key)
            elif message.key not in failed_keys:
                handled.append(int(message.value))

    await run_for_a_while(mq, name, handler, 6, queues=queues, order=order)
    assert handled == [0, 2, 3, 5]
    assert [letter.value async for letter in mq.replay(f"{name}.dead.g")] == [b"1", b"4"]


@pytest.mark.parametrize("queues", [True, False])
@pytest.mark.parametrize("several", [False, True])
async def test_a_handler_that_reads_no_value_repeats_nothing(mq, name, queues, several):
    seen = []

    async def handler(messages):
        for message in messages:
            seen.append(message.offset)
            if message.offset == 0:
                message.reject("invalid")
            elif message.offset == 2:
                message.ack()

    await run_for_a_while(mq, name, handler, 3, queues=queues, several_per_key=several)
    assert seen == [0, 1, 2]
