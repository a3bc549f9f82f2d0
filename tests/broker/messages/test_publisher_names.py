"""A node reports who published a stored message, and which node accepted it."""

from __future__ import annotations

import pytest

from corgi.base import errors, levels
from corgi.base.command import CommandKind
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.records import restamped
from corgi.core.state.commands import encode_feature_level
from corgi.wire import transaction_messages as t
from corgi.wire.messages import InitProducer, Produce
from corgi.wire.trace_messages import FindTogether, FindTogetherReply
from one_node import Client, OneNode, a_batch


@pytest.fixture
def node() -> OneNode:
    node = OneNode(node=2)
    for group in node.groups:
        node.apply(group, [node.command(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.NEWEST))])
    return node


def publish(client: Client, topic: TopicId, producer_id: int, epoch: int = 0, sequence: int = 0) -> FindTogetherReply:
    """Publish a message and return the node's report on its publisher."""
    batch = a_batch(b"soup") if producer_id < 0 else bytes(restamped(a_batch(b"soup"), producer_id, epoch, sequence))
    [(error, offset, _)] = client.call(Produce(2, 1000, ((topic, 0, len(batch)),)), batch).results
    assert not error
    told = client.call(FindTogether(topic, 0, Offset(offset)))
    assert isinstance(told, FindTogetherReply)
    return told


def test_publisher_name_is_found_by_producer_id(node: OneNode) -> None:
    topic, client = node.create(), node.client()
    web = client.call(InitProducer("web-3")).producer_id
    assert publish(client, topic, web) == FindTogetherReply(0, node=2, by="web-3")
    assert publish(client, topic, web, epoch=1).by == "web-3", "Java producers bump their own epoch"
    assert publish(client, topic, client.call(InitProducer()).producer_id) == FindTogetherReply(0, node=2)
    assert publish(client, topic, -1) == FindTogetherReply(0, node=2)


def test_a_transactional_producer_has_another_name_in_each_epoch(node: OneNode) -> None:
    names = node.groups[0].machine.producer_names
    client = node.client()
    first = client.call(t.InitTransactions("payments", client="web-3"))
    second = client.call(t.InitTransactions("payments", client="web-4"))
    assert (first.producer_id, first.producer_epoch + 1) == (second.producer_id, second.producer_epoch)
    assert names.find(first.producer_id, first.producer_epoch) == "web-3"
    assert names.find(second.producer_id, second.producer_epoch) == "web-4"


def test_lost_name_blocks_no_publish(node: OneNode) -> None:
    node.answer_instead = lambda group, kind: errors.NO_QUORUM if group == GroupId(0) else 0
    assert node.client().call(InitProducer("web-3")).producer_id >= 0
    assert node.counters["producer_names_lost"] == 1
