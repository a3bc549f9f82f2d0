"""Client for Kafka and Kafka-compatible brokers, using librdkafka (confluent-kafka)."""

import asyncio
import secrets
import threading
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Any

from benchmarks.brokers.client import FAILING_ONE_IN
from confluent_kafka import AcknowledgeType, Consumer, KafkaError, KafkaException, Message, Producer, ShareConsumer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic, ResourceType

WAIT_S = 60
AT_ONCE = 10_000
BACKLOG_BATCHES = {"linger.ms": 100, "batch.num.messages": 500}


class Client:
    """See ``benchmarks.brokers.client.Client``."""

    retried: tuple[type[Exception], ...] = (KafkaException,)

    def __init__(self, addresses: Sequence[str]) -> None:
        self._common: dict[str, Any] = {
            "bootstrap.servers": ",".join(addresses),
            "reconnect.backoff.max.ms": 1000,
            "log_level": 0,
        }
        self._administrator = AdminClient(self._common)
        # A new producer waits about 500 ms before it asks for its producer id, so none starts during a measurement.
        durable = {**self._common, "acks": "all", "enable.idempotence": True}
        self._bulk = Producer({**durable, "linger.ms": 5, "delivery.report.only.error": True})
        self._prompt = Producer({**durable, "linger.ms": 0})
        self._backlog = Producer({**durable, **BACKLOG_BATCHES, "delivery.report.only.error": True})
        self._failed: list[KafkaError] = []

    @classmethod
    async def connect(cls, addresses: Sequence[str]) -> Client:
        return cls(addresses)

    async def create(self, topic: str, partitions: int) -> None:
        self._administrator.create_topics([NewTopic(topic, partitions, 3)])[topic].result(WAIT_S)

    async def delete(self, topic: str) -> None:
        self._administrator.delete_topics([topic])[topic].result(WAIT_S)

    async def leader(self, topic: str) -> str:
        told = self._administrator.list_topics(topic, WAIT_S)
        broker = told.brokers[told.topics[topic].partitions[0].leader]
        return f"{broker.host}:{broker.port}"

    async def publish(self, topic: str, values: Sequence[bytes], until: float) -> int:
        producer, count = self._bulk, 0
        while time.monotonic() < until:
            for value in values:
                while True:
                    try:
                        producer.produce(topic, value, on_delivery=self._note)
                        break
                    except BufferError:
                        producer.poll(0.01)
            producer.poll(0)
            count += len(values)
        if producer.flush(WAIT_S) or self._failed:
            raise RuntimeError(f"not every message was acknowledged: {self._failed[:1]}")
        return count

    async def fill(self, topic: str, value: bytes, count: int, partitions: int) -> None:
        """Store the same backlog in every broker: ``count`` messages, spread evenly, in batches of one size.

        A share consumer acquires whole batches, whose size would otherwise depend on how fast the broker took them.
        """
        for number in range(count):
            while True:
                try:
                    self._backlog.produce(topic, value, partition=number % partitions)
                    break
                except BufferError:
                    self._backlog.poll(0.01)
        if self._backlog.flush(WAIT_S):
            raise RuntimeError("not every message was acknowledged")

    def _note(self, error: KafkaError | None, _message: Message) -> None:
        if error is not None:
            self._failed.append(error)

    async def publish_one(self, topic: str, value: bytes, partition: int = -1) -> None:
        outcome: list[KafkaError | None] = []
        self._prompt.produce(topic, value, partition=partition, on_delivery=lambda error, _: outcome.append(error))
        while not outcome:
            self._prompt.poll(1)
        if outcome[0] is not None:
            raise KafkaException(outcome[0])

    async def batches(self, topic: str, count: int) -> AsyncGenerator[list[bytes]]:
        group = f"{topic}-{secrets.token_hex(4)}"  # a new one, so that a topic can be read again
        settings = {"group.id": group, "auto.offset.reset": "earliest", "fetch.queue.backoff.ms": 10}
        consumer = Consumer({**self._common, **settings})
        consumer.subscribe([topic])
        try:
            while True:
                messages = [one for one in consumer.consume(max(1, min(AT_ONCE, count)), 1) if one.error() is None]
                count -= len(messages)
                yield [message.value() or b"" for message in messages]
        finally:
            consumer.close()

    async def create_queue(self, topic: str, *, keyed: bool) -> None:
        await self.create(topic, 3)
        await self.new_share_group(topic)

    async def new_share_group(self, name: str = "") -> str:
        """Configure a share group that starts at the oldest message, and return its name."""
        name = name or f"peers-{secrets.token_hex(4)}"
        entry = ConfigEntry("share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET)
        group = ConfigResource(ResourceType.GROUP, name, incremental_configs=[entry])
        self._administrator.incremental_alter_configs([group])[group].result(WAIT_S)
        return name

    async def work_with_failures(self, topic: str, handled: Callable[[int], None]) -> None:
        await self.work(topic, handled, failing=True)

    async def work(self, topic: str, handled: Callable[[int], None], group: str = "", *, failing: bool = False) -> None:
        """Poll in a thread: a share consumer fetches only while it is polled, and the workers must not take turns."""
        loop, stop = asyncio.get_running_loop(), threading.Event()
        count = 0

        def handle(_job: Message) -> None:
            nonlocal count
            count += 1

        def poll() -> None:
            nonlocal count
            settings = {"group.id": group or topic, "share.acknowledgement.mode": "explicit", "max.poll.records": 1_000}
            with ShareConsumer({**self._common, **settings, "fetch.wait.max.ms": 10}) as consumer:
                consumer.subscribe([topic])
                while not stop.is_set():
                    messages = [one for one in consumer.poll(0.1) if one.error() is None]
                    if failing:
                        messages = _release_some(consumer, messages)
                    for message in messages:
                        handle(message)
                        consumer.acknowledge(message)
                    loop.call_soon_threadsafe(handled, count)
                    count = 0

        polling = asyncio.ensure_future(asyncio.to_thread(poll))
        try:
            await asyncio.shield(polling)
        finally:
            stop.set()
            await polling

    async def close(self) -> None:
        self._prompt.purge()


def _release_some(consumer: ShareConsumer, messages: list[Message]) -> list[Message]:
    """Release the first delivery of one message in FAILING_ONE_IN, and return the others."""
    kept = []
    for message in messages:
        if (message.offset() or 0) % FAILING_ONE_IN or message.delivery_count() != 1:
            kept.append(message)
        else:
            consumer.acknowledge(message, AcknowledgeType.RELEASE)
    return kept
