"""Unmodified Kafka clients against three nodes. Each of them, and Corgi's SDK, reads what the others publish."""

import asyncio
import time
from typing import Any

import aiokafka
import pytest
from confluent_kafka import Producer, ShareConsumer
from confluent_kafka.admin import AdminClient, NewTopic
from keyed_records import COUNT, by_key, keys_of, read_by_confluent

from corgi.client.blocking.corgi import connect as connect_sync
from corgi.client.corgi import connect
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long

CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]


def publish_by_confluent(servers: str, topic: str, codec: str = "none", **more: Any) -> list[tuple[int, int]]:
    """Publish with confluent-kafka, and return (partition, offset) of each record."""
    told: list[tuple[int, int]] = []
    failed: list[Any] = []

    def done(error: Any, message: Any) -> None:
        (failed if error else told).append(error or (message.partition(), message.offset()))

    producer = Producer({"bootstrap.servers": servers, "compression.codec": codec, "linger.ms": 5, **more})
    for key, value in keys_of():
        producer.produce(topic, key=key, value=value, headers=[("h", b"1")], on_delivery=done)
    assert producer.flush(PATIENCE_S) == 0
    assert failed == []
    return told


@pytest.mark.parametrize("codec", CODECS)
def test_librdkafka_publishes_and_reads(cluster: ProcessCluster, topic: str, codec: str) -> None:
    told = publish_by_confluent(cluster.kafka, topic, codec)
    assert len(set(told)) == COUNT
    assert by_key(read_by_confluent(cluster.kafka, topic, 3)) == by_key(keys_of())


@pytest.mark.smoke("kafka client")
async def test_librdkafka_and_the_sdk_read_each_others_messages(cluster: ProcessCluster, topic: str) -> None:
    async with connect(cluster.native) as mq:
        await mq.topics.create(topic, partitions=3)
        await asyncio.to_thread(
            publish_by_confluent,
            cluster.kafka,
            topic,
            "lz4",
            **{"enable.idempotence": True, "partitioner": "murmur2_random"},
        )
        found = []
        async with asyncio.timeout(PATIENCE_S), mq.subscribe(topic, start="earliest") as messages:
            async for message in messages:
                assert message.headers == (("h", b"1"),)
                found.append((message.key, message.value))
                if len(found) == COUNT:
                    break
        assert by_key(found) == by_key(keys_of())
        for key, value in keys_of():
            mq.publish_nowait(topic, value, key=key)
        await mq.flush()
    everything = await asyncio.to_thread(read_by_confluent, cluster.kafka, topic, 3, 2 * COUNT)
    assert by_key(everything) == {key: values * 2 for key, values in by_key(keys_of()).items()}


async def test_traces_name_kafkas_clients(cluster: ProcessCluster, topic: str) -> None:
    async with asyncio.timeout(PATIENCE_S), connect(cluster.native) as mq:
        await mq.topics.create(topic, queues=True)  # waits until the cluster reaches the required feature level
        words = {"client.id": "web-3", "enable.idempotence": True, "partitioner": "murmur2_random"}
        await asyncio.to_thread(publish_by_confluent, cluster.kafka, topic, **words)
        while not (told := (await mq.trace(topic, limit=1))[0].events[0]).by:
            continue  # the client name is still being replicated in another Paxos group
    assert (told.kind, told.by) == ("published", "web-3")
    assert told.node in (1, 2, 3)


async def test_any_node_describes_share_group_members(cluster: ProcessCluster, topic: str) -> None:
    async with asyncio.timeout(PATIENCE_S), connect(cluster.native) as mq:
        await mq.topics.create(topic, queues=True)
        groups = [f"{topic}-app-{number}" for number in range(3)]  # coordinated by different nodes
        words = {"bootstrap.servers": cluster.kafka, "client.id": "worker-7"}
        consumers = [ShareConsumer({**words, "group.id": group}) for group in groups]
        try:
            for consumer in consumers:
                consumer.subscribe([topic])
            await mq.publish(topic, b"x", key="a")
            for consumer in consumers:
                while not await asyncio.to_thread(consumer.poll, 1):
                    continue
            listed = {one.name: one for one in await mq.groups.list()}
            assert [(listed[group].kind, listed[group].members, listed[group].topics) for group in groups] == [
                ("share", 1, (topic,))
            ] * 3
            [traced] = await mq.trace(topic)
            assert [event.kind for event in traced.events[:4]] == ["published", "given", "given", "given"]
            assert all(event.by.startswith("worker-7/") for event in traced.events[1:])
        finally:
            for consumer in consumers:
                await asyncio.to_thread(consumer.close)


