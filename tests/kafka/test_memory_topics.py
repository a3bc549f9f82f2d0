"""In-memory topics through Kafka clients: created and described with a Corgi-specific key, and used like any topic."""

from typing import Any

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic, ResourceType

from corgi.client.corgi import connect
from process_cluster import ProcessCluster
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

PARTITIONS = 3


def result(futures: dict[Any, Any]) -> Any:
    """Return the only result."""
    (future,) = futures.values()
    return future.result(PATIENCE_S)


@pytest.fixture
def made(cluster: ProcessCluster, topic: str) -> str:
    """An in-memory topic."""
    admin = AdminClient({"bootstrap.servers": cluster.kafka})
    new = NewTopic(topic, PARTITIONS, replication_factor=3, config={"corgi.durability": "memory"})
    result(admin.create_topics([new]))
    return topic


def configs(admin: AdminClient, topic: str) -> dict[str, str]:
    found = result(admin.describe_configs([ConfigResource(ResourceType.TOPIC, topic)]))
    return {key: entry.value for key, entry in found.items()}


def change(admin: AdminClient, topic: str, key: str, value: str) -> None:
    entry = ConfigEntry(key, value, incremental_operation=AlterConfigOpType.SET)
    result(admin.incremental_alter_configs([ConfigResource(ResourceType.TOPIC, topic, incremental_configs=[entry])]))


async def test_durability_is_reported_and_immutable(cluster: ProcessCluster, made: str) -> None:
    admin = AdminClient({"bootstrap.servers": cluster.kafka})
    found = configs(admin, made)
    assert (found["corgi.durability"], found["flush.messages"]) == ("memory", str(2**63 - 1))
    async with connect(cluster.native) as mq:
        assert (await mq.topics.describe(made)).config == {"durability": "memory"}
    with pytest.raises(KafkaException, match="cannot be changed after its creation"):
        change(admin, made, "corgi.durability", "fsync")
    change(admin, made, "corgi.durability", "memory")
    change(admin, made, "retention.ms", "60000")
    # The older request replaces the whole configuration: omitted keys revert to their defaults, except this one.
    with pytest.warns(DeprecationWarning, match="alter_configs"):
        altered = admin.alter_configs([ConfigResource(ResourceType.TOPIC, made, {"cleanup.policy": "compact"})])
    result(altered)
    found = configs(admin, made)
    assert (found["corgi.durability"], found["retention.ms"], found["cleanup.policy"]) == ("memory", "-1", "compact")


def test_default_is_synced_and_invalid_durability_is_refused(cluster: ProcessCluster, topic: str) -> None:
    admin = AdminClient({"bootstrap.servers": cluster.kafka})
    with pytest.raises(KafkaException, match=r"corgi\.durability must be fsync or memory"):
        result(admin.create_topics([NewTopic(topic, 1, config={"corgi.durability": "tape"})]))
    result(admin.create_topics([NewTopic(topic, 1)]))
    found = configs(admin, topic)
    assert (found["corgi.durability"], found["flush.messages"]) == ("fsync", "1")


def test_group_consumes_a_memory_topic(cluster: ProcessCluster, made: str) -> None:
    producer = Producer({"bootstrap.servers": cluster.kafka, "enable.idempotence": True, "linger.ms": 0})
    partitions = producer.list_topics(made, PATIENCE_S).topics[made].partitions
    assert {partition.leader for partition in partitions.values()} <= {1, 2, 3}
    for value in range(30):
        producer.produce(made, str(value).encode(), partition=value % PARTITIONS)
    assert producer.flush(PATIENCE_S) == 0
    consumer = Consumer(
        {
            "bootstrap.servers": cluster.kafka,
            "group.id": f"group-{made}",
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
        }
    )
    try:
        consumer.subscribe([made])
        found: list[int] = []
        while len(found) < 30:
            message = consumer.poll(PATIENCE_S)
            assert message is not None
            assert message.error() is None
            found.append(int(message.value()))
        assert sorted(found) == list(range(30))
        consumer.commit(asynchronous=False)
        places = consumer.committed([TopicPartition(made, number) for number in range(PARTITIONS)], PATIENCE_S)
        assert [place.offset for place in places] == [10] * PARTITIONS
    finally:
        consumer.close()


def test_only_transactions_with_a_memory_topic_are_refused(cluster: ProcessCluster, made: str, topic: str) -> None:
    sure = f"{topic}-sure"
    admin = AdminClient({"bootstrap.servers": cluster.kafka})
    result(admin.create_topics([NewTopic(sure, PARTITIONS)]))
    producer = Producer({"bootstrap.servers": cluster.kafka, "transactional.id": made, "linger.ms": 0})
    producer.init_transactions(PATIENCE_S)
    producer.begin_transaction()
    producer.produce(sure, b"lost", partition=0)
    producer.produce(made, b"lost", partition=0)
    with pytest.raises(KafkaException) as caught:
        producer.commit_transaction(PATIENCE_S)
    assert caught.value.args[0].code() != KafkaError._TIMED_OUT
    assert caught.value.args[0].txn_requires_abort()
    producer.abort_transaction(PATIENCE_S)
    producer.begin_transaction()
    producer.produce(sure, b"there", partition=1)
    producer.commit_transaction(PATIENCE_S)
