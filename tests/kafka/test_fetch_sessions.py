"""Fetch sessions (KIP-227), and the partitions that a node keeps for clients without them."""

import struct

import pytest
from fetch_world import FETCH, Consumer, Position, fetch_request, partitions_of
from kafka_world import KafkaNode, decoded, encoded

from corgi.base.errors import CorgiError
from corgi.broker.kafka import fetch_codec, fetch_sessions
from corgi.broker.kafka.apis import fetch
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.primitives import Reader
from corgi.wire.messages import DeleteTopic

pytestmark = pytest.mark.long


START = Position(0)


@pytest.fixture
def world() -> KafkaNode:
    return KafkaNode()


def all_of(consumer: Consumer, topic: str, partitions: int) -> dict:
    return {(consumer.key(topic), partition): START for partition in range(partitions)}


def kept(world: KafkaNode) -> tuple[float, ...]:
    """Return the number of sessions and of their partitions."""
    return tuple(world.node.services.fetches.gauges().values())


@pytest.mark.parametrize("version", range(7, 17))
def test_incremental_response_has_only_the_changes(world: KafkaNode, version: int) -> None:
    topic = world.node.create("a", 3)
    consumer = Consumer(world.client(), version)
    positions = all_of(consumer, "a", 3)
    first = consumer.fetch(positions)
    assert first.session_id
    assert list(partitions_of(first)) == list(positions)
    assert consumer.fetch(positions).responses == ()
    assert consumer.fetch(positions, wait_ms=500) is None
    world.node.produce(topic, 1, b"news")
    ((name, partition),) = partitions_of(consumer.receive()).items()
    assert name[1] == 1
    assert b"news" in partition.records
    assert b"news" in partitions_of(consumer.fetch(positions))[name].records, "the consumer has not moved"
    last = consumer.fetch(positions | {name: Position(1)})
    assert (last.responses, last.session_id) == ((), first.session_id)


def test_forgotten_partition_does_not_end_a_wait(world: KafkaNode) -> None:
    topic = world.node.create("a", 2)
    consumer = Consumer(world.client())
    consumer.fetch(all_of(consumer, "a", 2))
    consumer.send(all_of(consumer, "a", 1), wait_ms=500)
    world.node.produce(topic, 1, b"x")
    assert consumer.receive() is None
    assert kept(world) == (1, 1)


@pytest.mark.parametrize("sessions", [False, True])
def test_small_appends_add_up_to_min_bytes(world: KafkaNode, sessions: bool) -> None:
    topic = world.node.create("a", 3)
    consumer = Consumer(world.client(), sessions=sessions)
    consumer.fetch(all_of(consumer, "a", 3))
    consumer.send(all_of(consumer, "a", 3), wait_ms=500, min_bytes=1500)
    world.node.produce(topic, 2, bytes(1000))
    assert consumer.receive() is None
    world.node.produce(topic, 0, bytes(1000))
    assert {name[1] for name, found in partitions_of(consumer.receive()).items() if found.records} == {0, 2}


@pytest.mark.parametrize("sessions", [False, True])
def test_partitions_take_turns_under_max_bytes(world: KafkaNode, sessions: bool) -> None:
    topic = world.node.create("a", 3)
    for partition in (0, 1, 2) * 3:
        world.node.produce(topic, partition, bytes(100))
    consumer = Consumer(world.client(), sessions=sessions)
    positions = all_of(consumer, "a", 3)
    served = []
    for _ in range(6):
        (name,) = [name for name, part in partitions_of(consumer.fetch(positions, max_bytes=1)).items() if part.records]
        served.append(name[1])
        positions[name] = Position(positions[name].offset + 1)
        if not sessions:  # such a client rotates its partitions itself
            positions[name] = positions.pop(name)
    assert served == [0, 1, 2, 0, 1, 2]


@pytest.mark.parametrize(
    ("version", "other_id", "epoch", "code"),
    [
        (16, 1, 1, Code.FETCH_SESSION_ID_NOT_FOUND),
        (16, 0, 2, Code.INVALID_FETCH_SESSION_EPOCH),
        (16, 0, -2, Code.INVALID_FETCH_SESSION_EPOCH),
        (12, 0, 1, Code.FETCH_SESSION_TOPIC_ID_ERROR),
        (13, 0, 1, Code.FETCH_SESSION_ID_NOT_FOUND),
    ],
)
def test_wrong_request_changes_nothing(world: KafkaNode, version: int, other_id: int, epoch: int, code: Code) -> None:
    world.node.create("a")
    consumer = Consumer(world.client())
    number = consumer.fetch(all_of(consumer, "a", 1)).session_id
    refused = consumer.client.call(fetch_request(version, (), session_id=number + other_id, session_epoch=epoch))
    assert (refused.error_code, refused.session_id, refused.responses) == (code, 0, ())
    assert consumer.fetch(all_of(consumer, "a", 1)).session_id == number
    assert world.node.counters["fetch_session_errors"] == 1


def test_other_connection_cannot_use_or_end_a_session(world: KafkaNode) -> None:
    world.node.create("a")
    consumer = Consumer(world.client())
    number = consumer.fetch(all_of(consumer, "a", 1)).session_id
    other = world.client()
    refused = other.call(fetch_request(16, (), session_id=number, session_epoch=1))
    assert refused.error_code == Code.FETCH_SESSION_ID_NOT_FOUND
    other.call(fetch_request(16, (), session_id=number, session_epoch=-1))
    assert consumer.fetch(all_of(consumer, "a", 1)).session_id == number


