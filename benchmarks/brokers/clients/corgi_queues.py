"""Corgi client for a topic with queues, whose messages are handled and acknowledged one by one."""

import asyncio
import itertools
from collections.abc import AsyncGenerator, Sequence

from benchmarks.brokers.clients import corgi_sdk

import corgi

CONCURRENCY = 500
REPORT_S = 0.02  # how often the handled messages are yielded


class Client(corgi_sdk.Client):
    """See ``benchmarks.brokers.client.Client``."""

    def __init__(self, mq: corgi.Corgi, addresses: Sequence[str]) -> None:
        super().__init__(mq, addresses)
        self._keys = keys = itertools.cycle([b"%d" % number for number in range(corgi_sdk.KEYS)])
        self._send = lambda topic, value: mq.publish_nowait(topic, value, key=next(keys))

    async def create(self, topic: str, partitions: int) -> None:
        await self._mq.topics.create(topic, partitions=partitions, queues=True)

    async def publish_one(self, topic: str, value: bytes) -> None:
        await self._mq.publish(topic, value, key=next(self._keys))

    async def batches(self, topic: str, count: int) -> AsyncGenerator[list[bytes]]:
        handled: list[bytes] = []
        stop = asyncio.Event()

        async def handle(message: corgi.Delivered[bytes]) -> None:
            handled.append(message.value or b"")

        worker = asyncio.ensure_future(self._mq.run(handle, topic, group=topic, concurrency=CONCURRENCY, stop=stop))
        try:
            while not worker.done():
                await asyncio.sleep(REPORT_S)
                batch, handled[:] = handled[:], ()
                yield batch
        finally:
            stop.set()
            await worker
