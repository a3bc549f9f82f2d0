"""Redis Streams client, using redis-py with hiredis. The addresses are those of the sentinels."""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Any

import redis
from benchmarks.brokers.clients import MASTER
from redis.sentinel import Sentinel

AT_ONCE = 1_000
WAIT_MS = 1_000
GROUP = "readers"


class Client:
    """See ``benchmarks.brokers.client.Client``."""

    retried: tuple[type[Exception], ...] = (redis.RedisError,)

    def __init__(self, addresses: Sequence[str]) -> None:
        hosts = [address.split(":") for address in addresses]
        self._sentinel = Sentinel([(host, int(port)) for host, port in hosts], socket_timeout=1)
        self._master: redis.Redis = self._sentinel.master_for(MASTER, socket_timeout=5)

    @classmethod
    async def connect(cls, addresses: Sequence[str]) -> Client:
        return cls(addresses)

    async def create(self, topic: str, partitions: int) -> None:
        self._master.xgroup_create(topic, GROUP, id="0", mkstream=True)
        self._on(2, self._master.wait(2, WAIT_MS))

    async def delete(self, topic: str) -> None:
        self._master.unlink(topic)

    async def leader(self, topic: str) -> str:
        host, port = self._sentinel.discover_master(MASTER)
        return f"{host}:{port}"

    async def publish(self, topic: str, values: Sequence[bytes], until: float) -> int:
        count = 0
        while time.monotonic() < until:
            for first in range(0, len(values), AT_ONCE):
                self._add(topic, values[first : first + AT_ONCE])
            count += len(values)
        return count

    async def publish_one(self, topic: str, value: bytes) -> None:
        self._add(topic, [value])

    def _add(self, topic: str, values: Sequence[bytes]) -> None:
        with self._master.pipeline(transaction=False) as pipeline:
            for value in values:
                pipeline.xadd(topic, {"v": value})
            pipeline.wait(1, WAIT_MS)
            self._on(1, pipeline.execute()[-1])

    def _on(self, wanted: int, replicas: Any) -> None:
        if replicas < wanted:
            raise redis.TimeoutError(f"on {replicas} replicas instead of {wanted}")

    async def batches(
        self, topic: str, count: int, consumer: str = "reader", block_ms: int | None = 100
    ) -> AsyncGenerator[list[bytes]]:
        done: list[bytes] = []
        while True:
            with self._master.pipeline(transaction=False) as pipeline:
                if done:
                    pipeline.xack(topic, GROUP, *done)
                pipeline.xreadgroup(GROUP, consumer, {topic: ">"}, count=AT_ONCE, block=block_ms)
                told = pipeline.execute()[-1]
            entries = next(iter(told.values()))[0] if isinstance(told, dict) and told else told[0][1] if told else []
            done = [name for name, _ in entries]
            yield [fields[b"v"] for _, fields in entries]

    async def create_queue(self, topic: str, *, keyed: bool) -> None:
        await self.create(topic, 1)

    async def work(self, topic: str, handled: Callable[[int], None]) -> None:
        """One XACK names all the jobs of a read, as one request does in Corgi and Kafka."""
        async for batch in self.batches(topic, 0, consumer=f"worker-{id(self)}", block_ms=None):
            for _ in batch:
                handled(1)
            await asyncio.sleep(0)

    async def close(self) -> None:
        self._master.close()