@pytest.mark.parametrize("codec", CODECS)
async def test_aiokafka_publishes_and_reads(cluster: ProcessCluster, topic: str, codec: str) -> None:
    async with asyncio.timeout(PATIENCE_S):
        compression = None if codec == "none" else codec
        producer = aiokafka.AIOKafkaProducer(
            bootstrap_servers=cluster.kafka, enable_idempotence=True, compression_type=compression
        )
        await producer.start()
        try:
            sent = [await producer.send(topic, key=key, value=value) for key, value in keys_of()]
            assert len({(one.partition, one.offset) for one in await asyncio.gather(*sent)}) == COUNT
        finally:
            await producer.stop()
        consumer = aiokafka.AIOKafkaConsumer(bootstrap_servers=cluster.kafka, auto_offset_reset="earliest")
        await consumer.start()
        try:
            consumer.assign([aiokafka.TopicPartition(topic, i) for i in range(3)])
            found = []
            while len(found) < COUNT:
                message = await consumer.getone()
                found.append((message.key, message.value))
        finally:
            await consumer.stop()
    assert by_key(found) == by_key(keys_of())


def test_idempotent_producer_survives_a_recreated_topic(cluster: ProcessCluster, topic: str) -> None:
    """The producer continues its sequence numbers, but the new partition has no state for it."""
    producer = Producer({"bootstrap.servers": cluster.kafka, "enable.idempotence": True})

    def publish(value: bytes) -> str | None:
        told: list[Any] = []
        producer.produce(topic, value, partition=0, on_delivery=lambda error, _: told.append(error))
        assert producer.flush(PATIENCE_S) == 0
        return told[0] and told[0].name()

    with connect_sync(cluster.native) as mq:
        mq.topics.create(topic, partitions=1)
        assert [publish(b"old") for _ in range(3)] == [None] * 3
        mq.topics.delete(topic)
        mq.topics.create(topic, partitions=1)
        assert [publish(b"new") for _ in range(3)] == [None] * 3
        assert [message.value for message in mq.replay(topic)] == [b"new"] * 3


@pytest.mark.parametrize("reconnects", [False, True])
def test_idempotent_producer_sends_while_its_topic_is_deleted(
    cluster: ProcessCluster, topic: str, reconnects: bool
) -> None:
    """For librdkafka, an unknown producer would be fatal, because the batches have been retried."""
    settings = {"enable.idempotence": True, "allow.auto.create.topics": False, "batch.num.messages": 1}
    producer = Producer({"bootstrap.servers": cluster.kafka, "topic.metadata.refresh.interval.ms": 100, **settings})
    errors: list[Any] = []
    values = [b"%d" % number for number in range(10)]
    with connect_sync(cluster.native) as mq:
        mq.topics.create(topic, partitions=1)
        producer.produce(topic, b"old", partition=0)
        assert producer.flush(PATIENCE_S) == 0
        mq.topics.delete(topic)
        for value in values:
            producer.produce(topic, value, partition=0, on_delivery=lambda error, _: errors.append(error))
        producer.poll(0.5)
        if reconnects:
            cluster.kill(1, 2, 3)
            cluster.start_nodes(cluster.nodes)
        mq.topics.create(topic, partitions=1)
        assert producer.flush(PATIENCE_S) == 0
        assert errors == [None] * len(values)
        assert [message.value for message in mq.replay(topic)] == values


