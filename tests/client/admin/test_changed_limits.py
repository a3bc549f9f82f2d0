"""A changed limit reaches prefetched jobs, and counts the running ones, also under the next leader."""

import asyncio
import contextlib
from collections import defaultdict

import pytest
from steering_support import G, fail_over, offsets_in, topic_with

from corgi import Verdict

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3)]
JOBS = [("a", b"job")] * 6


class Handlers:
    """Each attempt runs until ``end`` is called."""

    def __init__(self):
        self.running = []
        self._failures = defaultdict(asyncio.Queue)

    async def handle(self, message):
        self.running.append(message.offset)
        fails = await self._failures[message.offset].get()
        self.running.remove(message.offset)
        if fails:
            message.retry(0)

    async def end(self, offset, *, fails=False):
        self._failures[offset].put_nowait(fails)
        await asyncio.sleep(2)


@contextlib.asynccontextmanager
async def workers(mq, topic, *, concurrency, count=1):
    handlers = Handlers()
    runs = [asyncio.create_task(mq.run(handlers.handle, topic, concurrency=concurrency, **G)) for _ in range(count)]
    await asyncio.sleep(0.2)
    try:
        yield handlers
    finally:
        for run in runs:
            run.cancel()
        await asyncio.wait(runs)


async def test_raised_key_concurrency_starts_prefetched_jobs(mq, name):
    await topic_with(mq, name, *JOBS)
    async with workers(mq, name, concurrency=10) as handlers:
        await mq.queues.configure(name, key_concurrency=3, **G)
        await asyncio.sleep(1)
        assert handlers.running == [0, 1, 2]
        await handlers.end(0, fails=True)
        assert len(handlers.running) == 3


async def test_raised_key_concurrency_counts_a_timed_lease(mq, name):
    await topic_with(mq, name, *JOBS)
    await mq.leases.receive(name, lease="1h", **G)
    await mq.queues.configure(name, key_concurrency=3, **G)
    assert [one.message.offset for one in await mq.leases.receive(name, limit=5, **G)] == [1, 2]


@pytest.mark.parametrize("limit", ["key_concurrency", "concurrency"])
async def test_lowered_concurrency_holds_prefetched_jobs(mq, name, limit):
    await topic_with(mq, name, *JOBS)
    await mq.queues.configure(name, key_concurrency=10, **G)
    async with workers(mq, name, concurrency=2) as handlers:
        await mq.queues.configure(name, **{limit: 1}, **G)
        await handlers.end(0)
        assert handlers.running == [1]
        await handlers.end(1)
        assert handlers.running == [2]


@pytest.mark.parametrize("limit", ["key_rate", "rate"])
async def test_new_rate_holds_prefetched_jobs(mq, name, limit):
    await topic_with(mq, name, *JOBS * 2)
    await mq.queues.configure(name, key_concurrency=20, **G)
    async with workers(mq, name, concurrency=1, count=2) as handlers:
        await mq.queues.configure(name, **{limit: "1/h"}, **G)
        running = len(handlers.running)
        await asyncio.gather(*map(handlers.end, range(12)))
        assert (await mq.queues.stats(name, **G)).ready == 12 - running - 1


@pytest.mark.parametrize("count", [1, 2])
async def test_lowered_key_concurrency_holds_for_workers_after_a_failover(mq, name, virtual_cluster, count):
    await topic_with(mq, name, *JOBS)
    await mq.queues.configure(name, key_concurrency=2, **G)
    async with workers(mq, name, concurrency=4, count=count) as handlers:
        await mq.queues.configure(name, key_concurrency=1, **G)
        await fail_over(virtual_cluster, mq, name)
        await asyncio.sleep(5)
        assert await offsets_in(mq, name, "running") == [0, 1]
        await handlers.end(0, fails=True)
        assert handlers.running == [1]
        await handlers.end(1)
        assert handlers.running == [0]


async def test_lowered_key_concurrency_holds_for_timed_leases_after_a_failover(mq, name, virtual_cluster):
    await topic_with(mq, name, *JOBS)
    await mq.queues.configure(name, key_concurrency=2, **G)
    first, second = await mq.leases.receive(name, limit=2, lease="1h", **G)
    await mq.queues.configure(name, key_concurrency=1, **G)
    await fail_over(virtual_cluster, mq, name)
    await mq.leases.settle(name, [Verdict(first.receipt, "retry", 0)])
    assert await mq.leases.receive(name, wait="5s", **G) == []
    await mq.leases.settle(name, [Verdict(second.receipt, "ack")])
    assert [one.message.offset for one in await mq.leases.receive(name, wait="5s", **G)] == [0]


async def test_lease_extended_after_the_lowering_holds_its_key_after_a_failover(mq, name, virtual_cluster):
    await topic_with(mq, name, *JOBS)
    await mq.queues.configure(name, key_concurrency=2, **G)
    async with mq.receiver(name, **G) as receiver:
        [first], [second] = [await receiver.receive(1) for _ in range(2)]
        await mq.queues.configure(name, key_concurrency=1, **G)
        for one in (first, second):
            await mq.leases.extend(name, one.receipt, "1h")
    await fail_over(virtual_cluster, mq, name)
    await mq.leases.settle(name, [Verdict(first.receipt, "retry", 0)])
    assert await mq.leases.receive(name, wait="5s", **G) == []


async def test_leases_after_the_lowering_stay_ordered_after_a_failover(mq, name, virtual_cluster):
    await topic_with(mq, name, *JOBS[:2], ("b", b"job"))
    await mq.queues.configure(name, key_concurrency=2, **G)
    await mq.leases.receive(name, key="b", lease="1h", **G)
    await mq.queues.configure(name, key_concurrency=1, **G)
    first, _ = await mq.leases.receive(name, key="a", limit=2, lease="1h", **G)
    await fail_over(virtual_cluster, mq, name)
    await mq.leases.settle(name, [Verdict(first.receipt, "retry", 0)])
    assert [one.message.offset for one in await mq.leases.receive(name, wait="5s", **G)] == [0]


@pytest.mark.parametrize("fails_over", [False, True])
async def test_raised_and_lowered_key_concurrency_holds(mq, name, virtual_cluster, fails_over):
    await topic_with(mq, name, *JOBS)
    async with workers(mq, name, concurrency=4) as handlers:
        await mq.queues.configure(name, key_concurrency=2, **G)
        await asyncio.sleep(1)
        await mq.queues.configure(name, key_concurrency=1, **G)
        if fails_over:
            await fail_over(virtual_cluster, mq, name)
        await asyncio.sleep(5)
        await handlers.end(0)
        assert handlers.running == [1]
        await handlers.end(1)
        assert handlers.running == [2]


async def test_lease_renewed_between_two_restarts_holds_its_key(mq, name, virtual_cluster):
    async def restart():
        virtual_cluster.outage()
        await asyncio.sleep(5)

    await topic_with(mq, name, *JOBS)
    await mq.queues.configure(name, key_concurrency=2, **G)
    first, second = await mq.leases.receive(name, limit=2, lease="1h", **G)
    await mq.queues.configure(name, key_concurrency=1, **G)
    await restart()
    for one in (first, second):
        await mq.leases.extend(name, one.receipt, "1h")
    await restart()
    await mq.leases.settle(name, [Verdict(first.receipt, "retry", 0)])
    assert await mq.leases.receive(name, wait="5s", **G) == []
