"""Tables that librdkafka writes and administers with its defaults."""

import pytest
from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewPartitions

import corgi
from process_cluster import ProcessCluster
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


def test_table_of_librdkafka_is_readable_and_cannot_grow(cluster: ProcessCluster, topic: str) -> None:
    values = {b"customer %d" % number: b"address %d" % number for number in range(40)}
    with corgi.connect_sync(cluster.native) as mq:
        mq.topics.create(topic, kind="table", partitions=6)
        producer = Producer({"bootstrap.servers": cluster.kafka})
        for key, value in values.items():
            producer.produce(topic, value, key)
        assert producer.flush(PATIENCE_S) == 0
        assert {key: message.value for key in values if (message := mq.get(topic, key))} == values
    admin = AdminClient({"bootstrap.servers": cluster.kafka})
    for validate_only in (True, False):
        growth = admin.create_partitions([NewPartitions(topic, 7)], validate_only=validate_only)
        with pytest.raises(KafkaException, match=r"POLICY_VIOLATION.*copy it into a new topic"):
            growth[topic].result(PATIENCE_S)
