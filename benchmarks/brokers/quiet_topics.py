"""A load of many quiet topics, of which each of several librdkafka consumer groups reads some."""

import secrets
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, NewTopic

TOPICS = tuple(f"peers-quiet-{number}" for number in range(100))
PARTITIONS = 6
GROUPS = 20
SUBSCRIBED = 15  # topics per group
READERS = GROUPS * SUBSCRIBED // len(TOPICS)  # of each topic
RATE = 100
SIZE = 200
WAIT_S = 60.0


class Group:
    """A consumer group of one member, which counts the messages that have this round's ``key``."""

    def __init__(self, number: int, key: bytes) -> None:
        self._topics = [TOPICS[(number * SUBSCRIBED + index) % len(TOPICS)] for index in range(SUBSCRIBED)]
        self._key = key
        self.partitions_read: set[tuple[str, int]] = set()
        self.received = 0

    def consume(self, bootstrap: str, stop: threading.Event) -> None:
        settings = {"group.id": secrets.token_hex(8), "auto.offset.reset": "earliest", "enable.partition.eof": True}
        consumer = Consumer({"bootstrap.servers": bootstrap, **settings})
        consumer.subscribe(self._topics)
        while not stop.is_set():
            if (message := consumer.poll(0.5)) is None:
                continue
            if message.error():
                self.partitions_read.add((message.topic(), message.partition()))
            elif message.key().startswith(self._key):
                self.received += 1
        consumer.close()


def measure(bootstrap: str, seconds: float, cpu_s: Callable[[], float]) -> tuple[float, float]:
    """Return the cores that the brokers use while nothing is published, and then at RATE messages a second."""
    _create_topics(bootstrap)
    key, stop = secrets.token_bytes(4), threading.Event()
    groups = [Group(number, key) for number in range(GROUPS)]
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True})
    for topic in TOPICS:
        producer.produce(topic, b"", b"first")
    producer.flush(WAIT_S)
    with ThreadPoolExecutor(GROUPS) as threads:
        try:
            for group in groups:
                threads.submit(group.consume, bootstrap, stop)
            _wait(lambda: all(len(group.partitions_read) >= SUBSCRIBED * PARTITIONS for group in groups), "join")
            idle = _cores(cpu_s, lambda: time.sleep(seconds / 2))
            return idle, _cores(cpu_s, lambda: _publish(producer, key, round(RATE * seconds), groups))
        finally:
            stop.set()


def _create_topics(bootstrap: str) -> None:
    admin = AdminClient({"bootstrap.servers": bootstrap})
    if TOPICS[0] not in admin.list_topics(timeout=WAIT_S).topics:
        for created in admin.create_topics([NewTopic(topic, PARTITIONS, 3) for topic in TOPICS]).values():
            created.result(WAIT_S)


def _publish(producer: Producer, key: bytes, count: int, groups: Sequence[Group]) -> None:
    began = time.monotonic()
    for number in range(count):
        time.sleep(max(0.0, began + number / RATE - time.monotonic()))
        producer.produce(secrets.choice(TOPICS), bytes(SIZE), key + b"%d" % number)
    _wait(lambda: sum(group.received for group in groups) >= count * READERS, "receive all messages")


def _cores(cpu_s: Callable[[], float], work: Callable[[], None]) -> float:
    before, began = cpu_s(), time.monotonic()
    work()
    return (cpu_s() - before) / (time.monotonic() - began)


def _wait(condition: Callable[[], bool], action: str) -> None:
    deadline = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError(f"the consumers did not {action} within {WAIT_S:.0f} s")
        time.sleep(0.02)
