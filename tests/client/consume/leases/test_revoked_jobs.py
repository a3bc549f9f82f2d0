"""Purges and pauses reach the jobs that a worker has prefetched."""

import asyncio

import pytest

import corgi
from waiting import eventually

JOBS = 12


class Worker:
    """Runs the jobs of a topic. The first job lasts until ``finish`` is set."""

    def __init__(self, mq, topic):
        self.started = []
        self.finish = asyncio.Event()
        self._stop = asyncio.Event()
        self._run = asyncio.create_task(mq.run(self._handle, topic, group="g", concurrency=1, stop=self._stop))

    async def _handle(self, message):
        self.started.append(message.offset)
        await self.finish.wait()

    async def stop_after(self, offset):
        self.finish.set()
        await eventually(lambda: offset in self.started)
        self._stop.set()
        await self._run


async def busy_worker(mq, worker_client, topic, key):
    await mq.topics.create(topic, queues=True, partitions=1, keyless=True)
    (await mq.publish_many(topic, [(key, b"job")] * JOBS)).raise_first()
    worker = Worker(worker_client, topic)
    await eventually(lambda: worker.started)
    return worker


@pytest.mark.parametrize("same_client", [True, False])
async def test_purged_jobs_of_a_key_never_start(mq, name, same_client):
    async with corgi.connect(mq.servers) as other:
        worker = await busy_worker(mq, mq if same_client else other, name, "ada")
        assert await mq.queues.purge(name, "ada", group="g") == JOBS
        await mq.publish(name, b"last", key="ada")
        await worker.stop_after(JOBS)
    assert worker.started == [0, JOBS]


@pytest.mark.parametrize("key", ["ada", None])
async def test_purge_all_leaves_only_the_running_job(mq, name, key):
    worker = await busy_worker(mq, mq, name, key)
    assert await mq.queues.purge_all(name, group="g") == JOBS - 1
    await mq.publish(name, b"last", key=key)
    await worker.stop_after(JOBS)
    assert worker.started == [0, JOBS]


@pytest.mark.parametrize("paused_key", ["ada", None])
async def test_no_job_starts_during_a_pause(mq, name, paused_key):
    worker = await busy_worker(mq, mq, name, "ada")
    await mq.queues.pause(name, group="g", key=paused_key)
    worker.finish.set()
    await asyncio.sleep(5)
    assert worker.started == [0]
    await mq.queues.resume(name, group="g", key=paused_key)
    await worker.stop_after(JOBS - 1)
    assert worker.started == list(range(JOBS))


async def test_purge_revokes_the_reserved_messages_of_a_receiver(mq, name):
    await mq.topics.create(name, queues=True, partitions=1)
    await mq.publish(name, b"job", key="ada")
    revoked = []
    async with mq.receiver(name, group="g", reserve=True, on_revoked=revoked.extend) as receiver:
        [reserved] = await receiver.receive()
        assert await mq.queues.purge(name, "ada", group="g") == 1
        assert (revoked, reserved.leased) == ([reserved], False)
