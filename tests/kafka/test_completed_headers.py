"""The maximum timestamp of a batch whose producer has left it out."""

import pytest
from access_world import fetched, produced
from transactional_producer import node_at

from corgi.base import levels
from corgi.base.batch import HEADER, check_batch, parse_header
from corgi.base.records import encode_batch, sign
from corgi.broker.kafka.errors import Code
from one_node import START_MS


def undated(codec="none"):
    batch = bytearray(encode_batch([(None, bytes(200), (), START_MS - age) for age in (900, 100, 500)], codec=codec))
    HEADER.pack_into(batch, 0, *parse_header(batch)._replace(max_timestamp=-1))
    sign(batch)
    return batch


@pytest.mark.parametrize(("version", "codec"), [(7, "none"), (9, "none"), (9, "gzip")])
def test_node_fills_in_the_maximum_timestamp(version, codec):
    world = node_at(levels.NEWEST)
    topic = world.node.create("a")
    assert produced(world.client(), "a", bytes(undated(codec)), None, version) == Code.NONE
    assert world.node.log(topic, 0).entry(0).max_timestamp == START_MS - 100
    assert check_batch(fetched(world.client(), "a", 11)[1]).max_timestamp == START_MS - 100


def test_damaged_batch_gets_no_new_checksum():
    world = node_at(levels.NEWEST)
    world.node.create("a")
    batch = undated()
    batch[-5] ^= 1
    assert produced(world.client(), "a", bytes(batch)) == Code.CORRUPT_MESSAGE
