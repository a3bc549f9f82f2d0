"""Helpers for tests of consumer groups with real Kafka clients."""

import asyncio

from confluent_kafka import Producer

from corgi.client.corgi import connect
from process_cluster import ProcessCluster
from waiting import PATIENCE_S

PARTITIONS = 3


def publish(servers: str, topic: str, values: range) -> None:
    producer = Producer({"bootstrap.servers": servers, "retry.backoff.ms": 100})
    for value in values:
        producer.produce(topic, str(value).encode(), partition=value % PARTITIONS)
    assert producer.flush(PATIENCE_S) == 0


def coordinator_of(cluster: ProcessCluster, group: str) -> int:
    async def find() -> int:
        async with connect(cluster.native) as mq:
            (summary,) = [one for one in await mq.groups.list() if one.name == group]
            return int(summary.coordinator)

    return asyncio.run(find())
