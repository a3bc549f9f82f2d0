"""Coordinator failover in a group of Kafka clients: the members continue without rejoining."""

import asyncio
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer

from corgi.client.corgi import connect
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long

GROUPS = 4
COUNT = 60


async def coordinator_of(cluster: ProcessCluster, group: str) -> tuple[int, int]:
    """Return (node, generation)."""
    async with connect(cluster.native) as mq:
        described = await mq.groups.describe(group)
        (summary,) = [one for one in await mq.groups.list() if one.name == group]
        return summary.coordinator, described.epoch


def publish(servers: str, topic: str) -> None:
    producer = Producer({"bootstrap.servers": servers, "retry.backoff.ms": 100})
    for i in range(COUNT):
        producer.produce(topic, value=str(i).encode(), partition=i % 3)
    assert producer.flush(PATIENCE_S) == 0


def poll(consumers: list[Consumer], wait_s: float = 0.05) -> int:
    """Poll each consumer once, and return the number of messages."""
    return sum(not message.error() for consumer in consumers for message in consumer.consume(COUNT, wait_s))


def read(consumers: list[Consumer], count: int) -> int:
    counts = []

    def complete() -> bool:
        counts.append(poll(consumers))
        return sum(counts) >= count

    eventually_sync(complete)
    return sum(counts)


def shares(consumers: list[Consumer]) -> list[int]:
    poll(consumers)
    return sorted(len(consumer.assignment()) for consumer in consumers)


def test_members_survive_a_coordinator_failover(tmp_path: Path) -> None:
    topic = "journeys"
    with ProcessCluster(tmp_path / "cluster", nodes=3, groups=GROUPS, kafka_port=0) as cluster:
        publish(cluster.kafka, topic)
        settings = {
            "bootstrap.servers": cluster.kafka, "group.id": topic, "auto.offset.reset": "earliest",
            "enable.auto.commit": False, "session.timeout.ms": 120_000, "heartbeat.interval.ms": 300,
            "reconnect.backoff.max.ms": 500,
        }  # fmt: skip
        consumers = [Consumer(settings), Consumer(settings)]
        try:
            moves: list[int] = []
            for consumer in consumers:
                consumer.subscribe([topic], on_assign=lambda *_: moves.append(1))
            assert read(consumers, COUNT) == COUNT
            eventually_sync(lambda: shares(consumers) == [1, 2])
            node, generation = asyncio.run(coordinator_of(cluster, topic))
            moves.clear()
            cluster.kill(node)
            publish(cluster.kafka, topic)
            assert read(consumers, COUNT) >= COUNT
            for consumer in consumers:
                consumer.commit(asynchronous=False)
            assert poll(consumers, 1.0) == 0
            after, generation_after = asyncio.run(coordinator_of(cluster, topic))
            assert after != node
            assert generation_after == generation
            assert moves == []
        finally:
            for consumer in consumers:
                consumer.close()