def test_session_ends_on_request_and_with_its_connection(world: KafkaNode) -> None:
    world.node.create("a", 2)
    closing, leaving = Consumer(world.client()), Consumer(world.client())
    for consumer in (closing, leaving):
        consumer.fetch(all_of(consumer, "a", 2))
    assert kept(world) == (2, 4)
    last = fetch_request(16, (), session_id=closing.session_id, session_epoch=-1, wait_ms=500)
    assert closing.client.call(last).session_id == 0
    assert kept(world) == (1, 2)
    leaving.send(all_of(leaving, "a", 2), wait_ms=500)
    world.node.requests.session_closed(leaving.client.session)
    assert kept(world) == (0, 0)
    assert not world.node.services.fetches.watchlists.by_log
    assert not world.context.fetch_sessions._by_client
    assert world.context.fetch_sessions._weight == 0


def test_full_node_serves_without_a_session_until_one_is_idle(world: KafkaNode, monkeypatch) -> None:
    monkeypatch.setattr(fetch_sessions, "KEPT_PARTITIONS_MAX", 5)
    topic = world.node.create("a", 3)
    first, second = Consumer(world.client()), Consumer(world.client())
    positions = all_of(first, "a", 3)
    assert first.fetch(positions).session_id
    second.send(positions, wait_ms=500)
    world.node.produce(topic, 0, b"news")
    response = second.receive()
    assert response.session_id == 0
    assert b"news" in response.responses[0].partitions[0].records
    assert kept(world) == (1, 3)
    world.node.wait(fetch_sessions.IDLE_S + 1)
    assert second.fetch(positions).session_id
    assert first.fetch(positions).error_code == Code.FETCH_SESSION_ID_NOT_FOUND
    assert world.node.counters["fetch_sessions_refused"] == world.node.counters["fetch_sessions_evicted"] == 1


def test_sessions_of_a_connection_are_bounded(world: KafkaNode) -> None:
    world.node.create("a")
    client = world.client()
    consumers = [Consumer(client) for _ in range(fetch_sessions.CONNECTION_SESSIONS_MAX + 1)]
    positions = all_of(consumers[0], "a", 1)
    for consumer in consumers:
        consumer.fetch(positions)
    assert consumers[1].fetch(positions).error_code == Code.NONE
    assert consumers[0].fetch(positions).error_code == Code.FETCH_SESSION_ID_NOT_FOUND


def test_session_cannot_grow_beyond_the_limit_of_a_request(world: KafkaNode, monkeypatch) -> None:
    monkeypatch.setattr(fetch, "PARTITIONS_MAX", 2)
    world.node.create("a", 3)
    consumer = Consumer(world.client())
    consumer.fetch(all_of(consumer, "a", 2))
    assert consumer.fetch(all_of(consumer, "a", 3)) is None
    assert consumer.client.failure.code == "invalid-argument"
    assert kept(world) == (0, 0)


def test_pipelined_fetches_are_answered_separately(world: KafkaNode) -> None:
    topic = world.node.create("a", 2)
    consumer = Consumer(world.client(), sessions=False)
    for partition in (0, 1):
        consumer.send({(consumer.key("a"), partition): START}, wait_ms=500)
    for partition in (1, 0):
        world.node.produce(topic, partition, b"in-%d" % partition)
    responses = [decoded(FETCH, 16, body) for _, body in consumer.client.answers()]
    assert [response.responses[0].partitions[0].records[-5:-1] for response in responses] == [b"in-0", b"in-1"]
    assert kept(world) == (1, 1)


def test_repeated_partition_is_answered_once(world: KafkaNode) -> None:
    world.node.produce(world.node.create("a"), 0, b"x")
    (topic,) = world.client().call(fetch_request(11, [(("a", 0), START)] * 3)).responses
    assert len(topic.partitions) == 1


def test_recreated_topic_is_not_read_under_its_old_id(world: KafkaNode) -> None:
    world.node.create("a")
    consumer = Consumer(world.client())
    old = (consumer.key("a"), 0)
    consumer.fetch({old: START})
    world.node.client().call(DeleteTopic("a"))
    world.node.produce(world.node.create("a"), 0, b"new")
    assert partitions_of(consumer.fetch({old: START}))[old].error_code == Code.UNKNOWN_TOPIC_ID
    new = (consumer.key("a"), 0)
    ((name, partition),) = partitions_of(consumer.fetch({new: START})).items()
    assert name == new
    assert b"new" in partition.records


@pytest.mark.parametrize("partitions", [0, 1, 126, 127])
@pytest.mark.parametrize(("partition_tags", "topic_tags"), [(b"\0", b"\0"), (b"\1\7\1x", b"\0"), (b"\0", b"\1\7\1x")])
def test_topics_decode_with_any_count_and_tags(partitions: int, partition_tags: bytes, topic_tags: bytes) -> None:
    key = bytes(range(16))
    head = fetch_codec.topic_head(key, partitions, 16)
    wanted = [(number, 3, 1000 + number, 4096) for number in range(partitions)]
    topic = head + b"".join(struct.pack(">iiq12xi", *fields) + partition_tags for fields in wanted) + topic_tags
    empty = encoded(fetch_request(16, (), rack_id="r"))
    body = empty[:-5] + b"\3" + topic * 2 + empty[-4:]
    request = fetch_codec.read(Reader(memoryview(body)), 16)
    assert (request.topics, request.rack) == ([(key, head, wanted)] * 2, "r")
    with pytest.raises(CorgiError, match="shorter"):
        fetch_codec.read(Reader(memoryview(body[:-5])), 16)
