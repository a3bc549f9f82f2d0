"""A transactional producer continues after a timeout or a lost response, unless another has taken its ID."""

from datetime import timedelta

import msgspec
import pytest
from access_world import produce, produced
from kafka_world import KafkaNode, decoded, encoded, request
from msgspec.structs import replace
from transactional_producer import END, INIT, Producer, node_at

from corgi.base import levels
from corgi.base.records import encode_batch, restamped
from corgi.broker.kafka.errors import Code
from corgi.broker.service.futures import Future
from corgi.broker.transactions.record_format import TransactionState, decode, encode
from corgi.core.state.atomic.transaction_rules import EPOCH_MAX
from one_node import START_MS

pytestmark = pytest.mark.long


TIMEOUT_MS = 1000
API_VERSIONS = 18


@pytest.fixture
def kafka() -> KafkaNode:
    kafka = node_at(levels.NEWEST)
    kafka.node.create("a")
    return kafka


def send(producer: Producer, sequence: int = 0, version: int = 12) -> int:
    plain = encode_batch([(None, b"x", (), START_MS)])
    batch = bytes(restamped(plain, producer.id, producer.epoch, sequence, transactional=True))
    return produced(producer.client, "a", batch, producer.name, version)


def end(producer: Producer, *, commit: bool):
    return producer.client.call(producer.of(request(END, 5), committed=commit))


def resume(producer: Producer):
    return producer.init(producer_id=producer.id, producer_epoch=producer.epoch)


def adopt(producer: Producer, response) -> None:
    assert response.error_code == Code.NONE
    producer.id = response.producer_id
    producer.epoch = response.producer_epoch


def begin(kafka: KafkaNode, epoch: int = 0) -> Producer:
    producer = Producer(kafka, timeout_ms=TIMEOUT_MS)
    if epoch:
        decisions = kafka.node.services.transactions.decisions
        record = decisions.get(producer.name)
        kafka.node.driver.spawn(decisions.write(producer.name, record, replace(record, epoch=epoch), 1.0))
        kafka.node.wait(0.1)
        producer.epoch = epoch
    assert send(producer) == Code.NONE
    return producer


def time_out(kafka: KafkaNode, epoch: int = 0) -> Producer:
    producer = begin(kafka, epoch)
    kafka.node.wait(TIMEOUT_MS / 1000 + 1)
    return producer


def outcomes(kafka: KafkaNode) -> tuple[int, list[int]]:
    """Return the partition's end, and the first offsets of its aborted transactions."""
    log = kafka.node.log(kafka.node.meta.topics.by_name["a"].topic, 0)
    assert not log.transactions.open
    return log.end, [aborted.first for aborted in log.transactions.aborted()]


@pytest.mark.parametrize("epoch", [0, EPOCH_MAX - 1])
def test_abort_after_a_timeout_returns_the_next_epoch(kafka, epoch):
    producer = time_out(kafka, epoch)
    assert send(producer, 1) == Code.INVALID_PRODUCER_EPOCH
    aborted = end(producer, commit=False)
    assert end(producer, commit=False) == aborted
    adopt(producer, aborted)
    assert send(producer) == Code.NONE
    adopt(producer, end(producer, commit=True))
    assert outcomes(kafka) == (4, [0])


def test_error_of_a_late_batch_names_the_timeout(kafka):
    producer = time_out(kafka)
    plain = encode_batch([(None, b"x", (), START_MS)])
    batch = bytes(restamped(plain, producer.id, producer.epoch, 1, transactional=True))
    (topic,) = producer.client.call(produce("a", batch, producer.name, 9)).responses
    assert "timed out" in topic.partition_responses[0].error_message


def test_commit_and_offsets_after_a_timeout_get_abortable_errors(kafka):
    producer = time_out(kafka)
    assert producer.move("readers", "a", {0: 1}, 5) == [Code.TRANSACTION_ABORTABLE]
    assert end(producer, commit=True).error_code == Code.UNKNOWN_PRODUCER_ID
    adopt(producer, end(producer, commit=False))
    assert outcomes(kafka) == (2, [0])


def test_older_protocol_aborts_and_initialises_after_a_timeout(kafka):
    producer = time_out(kafka)
    assert send(producer, 1, version=9) == Code.INVALID_TXN_STATE
    assert producer.add("a", 0) == [Code.UNKNOWN_PRODUCER_ID]
    assert producer.add_offsets("readers") == Code.UNKNOWN_PRODUCER_ID
    assert producer.move("readers", "a", {0: 1}) == [Code.UNKNOWN_PRODUCER_ID]
    assert producer.end(commit=True) == Code.UNKNOWN_PRODUCER_ID
    assert producer.end(commit=False) == Code.NONE
    adopt(producer, resume(producer))
    assert producer.add("a", 0) == [Code.NONE]
    assert send(producer, version=9) == Code.NONE
    assert producer.end(commit=True) == Code.NONE
    assert outcomes(kafka) == (4, [0])


def test_successor_fences_a_producer_that_has_timed_out(kafka):
    producer = time_out(kafka)
    Producer(kafka)
    assert send(producer, 1, version=9) == Code.INVALID_PRODUCER_EPOCH
    assert producer.add("a", 0) == [Code.PRODUCER_FENCED]
    assert producer.end(commit=False) == Code.PRODUCER_FENCED
    assert end(producer, commit=False).error_code == Code.PRODUCER_FENCED
    assert resume(producer).error_code == Code.PRODUCER_FENCED


def test_timeout_of_a_successor_does_not_revive_its_predecessor(kafka):
    zombie = Producer(kafka)
    time_out(kafka)
    assert end(zombie, commit=False).error_code == Code.PRODUCER_FENCED
    assert resume(zombie).error_code == Code.PRODUCER_FENCED


