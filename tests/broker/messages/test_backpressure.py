"""What publishers see of a Paxos group whose backlog is full."""

from types import SimpleNamespace

import pytest

from corgi.base.errors import OK, OUT_OF_ORDER_SEQUENCE, OVERLOADED, UNSETTLED
from corgi.broker.messages import produce
from corgi.broker.messages.sequence_breaks import REPEATS_MAX
from one_node import OneNode, a_batch, produce_of


class Publisher:
    """A client of a node whose backlogs admit as many batches as ``room`` says."""

    def __init__(self):
        self.node = OneNode()
        self.topic = self.node.create()
        self.client = self.node.client()
        self.room = 0
        for group in self.node.groups:
            group.backlog = SimpleNamespace(limited_until=1.0, admits=self._admits)

    def _admits(self, *_):
        self.room -= 1
        return self.room >= 0

    def send(self, *sequences, room, epoch=0):
        self.room = room
        batches = [a_batch(b"v", producer_id=7, producer_epoch=epoch, base_sequence=one) for one in sequences]
        reply = self.client.call(*produce_of(2, *[(self.topic, 0, batch) for batch in batches]))
        return [result[0] for result in reply.results]


@pytest.fixture
def publisher():
    return Publisher()


def test_batches_after_a_refused_one_are_not_replicated(publisher):
    assert publisher.send(0, 1, room=1) == [OK, OVERLOADED]
    publisher.client.ask(
        *produce_of(2, (publisher.topic, 0, a_batch(b"v", producer_id=7, base_sequence=2, producer_epoch=0)))
    )
    assert not publisher.node.submitted
    assert publisher.send(1, 2, 3, room=3) == [OK] * 3
    assert publisher.node.log(publisher.topic, 0).end == 4


def test_second_refusal_in_a_window_is_not_a_sequence_error(publisher):
    assert publisher.send(0, 1, 2, room=0) == [OVERLOADED, UNSETTLED, UNSETTLED]
    assert publisher.send(0, 1, room=1) == [OK, OVERLOADED]
    assert publisher.send(2, room=1) == [UNSETTLED]


def test_producer_without_the_refused_batch_learns_of_the_break(publisher):
    assert publisher.send(0, 1, room=1) == [OK, OVERLOADED]
    answers = [publisher.send(2, room=1)[0] for _ in range(2 * REPEATS_MAX + 2)]
    assert (answers[0], answers[-1]) == (UNSETTLED, OUT_OF_ORDER_SEQUENCE)


def test_new_epoch_does_not_wait_for_a_batch_of_the_old_one(publisher):
    assert publisher.send(0, room=0) == [OVERLOADED]
    assert publisher.send(0, 1, room=2, epoch=1) == [OK, OK]


@pytest.mark.parametrize("acks", [0, 1, 2])
def test_publisher_without_sequences_is_paused_instead(publisher, acks):
    for _ in range(2):
        publisher.client.ask(*produce_of(acks, (publisher.topic, 0, a_batch(b"v"))))
    assert publisher.client.holds == ["pause"]
    publisher.node.turns()
    assert publisher.client.holds == ["pause", "resume"]
    assert publisher.node.log(publisher.topic, 0).end == 2


def test_two_reasons_for_a_pause_end_together(publisher, monkeypatch):
    monkeypatch.setattr(produce, "SILENT_BYTES_LOW", 0)
    monkeypatch.setattr(produce, "SILENT_BYTES_HIGH", 1)
    publisher.client.ask(*produce_of(0, (publisher.topic, 0, a_batch(b"v"))))
    publisher.node.turns()
    assert publisher.client.holds == ["pause", "resume"]


def store_through_another_connection(publisher, *sequences):
    own, publisher.client = publisher.client, publisher.node.client()
    assert publisher.send(*sequences, room=len(sequences)) == [OK] * len(sequences)
    publisher.client = own


def test_refusal_ends_when_the_batch_is_stored_another_way(publisher):
    assert publisher.send(0, 1, 2, room=1) == [OK, OVERLOADED, UNSETTLED]
    store_through_another_connection(publisher, 1, 2, 3)
    assert publisher.send(4, room=1) == [OK]


def test_stored_batch_that_is_sent_again_is_not_refused(publisher):
    """After a refusal, later batches could push it out of the partition's window for duplicates."""
    assert publisher.send(0, 1, 2, 3, 4, room=5) == [OK] * 5
    assert publisher.send(0, room=0) == [OK]


def test_old_refusal_does_not_hide_a_later_break(publisher):
    assert publisher.send(0, 1, 2, room=1) == [OK, OVERLOADED, UNSETTLED]
    store_through_another_connection(publisher, 1, 2, 3)
    assert publisher.send(9, room=1) == [OUT_OF_ORDER_SEQUENCE]


def test_refusal_ends_although_the_producer_repeats_other_batches_than_before(publisher):
    assert publisher.send(0, 1, 2, room=1) == [OK, OVERLOADED, UNSETTLED]
    answers = [publisher.send(5, 6, room=2)[0] for _ in range(2 * REPEATS_MAX + 2)]
    assert OUT_OF_ORDER_SEQUENCE in answers