@pytest.mark.campaign
def test_producer_continues_after_a_timeout_on_a_deleted_topic(cluster: ProcessCluster, topic: str) -> None:
    """It waits for librdkafka's real message timeout, which a stalled machine could also reach."""
    fast = {"topic.metadata.refresh.interval.ms": 100, "allow.auto.create.topics": False, "message.timeout.ms": 3000}
    producer = Producer({"bootstrap.servers": cluster.kafka, "enable.idempotence": True, **fast})

    def publish(value: bytes) -> str | None:
        told: list[Any] = []
        producer.produce(topic, value, partition=0, on_delivery=lambda error, _: told.append(error))
        assert producer.flush(PATIENCE_S) == 0
        return told[0] and told[0].name()

    with connect_sync(cluster.native) as mq:
        mq.topics.create(topic, partitions=1)
        assert [publish(b"old") for _ in range(3)] == [None] * 3
        mq.topics.delete(topic)
        while publish(b"lost") is None:  # until the client has noticed
            pass
        mq.topics.create(topic, partitions=1)
        while (error := publish(b"first")) is not None:
            assert error in ("_UNKNOWN_TOPIC", "UNKNOWN_TOPIC_OR_PART", "_UNKNOWN_PARTITION")
        assert [publish(b"new") for _ in range(3)] == [None] * 3
        assert [message.value for message in mq.replay(topic)] == [b"first", *[b"new"] * 3]


async def test_kafka_clients_delay_messages_by_a_header(cluster: ProcessCluster, topic: str) -> None:
    """Idempotent producers can continue after batches whose records are all still delayed."""
    await asyncio.to_thread(create, cluster, topic, "corgi.delays")
    producer = Producer({"bootstrap.servers": cluster.kafka, "enable.idempotence": True, "linger.ms": 20})
    told: list[Any] = []

    def done(error: Any, message: Any) -> None:
        told.append(error or message.offset())

    def publish(value: bytes, **headers: str) -> None:
        named = [(name.replace("_", "-"), text) for name, text in headers.items()]
        producer.produce(topic, key=b"key", value=value, headers=named, on_delivery=done)

    sent_at = time.time()
    publish(b"2", corgi_delay_ms="1500")
    assert (await asyncio.to_thread(producer.flush, PATIENCE_S), told) == (0, [None]), "its offset is not known yet"
    began = time.time()
    publish(b"0")
    publish(b"3", corgi_deliver_at=str(int((began + 2.5) * 1000)))
    publish(b"1")
    assert await asyncio.to_thread(producer.flush, PATIENCE_S) == 0
    publish(b"never", corgi_delay_ms="soon")
    assert await asyncio.to_thread(producer.flush, PATIENCE_S) == 0
    assert told[-1].name() == "INVALID_RECORD"
    async with asyncio.timeout(PATIENCE_S):
        other = aiokafka.AIOKafkaProducer(bootstrap_servers=cluster.kafka, enable_idempotence=True)
        await other.start()
        try:
            sent = await other.send_and_wait(topic, b"4", b"key", headers=[("corgi-delay-ms", b"3000")])
            assert sent.offset == -1
        finally:
            await other.stop()
        found: list[bytes | None] = []
        async with connect(cluster.native) as mq, mq.subscribe(topic, start="earliest") as messages:
            async for message in messages:
                found.append(message.value)
                if message.value == b"2":
                    assert time.time() >= sent_at + 1.499
                if message.value == b"3":
                    assert time.time() >= began + 2.499  # due times are whole milliseconds
                if len(found) == 5:
                    break
    # On a slow machine a delayed message can be due before an immediate one is published.
    assert [value for value in found if value in (b"0", b"1")] == [b"0", b"1"]
    assert [value for value in found if value not in (b"0", b"1")] == [b"2", b"3", b"4"]


def create(cluster: ProcessCluster, topic: str, setting: str) -> None:
    admin = AdminClient({"bootstrap.servers": cluster.kafka})
    new = NewTopic(topic, 3, replication_factor=3, config={setting: "true"})
    (made,) = admin.create_topics([new]).values()
    made.result(PATIENCE_S)


