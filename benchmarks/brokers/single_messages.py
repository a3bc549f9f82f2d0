"""Loads of messages that are published one at a time, for brokers that speak Kafka's protocol.

All use librdkafka, PARTITIONS partitions, and keyed messages of SIZE bytes.
"""

import multiprocessing
import random
import struct
import time
from collections.abc import Callable
from multiprocessing.connection import Connection

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

PARTITIONS = 12
SIZE = 200
KEYS = 10_000
HISTORY = "peers-history"
JOBS = "peers-single-jobs"
IN_FLIGHT = 96  # requests while the history is written
REST_S = 5.0  # for background work after that
STEADY_RATE = 2_000
PRODUCERS = 8
WAIT_S = 60.0

CpuSeconds = Callable[[], float]


def write_history(bootstrap: str, count: int, topic: str = HISTORY, partitions: int = PARTITIONS) -> None:
    """Store ``count`` batches of one message each, unless an earlier round has done so."""
    admin = AdminClient({"bootstrap.servers": bootstrap})
    if topic in admin.list_topics(timeout=WAIT_S).topics:
        return
    admin.create_topics([NewTopic(topic, partitions, 3)])[topic].result(WAIT_S)
    # Kafka handles one request of a connection at a time, so acks=all would take very long. Only the result matters.
    producer = Producer({"bootstrap.servers": bootstrap, "batch.num.messages": 1, "linger.ms": 0, "acks": 1})
    for number in range(count):
        producer.produce(topic, bytes(SIZE), b"%d" % (number % KEYS), partition=number % partitions)
        if not (number + 1) % IN_FLIGHT:
            producer.flush(WAIT_S)
    producer.flush(WAIT_S)
    time.sleep(REST_S)


def replay(bootstrap: str, count: int, cpu_s: CpuSeconds) -> tuple[float, float]:
    """Read the history. Return the messages per second, and the brokers' µs per message."""
    consumer = _consumer(bootstrap, HISTORY, {"fetch.queue.backoff.ms": 5})
    consumer.list_topics(HISTORY, WAIT_S)
    before, began, left = cpu_s(), time.monotonic(), count
    consumer.assign([TopicPartition(HISTORY, partition, 0) for partition in range(PARTITIONS)])
    while left:
        left -= len(consumer.consume(min(5_000, left), 1))
        if time.monotonic() > began + WAIT_S:
            raise RuntimeError(f"only {count - left} of {count} messages arrived")
    figures = count / (time.monotonic() - began), (cpu_s() - before) / count * 1e6
    consumer.close()
    return figures


def steady(bootstrap: str, topic: str, seconds: float, cpu_s: CpuSeconds) -> tuple[list[float], float]:
    """Publish STEADY_RATE messages a second from several producers, with the default linger of 5 ms.

    Return the sorted seconds from each scheduled time until a consumer had the message, and the brokers' µs per
    message.
    """
    count = round(STEADY_RATE * seconds)
    ours, theirs = multiprocessing.Pipe()
    arguments = (bootstrap, topic, count, theirs)
    multiprocessing.get_context("spawn").Process(target=_consume, args=arguments, daemon=True).start()
    producers = [Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True}) for _ in range(PRODUCERS)]
    for producer in producers:
        for partition in range(PARTITIONS):
            producer.produce(topic, b"", partition=partition)
    for producer in producers:
        producer.flush(WAIT_S)
    ours.recv()
    before, began = cpu_s(), time.monotonic()
    for number in range(count):
        due = began + number / STEADY_RATE
        if due > time.monotonic():
            time.sleep(max(0.001, due - time.monotonic()))
        value = struct.pack("d", due).ljust(SIZE)
        producers[number % PRODUCERS].produce(topic, value, b"%d" % random.randrange(KEYS))
    latencies = ours.recv()
    used_s = cpu_s() - before
    if len(latencies) < count:
        raise RuntimeError(f"only {len(latencies)} of {count} messages arrived")
    return latencies, used_s / count * 1e6


def _consume(bootstrap: str, topic: str, count: int, pipe: Connection) -> None:
    """Report when the producers' first messages have arrived, and then the latencies of the others."""
    consumer = _consumer(bootstrap, topic, {})
    consumer.assign([TopicPartition(topic, partition, 0) for partition in range(PARTITIONS)])
    latencies: list[float] = []
    greetings = 0
    deadline = time.monotonic() + WAIT_S + count / STEADY_RATE
    while len(latencies) < count and time.monotonic() < deadline:
        message = consumer.poll(1)
        if message is None or message.error():
            continue
        if message.key():
            latencies.append(time.monotonic() - struct.unpack_from("d", message.value())[0])
        elif not message.value():
            greetings += 1
            if greetings == PARTITIONS * PRODUCERS:
                pipe.send(None)
    pipe.send(sorted(latencies))


def _consumer(bootstrap: str, group: str, settings: dict[str, int]) -> Consumer:
    return Consumer({"bootstrap.servers": bootstrap, "group.id": group, "enable.auto.commit": False, **settings})
