"""The ways in which a submitted job can end without a result."""

import asyncio

import corgi
from results_support import GROUP, TOPIC, upper, working


async def cancel(mq, job):
    await mq.jobs.cancel(job.id, group=GROUP)


async def cancel_itself(mq, job):
    assert await job.cancel()


async def purge(mq, job):
    await mq.queues.purge_all(TOPIC, group=GROUP)


async def trim(mq, job):
    await mq.topics.trim(TOPIC, await mq.topics.offsets(TOPIC))


async def reset(mq, job):
    await mq.queues.pause(TOPIC, group=GROUP)
    await mq.groups.reset(GROUP, TOPIC, to="latest")


async def acknowledge(mq, job):
    async with working(mq, upper, results=False):
        await asyncio.sleep(1)


async def acknowledge_by_receipt(mq, job):
    [leased] = await mq.leases.receive(TOPIC, group=GROUP)
    await mq.leases.settle(TOPIC, [corgi.Verdict(leased.receipt, "ack")])


async def reject(mq, job):
    async with working(mq, lambda message: message.reject("no such image"), results=False):
        await asyncio.sleep(1)


async def filter_out(mq, job):
    await mq.groups.set_filter(GROUP, TOPIC, {"type": ["other"]})
    await asyncio.sleep(1)


async def delete(mq, job):
    await mq.topics.delete(TOPIC)


ENDINGS = [
    (cancel, "cancelled"),
    (cancel_itself, "cancelled"),
    (purge, "purged"),
    (trim, "expired"),
    (reset, "skipped"),
    (acknowledge, "no_result"),
    (acknowledge_by_receipt, "no_result"),
    (reject, "dead"),
    (filter_out, "filtered"),
    (delete, "deleted"),
]
