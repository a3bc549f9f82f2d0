"""A connection that the node closes by choice first gets the responses to its accepted requests."""

import pytest
from access_world import produce
from fetch_world import Consumer, Position
from kafka_world import KafkaClient, KafkaNode, decoded, encoded

from corgi.base.errors import CorgiError, InvariantError
from corgi.base.records import encode_batch
from one_node import START_MS

EXPIRED = CorgiError("authentication-failed", "the token has expired")


@pytest.fixture
def kafka() -> KafkaNode:
    kafka = KafkaNode()
    kafka.node.create("a")
    kafka.node.create("quiet")
    return kafka


def send(client: KafkaClient) -> int:
    return client.send(0, 9, encoded(produce("a", bytes(encode_batch([(None, b"x", (), START_MS)])))))


def poll(client: KafkaClient) -> int:
    consumer = Consumer(client)
    consumer.send({(consumer.key("quiet"), 0): Position(0)}, wait_ms=60_000)
    return client.correlation


def stored(kafka: KafkaNode) -> int:
    return kafka.node.log(kafka.node.meta.topics.by_name["a"].topic, 0).end


def test_accepted_writes_are_answered_and_later_ones_are_ignored(kafka):
    client = kafka.client()
    send(client)
    send(client)
    client.session.fail(EXPIRED)
    send(client)
    assert client.failure is None
    kafka.node.wait(0.1)
    results = [decoded(0, 9, body).responses[0].partition_responses[0] for _, body in client.answers()]
    assert [(result.error_code, result.base_offset) for result in results] == [(0, 0), (0, 1)]
    assert stored(kafka) == 2
    assert client.failure is EXPIRED


def test_long_poll_does_not_delay_the_write_behind_it(kafka):
    client = kafka.client()
    expected = [poll(client), send(client)]
    kafka.node.wait(0.1)
    poll(client)
    client.session.fail(EXPIRED)
    kafka.node.wait(0.1)
    assert [correlation for correlation, _ in client.answers()] == expected
    assert client.failure is EXPIRED


def test_long_poll_alone_does_not_keep_a_connection(kafka):
    client = kafka.client()
    poll(client)
    client.session.fail(EXPIRED)
    assert client.failure is EXPIRED


def test_write_is_answered_before_a_bad_request_closes_the_connection(kafka):
    client = kafka.client()
    expected = [send(client)]
    client.take(b"bad")
    kafka.node.wait(0.1)
    assert [correlation for correlation, _ in client.answers()] == expected
    assert client.failure.code == "malformed-frame"


def test_wait_for_responses_is_limited(kafka):
    client = kafka.client()
    send(client)
    client.session.fail(EXPIRED)
    [(_, close)] = client.later
    close()
    assert client.failure is EXPIRED


def test_internal_error_closes_at_once(kafka):
    client = kafka.client()
    send(client)
    client.session.fail(InvariantError("a bug"))
    assert client.failure is not None
