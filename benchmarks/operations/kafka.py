"""Kafka's protocol, through librdkafka."""

import asyncio
import contextlib
import time

from confluent_kafka import Consumer, Producer, TopicPartition

import corgi
from operations.bench import Bench, case
from operations.calls import SMALL

IN_TRANSACTION = 100  # messages


@case(20_000)
async def kafka(b: Bench, mq: corgi.Corgi, n: int) -> None:
    await mq.topics.create("plain", partitions=6)
    await mq.topics.create("jobs", kind="jobs", partitions=6)
    await asyncio.to_thread(measure, b, n)


def measure(b: Bench, n: int) -> None:
    common = {"bootstrap.servers": b.cluster["kafka"]}
    idempotent = common | {"enable.idempotence": True, "partitioner": "murmur2_random"}
    for name, topic, settings in (
        ("", "plain", common),
        (", idempotent", "plain", idempotent),
        (", jobs", "jobs", idempotent),
    ):
        producer = Producer(settings)
        with b.row(f"kafka produce{name}", n):
            produce(producer, topic, n)
    producer = Producer(common | {"transactional.id": "shop"})
    producer.init_transactions(30)
    with b.row(f"kafka transaction of {IN_TRANSACTION}", n // 1000 + 1):
        for _ in range(n // 1000 + 1):
            producer.begin_transaction()
            produce(producer, "plain", IN_TRANSACTION)
            producer.commit_transaction(30)
    with contextlib.closing(Consumer(common | {"group.id": "readers", "auto.offset.reset": "earliest"})) as consumer:
        consumer.subscribe(["plain"])
        with b.row("kafka consume", 2 * n):
            left = 2 * n
            while left > 0:
                left -= len(consumer.consume(min(left, 1000), 1))
        with b.row("kafka offsets for a time /call", 20):
            for _ in range(20):
                consumer.offsets_for_times([TopicPartition("plain", 0, int(time.time() * 1000) - 1000)], 30)


def produce(producer: Producer, topic: str, messages: int) -> None:
    for i in range(messages):
        producer.produce(topic, SMALL, key=str(i))
        if i % 10_000 == 9_999:  # its queue holds 100,000
            producer.flush(60)
    assert not producer.flush(60)
