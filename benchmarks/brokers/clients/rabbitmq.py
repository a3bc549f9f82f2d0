"""RabbitMQ quorum queue client, using pika's callback API, the fastest of the Python AMQP clients."""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Any

import pika
from pika.adapters.asyncio_connection import AsyncioConnection
from pika.channel import Channel
from pika.connection import Connection
from pika.exceptions import AMQPError
from pika.frame import Method
from pika.spec import Basic, BasicProperties

IN_FLIGHT = 2_000
PREFETCHED = 1_000
CONNECT_S = 2.0
WAIT_S = 30.0
LASTING = BasicProperties(delivery_mode=2)
QUORUM = {"x-queue-type": "quorum", "x-quorum-initial-group-size": 3}


class Client:
    """See ``benchmarks.brokers.client.Client``."""

    retried: tuple[type[Exception], ...] = (AMQPError, TimeoutError, OSError)

    def __init__(self, addresses: Sequence[str]) -> None:
        self._addresses = list(addresses)
        self._channel: Channel | None = None
        self._unconfirmed: set[int] = set()
        self._sent = 0
        self._refused = False
        self._heard = asyncio.Event()

    @classmethod
    async def connect(cls, addresses: Sequence[str]) -> Client:
        client = cls(addresses)
        await client._open()
        return client

    async def _open(self) -> Channel:
        """Return the channel. If it was lost, reconnect to the next node."""
        if self._channel is not None and self._channel.is_open:
            return self._channel
        opened: asyncio.Future[Channel] = asyncio.get_running_loop().create_future()

        def fail(_: object, error: BaseException) -> None:
            self._heard.set()
            if not opened.done():
                opened.set_exception(AMQPError(str(error)))

        def open_channel(connection: Connection) -> None:
            connection.channel(on_open_callback=give)

        def give(channel: Channel) -> None:
            if not opened.done():
                opened.set_result(channel)

        host, port = self._addresses[0].split(":")
        self._addresses.append(self._addresses.pop(0))  # rotate for the next attempt
        parameters = pika.ConnectionParameters(host, int(port), blocked_connection_timeout=WAIT_S)
        AsyncioConnection(parameters, open_channel, on_open_error_callback=fail, on_close_callback=fail)
        self._channel = await asyncio.wait_for(opened, CONNECT_S)
        self._unconfirmed.clear()
        self._sent, self._refused = 0, False
        self._channel.confirm_delivery(self._confirm)
        return self._channel

    def _confirm(self, frame: Method[Any]) -> None:
        told = frame.method
        self._refused |= not isinstance(told, Basic.Ack)
        if told.multiple:
            self._unconfirmed = {tag for tag in self._unconfirmed if tag > told.delivery_tag}
        else:
            self._unconfirmed.discard(told.delivery_tag)
        self._heard.set()

    async def _until_at_most(self, in_flight: int, wait_s: float) -> None:
        while len(self._unconfirmed) > in_flight:
            self._heard.clear()
            await asyncio.wait_for(self._heard.wait(), wait_s)
            if self._refused or self._channel is None or not self._channel.is_open:
                await self.close()  # a channel that hit a dead leader may keep failing
                raise AMQPError("not confirmed")

    async def create(self, topic: str, partitions: int) -> None:
        channel = await self._open()
        declared = asyncio.Event()
        channel.queue_declare(topic, durable=True, arguments=QUORUM, callback=lambda _: declared.set())
        await asyncio.wait_for(declared.wait(), WAIT_S)

    async def delete(self, topic: str) -> None:
        channel = await self._open()
        deleted = asyncio.Event()
        channel.queue_delete(topic, callback=lambda _: deleted.set())
        await asyncio.wait_for(deleted.wait(), WAIT_S)

    async def leader(self, topic: str) -> str:
        """A queue's leader is the node on which it was declared."""
        return self._addresses[-1]

    async def publish(self, topic: str, values: Sequence[bytes], until: float) -> int:
        count = 0
        while time.monotonic() < until:
            for value in values:
                if len(self._unconfirmed) >= IN_FLIGHT:
                    await self._until_at_most(IN_FLIGHT * 9 // 10, WAIT_S)
                self._put(topic, value)
            count += len(values)
        await self._until_at_most(0, WAIT_S)
        return count

    def _put(self, topic: str, value: bytes) -> None:
        assert self._channel is not None
        self._channel.basic_publish("", topic, value, LASTING)
        self._sent += 1
        self._unconfirmed.add(self._sent)

    async def publish_one(self, topic: str, value: bytes) -> None:
        await self._open()
        self._put(topic, value)
        await self._until_at_most(0, 1.0)

    async def batches(self, topic: str, count: int) -> AsyncGenerator[list[bytes]]:
        channel = await self._open()
        came: list[bytes] = []
        last = 0
        some = asyncio.Event()

        def take(_: Channel, method: Basic.Deliver, __: BasicProperties, body: bytes) -> None:
            nonlocal last
            came.append(body)
            last = method.delivery_tag or 0
            some.set()

        channel.basic_qos(prefetch_count=PREFETCHED)
        channel.basic_consume(topic, take)
        while True:
            try:
                await asyncio.wait_for(some.wait(), 1)
            except TimeoutError:
                yield []
                continue
            some.clear()
            values, came = came, []
            channel.basic_ack(last, multiple=True)
            yield values

    async def create_queue(self, topic: str, *, keyed: bool) -> None:
        await self.create(topic, 1)

    async def work(self, topic: str, handled: Callable[[int], None]) -> None:
        def handle(channel: Channel, method: Basic.Deliver, _: BasicProperties, __: bytes) -> None:
            if channel.is_open:
                channel.basic_ack(method.delivery_tag or 0)
                handled(1)

        channel = await self._open()
        channel.basic_qos(prefetch_count=PREFETCHED)
        channel.basic_consume(topic, handle)
        await asyncio.Event().wait()

    async def close(self) -> None:
        if self._channel is not None and self._channel.is_open:
            self._channel.connection.close()
        self._channel = None
