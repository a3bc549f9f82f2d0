"""Idempotent producers whose partition does not know them, as after their topic was created again."""

import pytest
from access_world import produced
from kafka_world import KafkaClient, KafkaNode

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.records import encode_batch
from corgi.broker.kafka import continuations
from corgi.broker.kafka.errors import Code
from corgi.core.state.commands import encode_feature_level
from one_node import START_MS

RETRY = Code.NOT_ENOUGH_REPLICAS
SPOOLING = {"availability": "available"}


def node_at(level: int) -> KafkaNode:
    kafka = KafkaNode()
    for group in kafka.node.groups:
        kafka.node.apply(group, [kafka.node.command(CommandKind.FEATURE_LEVEL, encode_feature_level(level))])
    return kafka


def pair_at(sequence: int, producer: int = 7) -> bytes:
    records = [(None, b"x", (), START_MS)] * 2
    return encode_batch(records, producer_id=producer, producer_epoch=0, base_sequence=sequence)


def send(client: KafkaClient, *sequences: int, topic: str = "a", producer: int = 7) -> list[int]:
    return [produced(client, topic, pair_at(sequence, producer)) for sequence in sequences]


def test_producer_continues_from_the_first_batch_that_it_retries():
    kafka = node_at(levels.NEWEST)
    topic = kafka.node.create("a")
    client = kafka.client()
    assert send(client, 4, 6, 8) == [RETRY] * 3
    assert kafka.node.log(topic, 0).end == 0
    assert send(client, 4, 6, 8, 4) == [Code.NONE] * 4
    assert kafka.node.log(topic, 0).end == 6, "the last batch is a duplicate"
    assert not client.session.continuations.watched
    assert send(client, 14) == [Code.OUT_OF_ORDER_SEQUENCE_NUMBER]


@pytest.mark.parametrize("first", [0, 2])
def test_batch_does_not_overtake_one_that_never_arrived(first):
    kafka = node_at(levels.NEWEST)
    topic = kafka.node.create("a")
    client = kafka.client()
    assert send(client, first + 2, first + 4) == [RETRY] * 2
    assert send(client, first, first + 2, first + 4) == [Code.NONE] * 3
    assert kafka.node.log(topic, 0).end == 6


def test_retry_counts_only_for_its_connection_and_producer():
    kafka = node_at(levels.NEWEST)
    kafka.node.create("a")
    client = kafka.client()
    assert send(client, 4) == [RETRY]
    assert send(kafka.client(), 4) == [RETRY]
    assert send(client, 4, 4, producer=8) == [RETRY, Code.NONE]


def test_spooled_batch_is_stored_after_its_successor_has_continued():
    kafka = node_at(levels.NEWEST)
    topic = kafka.node.create("a", config=SPOOLING)
    assert send(kafka.client(), 2, 2) == [RETRY, Code.NONE]
    group = kafka.node.groups[kafka.node.meta.topics.by_id[topic].group_of(0)]
    kafka.node.apply(group, [kafka.node.command(CommandKind.SPOOLED, encode_data([(topic, 0, pair_at(0))]))])
    assert kafka.node.log(topic, 0).end == 4


def test_connection_watches_a_limited_number_of_partitions(monkeypatch):
    monkeypatch.setattr(continuations, "PARTITIONS_MAX", 2)
    kafka = node_at(levels.NEWEST)
    client = kafka.client()
    topics = [kafka.node.create(name) for name in "abc"]
    for name in "abc":
        send(client, 2, topic=name)
    assert list(client.session.continuations.watched) == [(topics[1], 0), (topics[2], 0)]
