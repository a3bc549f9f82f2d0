"""Real consumers with fetch sessions (KIP-227) and with a rack (KIP-392), while nodes and topics go away."""

import json
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long

TOPIC = "orders"


def test_librdkafka_reads_from_its_rack_until_that_node_dies(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path, groups=1, kafka_port=0) as cluster:
        servers = {"bootstrap.servers": cluster.kafka, "enable.sparse.connections": False}
        admin = AdminClient(servers)
        admin.create_topics([NewTopic(TOPIC, 1, 3)])[TOPIC].result(PATIENCE_S)
        follower = admin.list_topics(TOPIC, PATIENCE_S).topics[TOPIC].partitions[0].leader % 3 + 1
        sources = [-1]
        values = []

        def note_source(statistics: str) -> None:
            partitions = json.loads(statistics)["topics"].get(TOPIC, {}).get("partitions", {})
            sources.append(partitions.get("0", {}).get("broker", -1))

        def poll() -> None:
            message = consumer.poll(0.05)
            if message is not None and not message.error():
                values.append(message.value())

        def pass_through(value: bytes) -> None:
            producer.produce(TOPIC, value)
            eventually_sync(lambda: poll() or value in values)

        producer = Producer(servers | {"enable.idempotence": True})
        settings = {"group.id": "g", "client.rack": f"host-{follower}", "enable.auto.commit": False}
        consumer = Consumer(servers | settings | {"statistics.interval.ms": 100, "stats_cb": note_source})
        try:
            consumer.assign([TopicPartition(TOPIC, 0, 0)])
            eventually_sync(lambda: poll() or sources[-1] == follower)
            pass_through(b"near")
            assert sources[-1] == follower
            cluster.kill(follower)
            pass_through(b"far")
            assert producer.flush(PATIENCE_S) == 0
        finally:
            consumer.close()
        assert values == [b"near", b"far"]
