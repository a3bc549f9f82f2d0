"""Batches of an idempotent producer that have the sequence numbers of a stored batch."""

import pytest
from access_world import produce
from transactional_producer import Producer, node_at

from corgi.base import levels
from corgi.base.records import encode_batch, restamped
from corgi.broker.kafka.errors import Code
from one_node import START_MS

KAFKAJS, NEWER = 7, 9  # versions of Produce


def batch_at(sequence, *values, times=None, headers=(), codec="none"):
    records = [(None, value, headers, START_MS + time) for value, time in zip(values, times or [0] * 9, strict=False)]
    return encode_batch(records, codec=codec, producer_id=7, producer_epoch=0, base_sequence=sequence)


class Partition:
    def __init__(self, version, **config):
        self.world = node_at(levels.NEWEST)
        self.topic = self.world.node.create("a", config=config)
        self.log = self.world.node.log(self.topic, 0)
        self.client, self.version = self.world.client(), version

    def send(self, batch, name=None):
        """Return the batch's offset, or the error code."""
        (topic,) = self.client.call(produce("a", bytes(batch), name, self.version)).responses
        (result,) = topic.partition_responses
        return Code(result.error_code).name if result.error_code else result.base_offset


@pytest.mark.parametrize("version", [KAFKAJS, NEWER])
@pytest.mark.parametrize("codec", ["none", "gzip"])
def test_other_records_are_stored_and_retries_are_not(version, codec):
    send = Partition(version).send
    first, second = b"first" * 50, b"other" * 50
    assert send(batch_at(0, first, codec=codec)) == 0
    assert send(batch_at(0, first, times=[500], codec=codec)) == 0, "a retry has a new timestamp"
    assert send(batch_at(0, second, codec=codec)) == 1
    assert send(batch_at(0, second, times=[900], codec=codec)) == 1
    assert send(batch_at(1, b"next")) == 2


@pytest.mark.parametrize("version", [KAFKAJS, NEWER])
def test_reusing_an_earlier_sequence_keeps_the_later_ones(version):
    send = Partition(version).send
    assert [send(batch_at(number, b"%d" % number)) for number in range(7)] == list(range(7))
    assert [send(batch_at(3, b"again")) for _ in range(2)] == [7, 7]
    assert [send(batch_at(number, b"%d" % number)) for number in (2, 4, 6, 7)] == [2, 4, 6, 8]


def test_kafkajs_retry_may_change_the_timestamps_of_some_records():
    send = Partition(KAFKAJS).send
    assert send(batch_at(0, b"dated by the user", b"dated by the client", times=[0, 5])) == 0
    assert send(batch_at(0, b"dated by the user", b"dated by the client", times=[0, 305])) == 0


@pytest.mark.parametrize("count", [1, 3])
def test_kafkajs_may_reuse_its_last_sequence_for_another_number_of_records(count):
    send = Partition(KAFKAJS).send
    assert [send(batch_at(0, b"a")), send(batch_at(1, b"b", b"c"))] == [0, 1]
    assert send(batch_at(1, *[b"d"] * count)) == 3
    assert send(batch_at(1 + count, b"e")) == 3 + count


def test_other_clients_may_not_cut_their_records_in_another_way():
    send = Partition(NEWER).send
    assert send(batch_at(0, b"a")) == 0
    assert send(batch_at(0, b"a", b"b")) == "OUT_OF_ORDER_SEQUENCE_NUMBER"


def test_delayed_messages_of_kafkajs_are_told_apart():
    partition = Partition(KAFKAJS, delays="true")
    timers = partition.world.node.groups[partition.world.node.group_of(partition.topic, 0)].machine.timers
    for value, pending in ((b"first", 1), (b"first", 1), (b"other", 2)):
        assert partition.send(batch_at(0, value, headers=[("corgi-delay-ms", b"60000")])) == -1
        assert len(timers.by_id) == pending


def test_kafkajs_may_repeat_an_aborted_transaction():
    partition = Partition(KAFKAJS)
    producer = Producer(partition.world)
    batch = restamped(batch_at(0, b"payment"), producer.id, producer.epoch, 0, transactional=True)
    for offset, commit in ((0, False), (2, True)):
        assert producer.add("a", 0) == [0]
        assert [partition.send(batch, producer.name) for _ in range(2)] == [offset, offset]
        assert producer.end(commit=commit, version=3) == 0
        partition.world.node.wait(0.1)


@pytest.mark.parametrize("version", [KAFKAJS, NEWER])
def test_batch_from_before_the_level_stays_a_duplicate(version, monkeypatch):
    partition = Partition(version)
    with monkeypatch.context() as earlier:
        earlier.setattr(levels, "BATCH_DIGESTS", levels.NEWEST + 1)
        assert [partition.send(batch_at(0, value)) for value in (b"first", b"other")] == [0, 0]
    assert not partition.log.producers[7].digests
    assert [partition.send(batch_at(1, value)) for value in (b"second", b"other")] == [1, 2]
    assert partition.send(batch_at(0, b"other")) == 0
