"""A delivery is refunded to the rate limits if, and only if, its job has not started."""

import asyncio

import pytest
from steering_support import G, Worker, topic_with

pytestmark = pytest.mark.long


async def offsets_that_run(mq, name):
    worker = Worker(mq, name)
    await asyncio.sleep(30)
    await worker.stop()
    return sorted(offset for offset, _ in worker.log)


async def limited_topic(mq, name, keys):
    await topic_with(mq, name)
    await mq.queues.configure(name, **G, key_rate="1/h")
    await mq.publish_many(name, [(key, b"job") for key in keys])


@pytest.mark.parametrize("ending", ["release", "drain", "close"])
async def test_only_unstarted_jobs_are_refunded(mq, name, ending):
    """The job ends before its start is reported to the leader."""
    await limited_topic(mq, name, "abc")
    async with mq.receiver(name, prefetch=3, reserve=True, **G) as receiver:
        [first, *_] = await receiver.receive(3)
        await first.start()
        if ending == "release":
            await first.release()
        elif ending == "drain":
            receiver.drain()
    assert await offsets_that_run(mq, name) == sorted({0, 1, 2} - {first.offset})


async def test_overloaded_worker_runs_every_key_once(mq, name):
    await limited_topic(mq, name, [f"shop-{number}" for number in range(40)] * 2)
    keys = []

    async def handle(message):
        keys.append(message.key)
        await asyncio.sleep(2)

    stop = asyncio.Event()
    asyncio.get_running_loop().call_later(60, stop.set)
    await mq.run(handle, name, concurrency=8, stop=stop, **G)
    assert len(keys) == len(set(keys)) == 40
