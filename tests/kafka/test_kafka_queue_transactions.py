"""Transactions of a real Kafka producer on a topic with queues."""

import pytest
from confluent_kafka import Consumer, Producer, ShareConsumer

import corgi
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long

KEYS = (b"a", b"b", b"c", b"d")


@pytest.fixture
def mq(cluster, topic):
    """A client, after transactions 0 and 2 have aborted and transaction 1 has committed."""
    with corgi.connect_sync(cluster.native, request_timeout=PATIENCE_S) as mq:
        mq.topics.create(topic, partitions=3, queues=True, delays=True)
        settings = {"transactional.id": topic, "partitioner": "murmur2_random"}
        producer = Producer({"bootstrap.servers": cluster.kafka, **settings})
        producer.init_transactions(PATIENCE_S)
        for number in range(3):
            producer.begin_transaction()
            for key in KEYS:
                producer.produce(topic, b"%d" % number, key=key)
            assert producer.flush(PATIENCE_S) == 0
            (producer.commit_transaction if number == 1 else producer.abort_transaction)(PATIENCE_S)
        yield mq


def test_workers_get_only_committed_jobs(mq, topic):
    assert mq.queues.stats(topic, group=topic).ready == len(KEYS)
    jobs = []
    with mq.receiver(topic, group=topic) as receiver:
        while len(jobs) < len(KEYS):
            for job in receiver.receive(10, PATIENCE_S):
                jobs.append((job.key, job.value))
                job.ack()
    assert sorted(jobs) == [(key, b"1") for key in KEYS]
    eventually_sync(lambda: not any(unit.lag for unit in mq.groups.describe(topic).units))


def test_share_group_reads_committed_jobs_by_default(cluster, mq, topic):
    mq.groups.create(topic, topic)  # the group then starts at the first message
    consumer = ShareConsumer({"bootstrap.servers": cluster.kafka, "group.id": topic})
    consumer.subscribe([topic])
    jobs = []

    def has_all():
        jobs.extend((message.key(), message.value()) for message in consumer.poll(0.1))
        return len(jobs) >= len(KEYS)

    try:
        eventually_sync(has_all)
    finally:
        consumer.close()
    assert sorted(jobs) == [(key, b"1") for key in KEYS]


def test_kafka_readers_wait_in_the_gap_before_an_open_transaction(cluster, topic):
    with corgi.connect_sync(cluster.native, request_timeout=PATIENCE_S) as mq:
        cleanup = {"cleanup": "settled", "cleanup_groups": ["workers"], "min_compaction_lag_ms": 0}
        mq.topics.create(topic, partitions=1, queues=True, **cleanup)
        mq.groups.create(f"{topic}-share", topic)
        mq.publish(topic, b"unfinished", key="held")
        mq.publish(topic, b"finished", key="done")
        producer = Producer({"bootstrap.servers": cluster.kafka, "transactional.id": topic})
        producer.init_transactions(PATIENCE_S)
        producer.begin_transaction()
        producer.produce(topic, b"late", key=b"other")
        assert producer.flush(PATIENCE_S) == 0
        mq.queues.purge(topic, "done", group="workers")
        eventually_sync(lambda: b"finished" not in [one.value for one in mq.replay(topic, read="uncommitted")])

    settings = {"bootstrap.servers": cluster.kafka}
    consumer = Consumer(settings | {"group.id": topic, "auto.offset.reset": "earliest"})
    sharer = ShareConsumer(settings | {"group.id": f"{topic}-share"})
    consumed, shared = [], []

    def both_have(*values):
        consumed.extend(message.value() for message in consumer.consume(10, 0.05))
        shared.extend(message.value() for message in sharer.poll(0.05))
        return consumed == shared == list(values)

    try:
        consumer.subscribe([topic])
        sharer.subscribe([topic])
        eventually_sync(lambda: both_have(b"unfinished"))
        producer.commit_transaction(PATIENCE_S)
        eventually_sync(lambda: both_have(b"unfinished", b"late"))
    finally:
        consumer.close()
        sharer.close()
