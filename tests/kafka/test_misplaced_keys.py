"""Kafka producers whose partitioner differs from the topic's: the status warning, and acks=0."""

import datetime
from itertools import batched

import pytest
from kafka_world import KafkaClient, KafkaNode, encoded, fields_of, nested, request

from corgi.base import levels
from corgi.base.records import RecordFields, encode_batch
from corgi.base.topics.partitioners import PARTITIONERS, partition_of
from corgi.broker.service.misplaced_keys import CLIENT_ID_CHARACTERS_MAX, PRODUCERS_MAX, RECENT_S
from corgi.client.admin.health import survey
from corgi.wire.messages import DeleteTopic, Subscribe
from one_node import START_MS

pytestmark = pytest.mark.long


PARTITIONS = 12
KEYS = [b"key-%d" % number for number in range(60)]


def world_with(**config: str) -> KafkaNode:
    world = KafkaNode()
    for group in world.node.groups:
        group.machine.level = levels.NEWEST
    world.node.create("jobs", PARTITIONS, config={"queues": "true", **config})
    return world


def produce_request(partition: int, batch: bytes, acks: int) -> bytes:
    cls = request(0, 9)
    topic = nested(cls, "topic_data")
    data = (fields_of(nested(topic, "partition_data"), index=partition, records=batch),)
    topics = (fields_of(topic, name="jobs", partition_data=data),)
    body = fields_of(cls, transactional_id=None, acks=acks, timeout=datetime.timedelta(seconds=1), topic_data=topics)
    return encoded(body)


def send(world: KafkaNode, partition: int, keys: list[bytes | None], client_id: str = "billing") -> None:
    batch = encode_batch([(key, b"job", [], START_MS) for key in keys])
    world.client().send(0, 9, produce_request(partition, batch, acks=-1), client_id)
    world.node.turns()


def send_by(world: KafkaNode, partitioner: str, client_id: str = "billing", keys: list[bytes] = KEYS) -> None:
    for key in keys:
        send(world, partition_of(key, PARTITIONS, partitioner), [key], client_id)


def warnings(world: KafkaNode, nodes: int = 1) -> list[str]:
    findings = survey("", [], [world.node.status()] * nodes)["findings"]
    return [one["text"] for one in findings if (one["code"], one["severity"]) == ("keys-misplaced", "warning")]


@pytest.mark.parametrize("of_client", PARTITIONERS)
@pytest.mark.parametrize("of_topic", PARTITIONERS)
def test_warning_names_the_client_and_both_remedies(of_topic: str, of_client: str) -> None:
    world = world_with(partitioner=of_topic)
    send_by(world, of_client)
    if of_client == of_topic:
        assert warnings(world) == []
        return
    (text,) = warnings(world, nodes=3)
    assert "topic jobs" in text
    assert "'billing'" in text
    assert f"(librdkafka: partitioner={PARTITIONERS[of_topic].in_librdkafka})" in text
    assert f"created with partitioner={of_client} (as in {PARTITIONERS[of_client].clients}), which" in text


def test_unknown_partitioner_gets_no_suggestion() -> None:
    world = world_with()
    for key in KEYS:
        send(world, 0, [key])
    (text,) = warnings(world)
    assert "created with" not in text


def test_remedy_covers_the_empty_keys_that_librdkafka_scatters() -> None:
    world = world_with(partitioner="crc32")
    send(world, 1, [b""])
    (text,) = warnings(world)
    assert "or consistent if keys may be empty" in text


def test_other_refusals_give_no_warning() -> None:
    world = world_with()
    send(world, partition_of(b"k", PARTITIONS, "murmur2"), [b"k", None])
    assert warnings(world) == []


def test_warning_ends_with_the_refusals_or_the_topic() -> None:
    world = world_with()
    send_by(world, "crc32")
    world.node.wait(RECENT_S)
    assert warnings(world) == []
    send_by(world, "fnv1a")
    assert "partitioner=fnv1a" in warnings(world)[0]
    world.node.client().call(DeleteTopic("jobs"))
    assert warnings(world) == []


def test_record_keeps_the_latest_producers() -> None:
    world = world_with()
    for number in range(3 * PRODUCERS_MAX):
        send_by(world, "crc32", f"{number:03}" + "x" * 1000, KEYS[:3])
    recent = world.node.services.misplaced_keys.recent()
    assert [int(one.client_id[:3]) for one in recent] == list(range(2 * PRODUCERS_MAX, 3 * PRODUCERS_MAX))
    assert {len(one.client_id) for one in recent} == {CLIENT_ID_CHARACTERS_MAX}


def send_unanswered(world: KafkaNode, partition: int, batch: bytes) -> KafkaClient:
    client = world.client()
    client.send(0, 9, produce_request(partition, batch, acks=0))
    world.node.turns()
    assert client.answers() == []
    return client


def stored(world: KafkaNode) -> dict[int, list[RecordFields]]:
    topic = world.node.meta.topics.by_name["jobs"].topic
    reader, found = world.node.client(), {}
    for partition in range(PARTITIONS):
        reader.call(Subscribe(partition, topic, partition, 0, 2**20))
        world.node.turns()
        if records := reader.delivered(partition):
            found[partition] = [(one.key, one.value, list(one.headers), one.timestamp) for one in records]
    return found


@pytest.mark.parametrize(("size", "codec"), [(1, "none"), (7, "none"), (7, "gzip")])
@pytest.mark.parametrize("partitioner", PARTITIONERS)
def test_acks_0_stores_each_key_in_its_partition_in_order(partitioner: str, size: int, codec: str) -> None:
    world = world_with(partitioner=partitioner, keyless="true")
    sent = [([*KEYS[:4], None][n % 5], b"%d" % n, [("n", b"%d" % n)], START_MS + n) for n in range(21)]
    expected: dict[int, list[RecordFields]] = {}
    for turn, records in enumerate(batched(sent, size, strict=True)):
        chosen = turn % PARTITIONS
        assert send_unanswered(world, chosen, encode_batch(records, codec=codec)).failure is None
        for record in records:
            own = chosen if record[0] is None else partition_of(record[0], PARTITIONS, partitioner)
            expected.setdefault(own, []).append(record)
    assert stored(world) == expected
    assert warnings(world) == []


def test_acks_0_keeps_the_partition_on_a_plain_topic() -> None:
    world = world_with(queues="false")
    records = [(key, b"job", [], START_MS) for key in KEYS]
    send_unanswered(world, 3, encode_batch(records))
    assert stored(world) == {3: records}


def test_acks_0_closes_the_connection_if_a_moved_record_is_refused() -> None:
    world = world_with(priorities="2")
    records = [(key, b"job", [("corgi-priority", b"high")], START_MS) for key in KEYS]
    assert send_unanswered(world, 3, encode_batch(records)).failure is not None
    assert stored(world) == {}
