"""Keyed test records, and reading them back with confluent-kafka."""

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

COUNT = 300


def keys_of(count: int = COUNT) -> list[tuple[bytes, bytes]]:
    return [(f"key-{i % 7}".encode(), f"value-{i}".encode()) for i in range(count)]


def read_by_confluent(servers: str, topic: str, partitions: int, count: int = COUNT) -> list[tuple[bytes, bytes]]:
    consumer = Consumer({"bootstrap.servers": servers, "group.id": "none", "enable.auto.commit": False})
    try:
        consumer.assign([TopicPartition(topic, i, OFFSET_BEGINNING) for i in range(partitions)])
        found: list[tuple[bytes, bytes]] = []
        while len(found) < count:
            messages = consumer.consume(count, 10)
            assert messages
            assert [message.error() for message in messages if message.error()] == []
            found += [(message.key(), message.value()) for message in messages]
        return found
    finally:
        consumer.close()


def by_key(records: list[tuple[bytes, bytes]]) -> dict[bytes, list[bytes]]:
    found: dict[bytes, list[bytes]] = {}
    for key, value in records:
        found.setdefault(key, []).append(value)
    return found