@pytest.mark.parametrize(("partitioner", "options"), [("crc32", {}), ("fnv1a", {"partitioner": "fnv1a_random"})])
async def test_topic_accepts_the_partitioner_that_the_status_suggests(
    cluster: ProcessCluster, topic: str, partitioner: str, options: dict[str, str]
) -> None:
    def publish(name: str, **config: str) -> list[Any]:
        admin = AdminClient({"bootstrap.servers": cluster.kafka})
        admin.create_topics([NewTopic(name, 7, config={"corgi.queues": "true", **config})])[name].result(PATIENCE_S)
        errors: list[Any] = []
        producer = Producer({"bootstrap.servers": cluster.kafka, "client.id": name, **options})
        for number in range(100):
            producer.produce(name, key=f"key-{number}", value=b"job", on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(PATIENCE_S) == 0
        return [error for error in errors if error]

    assert await asyncio.to_thread(publish, topic)
    assert not await asyncio.to_thread(publish, f"{topic}-own", **{"corgi.partitioner": partitioner})
    async with connect(cluster.native) as mq:
        (warning,) = [text for text in (await mq.health(connect_wait=PATIENCE_S))["warnings"] if f"{topic} " in text]
        assert f"client '{topic}'" in warning
        assert f"created with partitioner={partitioner} " in warning
        assert all([await mq.get(f"{topic}-own", f"key-{number}") for number in range(10)])


async def test_each_key_of_a_kafka_client_is_a_queue(cluster: ProcessCluster, topic: str) -> None:
    await asyncio.to_thread(create, cluster, topic, "corgi.queues")
    await asyncio.to_thread(publish_by_confluent, cluster.kafka, topic, "lz4", partitioner="murmur2_random")
    wanted = by_key(keys_of())[b"key-3"]
    found: list[bytes | None] = []
    async with (
        connect(cluster.native) as mq,
        asyncio.timeout(PATIENCE_S),
        mq.queue(topic, "key-3", group="app") as queue,
    ):
        async for message in queue:
            async with message:
                found.append(message.value)
            if len(found) == len(wanted):
                break
    assert found == wanted
    everything = await asyncio.to_thread(read_by_confluent, cluster.kafka, topic, 3)
    assert by_key(everything) == by_key(keys_of())


@pytest.mark.parametrize("key", [b"key-3", None])
def test_only_a_record_with_a_key_must_be_in_the_partition_of_its_queue(
    cluster: ProcessCluster, topic: str, key: bytes | None
) -> None:
    create(cluster, topic, "corgi.queues")
    told: list[Any] = []
    producer = Producer({"bootstrap.servers": cluster.kafka})
    for partition in range(3):
        producer.produce(
            topic, key=key, value=b"x", partition=partition, on_delivery=lambda error, _: told.append(error)
        )
    assert producer.flush(PATIENCE_S) == 0
    assert [error.name() for error in told if error] == ["INVALID_RECORD"] * (3 if key is None else 2)


def test_librdkafka_reads_committed_messages_from_chunks(cluster: ProcessCluster, topic: str) -> None:
    with connect_sync(cluster.native) as mq:
        mq.topics.create(topic, partitions=1)

        def chunks_written() -> float:
            return sum(status.counters.get("chunks_written", 0) for status in mq.status())

        before = chunks_written()
        producer = Producer({"bootstrap.servers": cluster.kafka, "transactional.id": topic, "batch.num.messages": 1})
        producer.init_transactions(PATIENCE_S)
        for number in range(5):
            producer.begin_transaction()
            for _ in range(20):
                producer.produce(topic, key=b"key", value=b"%d" % number)
            producer.flush(PATIENCE_S)
            (producer.abort_transaction if number % 2 else producer.commit_transaction)(PATIENCE_S)
        eventually_sync(lambda: chunks_written() > before)
    assert by_key(read_by_confluent(cluster.kafka, topic, 1, 60)) == {b"key": [b"0"] * 20 + [b"2"] * 20 + [b"4"] * 20}
