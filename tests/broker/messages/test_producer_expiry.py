"""Producer expiry: producers idle for a day are removed a few at a time, and one that returns continues in order."""

from itertools import pairwise

import pytest

from corgi.base import errors
from corgi.base.cluster.command import CommandKind
from corgi.base.ids import TopicId
from corgi.base.levels import Level
from corgi.broker.messages import producer_expiry as forgetting
from corgi.core.state.commands import encode_feature_level
from one_node import Client, OneNode, a_batch, produce_of

pytestmark = pytest.mark.long


DAY_S = 86_400.0
OLD = 7  # a producer id


def a_node(level: int = 2) -> tuple[OneNode, TopicId]:
    node = OneNode()
    for group in node.groups:
        node.apply(group, [node.command(CommandKind.FEATURE_LEVEL, encode_feature_level(Level(level)))])
    return node, node.create()


def send(node: OneNode, topic: TopicId, sequence: int, producer: int = OLD, client: Client | None = None) -> int:
    """Produce one batch and return its error number."""
    batch = a_batch(b"v", producer_id=producer, producer_epoch=0, base_sequence=sequence)
    reply = (client or node.client()).call(*produce_of(2, (topic, 0, batch)))
    return int(reply.results[0][0])


def days(node: OneNode, count: float) -> None:
    """Advance time by ``count`` days, in steps that let the node run its periodic checks."""
    for _ in range(int(count * 100)):
        node.wait(DAY_S / 100)


def test_idle_producer_expires_after_a_day_and_can_resume() -> None:
    node, topic = a_node()
    assert [send(node, topic, i) for i in range(3)] == [0, 0, 0]
    days(node, 0.9)
    assert OLD in node.log(topic, 0).producers
    days(node, 0.2)
    assert node.log(topic, 0).producers == {}
    assert send(node, topic, 3) == 0
    assert send(node, topic, 3) == 0, "the retry is deduplicated"
    assert send(node, topic, 5) == errors.OUT_OF_ORDER_SEQUENCE
    assert node.log(topic, 0).end == 4


def test_active_producer_does_not_expire() -> None:
    node, topic = a_node()
    for i in range(5):
        assert send(node, topic, i) == 0
        days(node, 0.5)
    assert OLD in node.log(topic, 0).producers


def test_expiry_per_command_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forgetting, "FORGOTTEN_MAX", 10)
    node, topic = a_node()
    for producer in range(35):
        assert send(node, topic, 0, producer) == 0
    log = node.log(topic, 0)
    days(node, 0.99)
    counts = [len(log.producers)]
    while counts[-1]:
        node.wait(forgetting.MORE_S)
        counts.append(len(log.producers))
    assert max(before - after for before, after in pairwise(counts)) == 10


def test_expired_producers_later_batches_wait_for_its_first() -> None:
    """Otherwise, if the first batch were lost, the second would be stored and the first permanently refused."""
    node, topic = a_node()
    assert send(node, topic, 0) == 0
    days(node, 1.2)
    client = node.client()
    first, second = (a_batch(b"v", producer_id=OLD, producer_epoch=0, base_sequence=i) for i in (1, 2))
    asked = [client.ask(*produce_of(2, (topic, 0, batch))) for batch in (first, second)]
    assert client.answer(asked[1]).results[0][0] == errors.UNSETTLED
    lost = [one for one in node.submitted if one[1] == CommandKind.DATA]
    node.submitted = [one for one in node.submitted if one not in lost]
    node.answer_instead = lambda group, kind: errors.TIMEOUT if kind == CommandKind.DATA else 0
    node.submitted += lost
    node.turns()
    assert client.answer(asked[0]).results[0][0] == errors.TIMEOUT
    node.answer_instead = lambda group, kind: 0
    assert send(node, topic, 2, client=client) == errors.UNSETTLED, "the first batch is still missing"
    assert [send(node, topic, i, client=client) for i in (1, 2, 3)] == [0, 0, 0]
    assert node.log(topic, 0).end == 4
    assert not node.services.produces.breaks.first


def test_old_producer_keeps_order_in_a_new_partition() -> None:
    node, topic = a_node()
    assert send(node, topic, 0) == 0
    days(node, 1.2)
    other = node.create("other")
    client = node.client()
    batches = [a_batch(b"v", producer_id=OLD, producer_epoch=0, base_sequence=i) for i in range(2)]
    node.answer_instead = lambda group, kind: errors.OVERLOADED
    assert client.call(*produce_of(2, (other, 0, batches[0]))).results[0][0] == errors.OVERLOADED
    node.answer_instead = lambda group, kind: 0
    assert client.call(*produce_of(2, (other, 0, batches[1]))).results[0][0] == errors.UNSETTLED
    assert node.log(other, 0).end == 0
    assert [client.call(*produce_of(2, (other, 0, batch))).results[0][0] for batch in batches] == [0, 0]


@pytest.mark.parametrize("returns", [True, False])
def test_producer_is_remembered_while_a_node_with_a_spool_may_be_down(
    returns: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forgetting, "SPOOL_IDLE_FACTOR", 3)
    node, _ = a_node()
    topic = node.create("spooled", 1, config={"availability": "available"})
    monkeypatch.setattr(node, "peer_status", lambda: [(2, False, DAY_S, 0.0)])
    assert send(node, topic, 0) == 0
    days(node, 2)
    assert OLD in node.log(topic, 0).producers
    if returns:
        monkeypatch.setattr(node, "peer_status", lambda: [(2, True, 0.0, 0.0)])
        days(node, 0.02)
        assert OLD in node.log(topic, 0).producers, "its spool is being drained"
    days(node, 0.1 if returns else 1.1)
    assert node.log(topic, 0).producers == {}
