"""Helpers for the tests of ``mq.jobs``."""

import asyncio

from corgi.broker.queues.endings import Endings
from corgi.broker.service.futures import Future
from waiting import eventually

G = {"group": "g"}


class Worker:
    """Runs a topic's jobs. One with the value b"hang" runs until it is cancelled, and then until ``cleaned`` is set."""

    def __init__(self, mq, topic, **options):
        self.log = []
        self.cleaned = asyncio.Event()
        self._stop = asyncio.Event()
        options = {"concurrency": 4, "backoff": "1h", "backoff_max": "1h", **options}
        self._run = asyncio.create_task(mq.run(self._handle, topic, stop=self._stop, **G, **options))

    async def _handle(self, message):
        self.log.append((message.offset, message.attempt))
        if message.value == b"fail" and message.attempt == 1:
            raise ValueError("the first attempt fails")
        if message.value == b"hang":
            try:
                await asyncio.Event().wait()
            finally:
                self.log.append((message.offset, "cancelled" if message.cancelled else "interrupted"))
                await self.cleaned.wait()

    async def logs(self, entry):
        await eventually(lambda: entry in self.log)

    async def stop(self):
        self.cleaned.set()
        self._stop.set()
        return await self._run


async def topic_with(mq, topic, *jobs, **settings):
    await mq.topics.create(topic, queues=True, partitions=1, keyless=True, **settings)
    (await mq.publish_many(topic, list(jobs))).raise_first()


async def jobs_in(mq, topic, state, limit=100):
    """Return the jobs of all pages."""
    jobs, after = [], None
    while True:
        page = await mq.jobs.list(topic, state=state, after=after, limit=limit, **G)
        jobs += page.items
        if (after := page.next) is None:
            return jobs


async def offsets_in(mq, topic, state):
    return [job.message.offset for job in await jobs_in(mq, topic, state)]


async def kinds_of(mq, topic, offset):
    [trace] = await mq.trace(topic, at=(0, offset))
    return [event.kind for event in trace.events if event.group]


async def fail_over(cluster, mq, topic):
    cluster.nodes.kill((await mq.topics.describe(topic)).partitions[0].leader)


def hang_after_the_write(monkeypatch):
    """Stop cancellations before they notify the worker. Return a list that grows with each."""
    written = []

    async def hang(*_):
        written.append(True)
        await Future()

    monkeypatch.setattr(Endings, "stop_workers", hang)
    return written
