"""Kafka's transaction protocol 2 (KIP-890) on one node: an epoch for each transaction, and implicit joins."""

import pytest
from access_world import produce, produced
from kafka_world import KafkaNode, decoded, encoded, fields_of, request
from msgspec.structs import replace
from transactional_producer import END, Producer, node_at

from corgi.base import levels
from corgi.base.records import encode_batch, restamped
from corgi.broker.kafka.errors import Code
from corgi.core.state.atomic.transaction_rules import EPOCH_MAX
from corgi.core.state.metadata.producer_names import EPOCHS_PER_NAME
from one_node import START_MS

API_VERSIONS = 18


@pytest.fixture
def kafka() -> KafkaNode:
    kafka = node_at(levels.NEWEST)
    kafka.node.create("a")
    return kafka


def batch_from(producer: Producer, sequence: int = 0) -> bytes:
    plain = encode_batch([(None, b"x", (), START_MS)])
    return bytes(restamped(plain, producer.id, producer.epoch, sequence, transactional=True))


def send(producer: Producer, batch: bytes | None = None, version: int = 12) -> int:
    return produced(producer.client, "a", batch or batch_from(producer), producer.name, version)


def ending(producer: Producer, *, commit: bool):
    return producer.of(request(END, 5), committed=commit)


def end(producer: Producer, *, commit: bool) -> None:
    response = producer.client.call(ending(producer, commit=commit))
    assert response.error_code == 0
    producer.id = response.producer_id
    producer.epoch = response.producer_epoch


def log_of(kafka: KafkaNode):
    return kafka.node.log(kafka.node.meta.topics.by_name["a"].topic, 0)


def skip_to_epoch(kafka: KafkaNode, producer: Producer, epoch: int) -> None:
    decisions = kafka.node.services.transactions.decisions
    record = decisions.get(producer.name)
    kafka.node.driver.spawn(decisions.write(producer.name, record, replace(record, epoch=epoch), 1.0))
    kafka.node.wait(0.1)
    producer.epoch = epoch


def test_protocol_is_advertised():
    asked = fields_of(request(API_VERSIONS, 3), client_software_name="a", client_software_version="1")
    response = node_at(levels.SERVED).client().call(asked)
    [feature] = response.finalized_features
    assert (feature.name, feature.max_version_level) == ("transaction.version", 2)


def test_batches_and_offsets_open_a_transaction_and_its_end_begins_an_epoch(kafka):
    producer = Producer(kafka)
    for number, commit in enumerate((True, False, True)):
        assert producer.epoch == number
        assert producer.move("readers", "a", {0: number}, 5) == [0]
        assert send(producer) == 0
        assert send(producer, batch_from(producer, 1)) == 0
        end(producer, commit=commit)
    assert log_of(kafka).end == 9
    assert [aborted.first for aborted in log_of(kafka).transactions.aborted()] == [3]
    assert not log_of(kafka).transactions.open


@pytest.mark.parametrize("version", [9, 11])
def test_older_produce_does_not_open_a_transaction(kafka, version):
    assert send(Producer(kafka), version=version) == Code.INVALID_TXN_STATE


def test_requests_keep_their_order_while_the_first_one_joins(kafka):
    producer = Producer(kafka)
    for sequence in range(5):
        producer.client.send(0, 12, encoded(produce("a", batch_from(producer, sequence), producer.name, 12)))
    kafka.node.wait(0.1)
    results = [decoded(0, 12, body).responses[0].partition_responses[0] for _, body in producer.client.answers()]
    assert [(result.error_code, result.base_offset) for result in results] == [(0, offset) for offset in range(5)]


@pytest.mark.parametrize("commit", [True, False])
def test_repeated_end_gets_the_same_answer(kafka, commit):
    producer = Producer(kafka)
    assert send(producer) == 0
    first = producer.client.call(ending(producer, commit=commit))
    kafka.node.wait(1.0)
    assert producer.client.call(ending(producer, commit=commit)) == first
    assert producer.client.call(ending(producer, commit=not commit)).error_code == Code.INVALID_TXN_STATE


@pytest.mark.parametrize("commit", [True, False])
def test_delayed_end_does_not_end_the_next_transaction(kafka, commit):
    producer = Producer(kafka)
    assert send(producer) == 0
    delayed = ending(producer, commit=commit)
    end(producer, commit=commit)
    assert send(producer) == 0
    assert kafka.client().call(delayed).error_code == Code.PRODUCER_FENCED
    assert list(log_of(kafka).transactions.open) == [producer.id]


@pytest.mark.parametrize("stored", [0, 1])
def test_delayed_batch_and_offsets_do_not_open_or_join_the_next_transaction(kafka, stored):
    producer = Producer(kafka)
    for _ in range(stored):
        assert send(producer) == 0
    delayed = batch_from(producer, stored)
    end(producer, commit=False)
    assert send(producer, delayed) == Code.INVALID_PRODUCER_EPOCH
    assert send(producer) == 0
    assert send(producer, delayed) == Code.INVALID_PRODUCER_EPOCH
    producer.epoch -= 1
    assert producer.move("readers", "a", {0: 1}, 5) == [Code.INVALID_PRODUCER_EPOCH]


def test_producer_that_missed_its_new_epoch_can_initialise_again(kafka):
    producer = Producer(kafka)
    assert send(producer) == 0
    lost = ending(producer, commit=True)
    producer.client.call(lost)
    again = producer.init(producer_id=producer.id, producer_epoch=producer.epoch)
    assert (again.error_code, again.producer_id) == (0, producer.id)
    assert producer.client.call(lost).error_code == Code.PRODUCER_FENCED


def test_successor_fences_a_repeated_end(kafka):
    producer = Producer(kafka)
    assert send(producer) == 0
    producer.client.call(ending(producer, commit=True))
    Producer(kafka)
    assert producer.client.call(ending(producer, commit=True)).error_code == Code.PRODUCER_FENCED
    assert producer.init(producer_id=producer.id, producer_epoch=producer.epoch).error_code == Code.PRODUCER_FENCED


def test_producer_gets_a_new_id_after_its_last_epoch(kafka):
    producer = Producer(kafka)
    first_id = producer.id
    skip_to_epoch(kafka, producer, EPOCH_MAX - 1)
    assert send(producer) == 0
    repeated = ending(producer, commit=True)
    delayed = batch_from(producer, 1)
    end(producer, commit=True)
    assert producer.id != first_id
    assert producer.epoch == 0
    assert producer.client.call(repeated).producer_id == producer.id
    assert send(producer) == 0
    assert send(producer, delayed) == Code.INVALID_PRODUCER_EPOCH
    end(producer, commit=True)
    assert log_of(kafka).end == 4
    assert not log_of(kafka).transactions.aborted()


def test_traces_name_the_producer_in_every_epoch(kafka):
    producer = Producer(kafka)
    skip_to_epoch(kafka, producer, EPOCHS_PER_NAME - 2)
    names = kafka.node.groups[0].machine.producer_names
    for _ in range(4):
        end(producer, commit=False)
        kafka.node.wait(0.1)
        assert names.find(producer.id, producer.epoch) == "test"
    assert len(names.by_producer) == 2