def test_kafka_streams_gets_the_error_from_which_it_recovers(kafka):
    producer = time_out(kafka)
    commit = encoded(producer.of(request(END, 5), committed=True))
    producer.client.send(END, 5, commit, client_id="counter-StreamThread-1-producer")
    kafka.node.wait(0.1)
    [(_, body)] = producer.client.answers()
    assert decoded(END, 5, body).error_code == Code.PRODUCER_FENCED


def introduce(producer: Producer, name: str, version: str = "1") -> None:
    """Send ApiVersions. Without a ``name`` it has version 0, as from aiokafka."""
    fields = {"client_software_name": name, "client_software_version": version} if name else {}
    producer.client.call(request(API_VERSIONS, 3 if name else 0)(**fields))


@pytest.mark.parametrize("software", ["", "kafka-python", "another"])
def test_client_that_may_not_renew_its_epoch_is_fenced_by_a_timeout(kafka, software):
    producer = time_out(kafka)
    introduce(producer, software)
    assert send(producer, 1, version=7) == Code.INVALID_PRODUCER_EPOCH
    assert producer.add("a", 0, version=0) == [Code.INVALID_PRODUCER_EPOCH]
    assert producer.end(commit=True) == Code.PRODUCER_FENCED
    assert producer.end(commit=False) == Code.PRODUCER_FENCED


@pytest.mark.parametrize(
    ("software", "abort"),
    [
        (("apache-kafka-java", "3.9.0"), Code.NONE),
        (("kgo", "2.0"), Code.NONE),
        (("librdkafka", "1.9.2"), Code.NONE),
        (("confluent-kafka-python", "2.0.2-rdkafka-1.9.2"), Code.NONE),
        (("librdkafka", "2.0.2"), Code.UNKNOWN_PRODUCER_ID),
        (("confluent-kafka-go", "2.16.0"), Code.UNKNOWN_PRODUCER_ID),
        (("confluent-kafka-javascript", "1.0.0-librdkafka-2.6.1"), Code.UNKNOWN_PRODUCER_ID),
    ],
)
def test_client_that_renews_its_epoch_gets_abortable_errors(kafka, software, abort):
    producer = time_out(kafka)
    introduce(producer, *software)
    introduce(producer, "")  # Java does so when it authenticates
    assert producer.end(commit=True, version=1) == Code.UNKNOWN_PRODUCER_ID
    assert producer.end(commit=False, version=1) == abort


@pytest.mark.parametrize("epoch", [0, EPOCH_MAX - 2, EPOCH_MAX - 1])
@pytest.mark.parametrize("state", ["open", "timed-out", "committed"])
def test_repeated_init_gets_the_same_answer(kafka, state, epoch):
    producer = time_out(kafka, epoch) if state == "timed-out" else begin(kafka, epoch)
    if state == "committed":
        assert producer.end(commit=True) == Code.NONE
    first = resume(producer)
    assert resume(producer) == first
    assert send(producer, 1) != Code.NONE
    adopt(producer, first)
    assert send(producer) == Code.NONE
    adopt(producer, end(producer, commit=True))
    assert outcomes(kafka) == (4, [] if state == "committed" else [0])


def test_slow_init_does_not_abort_the_transaction_after_its_repeat(kafka, monkeypatch):
    producer = begin(kafka)
    slow = kafka.client()
    stalled = Future()
    init = producer.of(request(INIT, 4), transaction_timeout=timedelta(seconds=5))
    with monkeypatch.context() as patch:
        patch.setattr(kafka.node.services.transactions.decisions, "finish", lambda *_: stalled)
        slow.send(INIT, 4, encoded(init))
        kafka.node.turns()
    adopt(producer, resume(producer))
    assert send(producer) == Code.NONE
    stalled.finish(None)
    kafka.node.turns()
    assert slow.answers()
    adopt(producer, end(producer, commit=True))
    assert outcomes(kafka) == (4, [0])


def test_successor_fences_a_repeated_init(kafka):
    producer = begin(kafka)
    assert resume(producer).error_code == Code.NONE
    Producer(kafka)
    assert resume(producer).error_code == Code.PRODUCER_FENCED


def test_record_appends_the_resumed_producer_to_the_fields_of_level_6():
    record = TransactionState(9, 2, 1, resumed_by=(9, 1))
    *earlier, last = msgspec.msgpack.decode(encode(record))
    assert (len(earlier), last) == (11, [9, 1])
    assert decode(msgspec.msgpack.encode(earlier)) == replace(record, resumed_by=None)


@pytest.mark.parametrize("commit", [True, False])
@pytest.mark.parametrize("protocol", [1, 2])
def test_every_request_can_be_repeated_on_a_new_connection(kafka, protocol, commit):
    producer = Producer(kafka)

    def twice(step):
        step()
        producer.client = kafka.client()
        return step()

    adopt(producer, twice(producer.init))
    adopt(producer, twice(lambda: resume(producer)))
    if protocol == 1:
        assert twice(lambda: producer.add("a", 0)) == [Code.NONE]
        assert twice(lambda: producer.add_offsets("readers")) == Code.NONE
    assert twice(lambda: send(producer, version=9 if protocol == 1 else 12)) == Code.NONE
    assert twice(lambda: producer.move("readers", "a", {0: 1}, 3 if protocol == 1 else 5)) == [Code.NONE]
    assert twice(lambda: producer.end(commit=commit, version=4 if protocol == 1 else 5)) == Code.NONE
    assert outcomes(kafka) == (2, [] if commit else [0])
