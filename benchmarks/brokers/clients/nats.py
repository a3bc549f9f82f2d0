"""NATS JetStream client, using nats-py.

Bulk publishing uses core NATS with an inbox for the acknowledgements, which is the JetStream protocol. The library's
``publish_async`` does the same with one future per message, and reaches about half the throughput.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Sequence

import nats
from nats.aio.client import Client as Connection
from nats.aio.msg import Msg
from nats.js.api import AckPolicy, ConsumerConfig, RetentionPolicy, StorageType, StreamConfig

IN_FLIGHT = 4_000  # the library's default limit
TURN = 200
PENDING = 20_000  # delivered and not yet acknowledged
WAIT_S = 60.0
WORKERS = "workers"


class Client:
    """See ``benchmarks.brokers.client.Client``."""

    retried: tuple[type[Exception], ...] = (nats.errors.Error, TimeoutError, OSError)

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._stream = connection.jetstream(timeout=10)

    @classmethod
    async def connect(cls, addresses: Sequence[str]) -> Client:
        async def quiet(_: Exception) -> None:
            """Ignore the error: failures are raised where they are awaited."""

        servers = [f"nats://{address}" for address in addresses]
        return cls(
            await nats.connect(
                servers, reconnect_time_wait=0.1, max_reconnect_attempts=-1, pending_size=64 << 20, error_cb=quiet
            )
        )

    async def create(self, topic: str, partitions: int) -> None:
        await self._stream.add_stream(
            StreamConfig(name=topic, subjects=[topic], num_replicas=3, storage=StorageType.FILE)
        )

    async def delete(self, topic: str) -> None:
        await self._stream.delete_stream(topic)

    async def leader(self, topic: str) -> str:
        cluster = (await self._stream.stream_info(topic)).cluster
        if cluster is None or not cluster.leader:
            raise nats.errors.NoServersError
        return cluster.leader.replace("-", ":")

    async def publish(self, topic: str, values: Sequence[bytes], until: float) -> int:
        sent = acknowledged = 0
        heard = asyncio.Event()

        async def acknowledge(message: Msg) -> None:
            nonlocal acknowledged
            if b'"seq"' not in message.data:
                raise RuntimeError(f"not every message was acknowledged: {message.data!r}")
            acknowledged += 1
            heard.set()

        async def until_at_most(in_flight: int) -> None:
            while sent - acknowledged > in_flight:
                heard.clear()
                await asyncio.wait_for(heard.wait(), WAIT_S)

        inbox = self._connection.new_inbox()
        subscription = await self._connection.subscribe(inbox, cb=acknowledge)
        while time.monotonic() < until:
            for value in values:
                await self._connection.publish(topic, value, reply=inbox)
                sent += 1
                if sent % TURN == 0:
                    await asyncio.sleep(0)
                    await until_at_most(IN_FLIGHT - TURN)
        await until_at_most(0)
        await subscription.unsubscribe()
        return sent

    async def publish_one(self, topic: str, value: bytes) -> None:
        await self._stream.publish(topic, value, timeout=1)

    async def batches(self, topic: str, count: int) -> AsyncGenerator[list[bytes]]:
        """Use a push consumer, which is about three times as fast as ``fetch``."""
        came: list[Msg] = []
        some = asyncio.Event()

        async def take(message: Msg) -> None:
            came.append(message)
            some.set()

        settings = ConsumerConfig(ack_policy=AckPolicy.ALL, max_ack_pending=PENDING)
        subscription = await self._stream.subscribe(
            topic, durable="reader", cb=take, manual_ack=True, config=settings, pending_msgs_limit=-1
        )
        try:
            while True:
                try:
                    await asyncio.wait_for(some.wait(), 1)
                except TimeoutError:
                    yield []
                    continue
                some.clear()
                messages, came = came, []
                await messages[-1].ack()
                yield [message.data for message in messages]
        finally:
            await subscription.unsubscribe()

    async def create_queue(self, topic: str, *, keyed: bool) -> None:
        config = StreamConfig(name=topic, subjects=[topic], num_replicas=3, storage=StorageType.FILE)
        await self._stream.add_stream(config.evolve(retention=RetentionPolicy.WORK_QUEUE))
        workers = ConsumerConfig(durable_name=WORKERS, ack_policy=AckPolicy.EXPLICIT, max_ack_pending=3_000)
        pushed = workers.evolve(deliver_subject=self._connection.new_inbox(), deliver_group=WORKERS)
        await self._stream.add_consumer(topic, pushed)

    async def work(self, topic: str, handled: Callable[[int], None]) -> None:
        async def handle(message: Msg) -> None:
            await message.ack()
            handled(1)

        await self._stream.subscribe(topic, queue=WORKERS, cb=handle, manual_ack=True, pending_msgs_limit=-1)
        await asyncio.Event().wait()

    async def close(self) -> None:
        await self._connection.close()
