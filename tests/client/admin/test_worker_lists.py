"""``mq.queues.workers``."""

import asyncio
import socket

import pytest
from steering_support import G, Worker, fail_over, jobs_in, topic_with

import corgi
from corgi.wire.steering_messages import RUNNING_NAMED_MAX

pytestmark = pytest.mark.long


async def stop(mq, topic, *workers):
    for job in await jobs_in(mq, topic, "running"):
        await mq.jobs.cancel(job.id, **G)
    await asyncio.gather(*[worker.stop() for worker in workers])


@pytest.mark.virtual_cluster(nodes=3)
async def test_worker_is_listed_with_its_host_release_and_jobs(mq, name, virtual_cluster):
    await topic_with(mq, name, ("a", b"hang"), ("a", b"prefetched"), ("b", b"done"))
    assert await mq.queues.workers(name, **G) == corgi.Page([], None)
    worker = Worker(mq, name)
    await asyncio.sleep(5)
    [job] = await jobs_in(mq, name, "running")
    expected = corgi.WorkerDescription(job.worker, socket.gethostname(), corgi.__version__, 2, 1, (job.id,))
    assert (await mq.queues.workers(name, **G)).items == [expected]
    assert (await mq.queues.workers(name, group="other")).items == []

    await fail_over(virtual_cluster, mq, name)
    await asyncio.sleep(5)
    [listed] = (await mq.queues.workers(name, **G)).items
    assert (listed.name, listed.host, listed.jobs) == (expected.name, expected.host, expected.jobs)
    await stop(mq, name, worker)
    assert (await mq.queues.workers(name, **G)).items == []


async def test_jobs_of_all_partitions_are_counted_and_the_oldest_named(mq, name):
    await mq.topics.create(name, queues=True, partitions=3)
    worker, ids = Worker(mq, name, concurrency=50), []
    for number in range(RUNNING_NAMED_MAX + 5):
        receipt = await mq.publish(name, b"hang", key=str(number))
        ids.append(f"{name}/{receipt.partition}@{receipt.offset}")
        await asyncio.sleep(2)
    [listed] = (await mq.queues.workers(name, **G)).items
    assert (listed.running, listed.jobs) == (len(ids), tuple(ids[:RUNNING_NAMED_MAX]))
    await stop(mq, name, worker)


async def test_pages_list_each_worker_once(mq, name):
    await mq.topics.create(name, queues=True, partitions=3)
    workers = [Worker(mq, name) for _ in range(6)]
    await asyncio.sleep(5)
    pages = [await mq.queues.workers(name, limit=2, **G)]
    while pages[-1].next is not None:
        pages.append(await mq.queues.workers(name, limit=2, after=pages[-1].next, **G))
    names = [worker.name for page in pages for worker in page.items]
    assert (len(pages), len(names), names) == (3, 6, sorted(set(names)))
    for after in ("x", "ff", 7):
        with pytest.raises(corgi.CorgiError, match="after must be"):
            await mq.queues.workers(name, after=after, **G)
    await stop(mq, name, *workers)
