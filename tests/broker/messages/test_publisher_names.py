"""A node records the names of producers."""

import pytest

from corgi.base import errors, levels
from corgi.base.cluster.command import CommandKind
from corgi.base.ids import GroupId
from corgi.core.state.commands import encode_feature_level
from corgi.wire import transaction_messages as t
from corgi.wire.messages import InitProducer
from one_node import OneNode


@pytest.fixture
def node() -> OneNode:
    node = OneNode(node=2)
    for group in node.groups:
        node.apply(group, [node.command(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.NEWEST))])
    return node


def test_publisher_name_is_found_by_producer_id(node: OneNode) -> None:
    names, client = node.groups[0].machine.producer_names, node.client()
    web, unnamed = client.call(InitProducer("web-3")).producer_id, client.call(InitProducer()).producer_id
    assert names.find(web, 0) == "web-3"
    assert names.find(web, 1) == "web-3", "Java producers bump their own epoch"
    assert names.find(unnamed, 0) == ""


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
