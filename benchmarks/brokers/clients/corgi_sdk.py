"""Corgi client, using the Corgi SDK."""

import asyncio
import itertools
import logging
import time
from collections.abc import AsyncGenerator, Callable, Sequence

from benchmarks.brokers.client import FAILING_ONE_IN

import corgi
from corgi.client.publish.receipts import PendingReceipt

KEYS = 10_000
CONCURRENCY = 200  # 1,000 jobs are prefetched at first, and then up to 4,000 for each partition
TURN = 100  # messages published between yields to the event loop


class Client:
    """See ``benchmarks.brokers.client.Client``."""

    retried: tuple[type[Exception], ...] = (corgi.CorgiError,)

    def __init__(self, mq: corgi.Corgi, addresses: Sequence[str]) -> None:
        self._mq = mq
        self._addresses = addresses
        self._send: Callable[[str, bytes], PendingReceipt] = mq.publish_nowait

    @classmethod
    async def connect(cls, addresses: Sequence[str]) -> Client:
        return cls(await corgi.connect(",".join(addresses)), addresses)

    async def create(self, topic: str, partitions: int) -> None:
        await self._mq.topics.create(topic, partitions=partitions)

    async def delete(self, topic: str) -> None:
        await self._mq.topics.delete(topic)

    async def leader(self, topic: str) -> str:
        described = await self._mq.topics.describe(topic)
        return self._addresses[described.partitions[0].leader - 1]

    async def publish(self, topic: str, values: Sequence[bytes], until: float) -> int:
        count = 0
        earlier: list[PendingReceipt] = []
        while time.monotonic() < until:
            pending = []
            for number, value in enumerate(values):
                pending.append(await self._publish_nowait(topic, value))
                if number % TURN == 0:
                    await asyncio.sleep(0)
            await _all(earlier)
            earlier = pending
            count += len(values)
        await _all(earlier)
        return count

    async def _publish_nowait(self, topic: str, value: bytes) -> PendingReceipt:
        try:
            return self._send(topic, value)
        except corgi.CorgiError as error:
            if error.code != "overloaded":
                raise
            await self._mq.ready()
            return self._send(topic, value)

    async def publish_one(self, topic: str, value: bytes) -> None:
        await self._mq.publish(topic, value)

    async def batches(self, topic: str, count: int) -> AsyncGenerator[list[bytes]]:
        async with self._mq.subscribe(topic, group=topic, start="earliest") as subscription:
            async for batch in subscription.batches():
                yield [message.value or b"" for message in batch]
                batch.ack()

    async def create_queue(self, topic: str, *, keyed: bool) -> None:
        await self._mq.topics.create(topic, partitions=3, queues=True, keyless=True)
        keys, send = itertools.cycle([b"%d" % number for number in range(KEYS)]), self._mq.publish_nowait
        self._send = (lambda topic, value: send(topic, value, key=next(keys))) if keyed else send

    async def work(self, topic: str, handled: Callable[[int], None]) -> None:
        async def handle(_: corgi.Delivered[bytes]) -> None:
            handled(1)

        await self._mq.run(handle, topic, group=topic, concurrency=CONCURRENCY)

    async def work_with_failures(self, topic: str, handled: Callable[[int], None]) -> None:
        async def handle(job: corgi.Delivered[bytes]) -> None:
            if job.attempt == 1 and not job.offset % FAILING_ONE_IN:
                raise ConnectionError("the benchmark fails this job once")
            handled(1)

        logging.getLogger("corgi").setLevel(logging.CRITICAL)
        await self._mq.run(handle, topic, group=topic, concurrency=CONCURRENCY)

    async def work_in_batches(self, topic: str, handled: Callable[[int], None]) -> None:
        async def handle(jobs: list[corgi.Delivered[bytes]]) -> None:
            for _ in jobs:
                handled(1)

        await self._mq.run_batches(handle, topic, group=topic)

    async def close(self) -> None:
        await self._mq.close()


async def _all(pending: Sequence[PendingReceipt]) -> None:
    for receipt in pending:
        await receipt
