"""librdkafka and the SDK's workers in one consumer group."""

import pytest
from confluent_kafka import Consumer

import corgi
from process_cluster import ProcessCluster
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


def test_only_workers_in_partition_order_join_a_kafka_consumer(cluster: ProcessCluster, topic: str) -> None:
    settings = {"group.id": topic, "group.protocol": "consumer", "auto.offset.reset": "earliest"}
    consumer = Consumer({"bootstrap.servers": cluster.kafka, **settings})
    try:
        with corgi.connect_sync(cluster.native) as mq:
            mq.topics.create(topic)
            mq.publish(topic, b"value")
            consumer.subscribe([topic])
            consumer.commit(consumer.poll(PATIENCE_S), asynchronous=False)
            with pytest.raises(corgi.CorgiError, match=r'order="partition".*inconsistent-protocol'):
                mq.run(print, topic, group=topic)
            mq.run(print, topic, group=topic, order="partition", until_idle=True)
    finally:
        consumer.close()
