"""Batches whose producer has left out or misstated the maximum timestamp, or has sent an invalid header name."""

import pytest
from access_world import fetched, produced
from kafka_world import fields_of, request
from transactional_producer import node_at

from corgi.base import levels
from corgi.base.batches.batch import HEADER, PREFIX_BYTES, check_batch, parse_header
from corgi.base.records import encode_batch, sign
from corgi.broker.kafka.errors import Code
from one_node import START_MS


def undated(codec="none", max_timestamp=-1):
    batch = bytearray(encode_batch([(None, bytes(200), (), START_MS - age) for age in (900, 100, 500)], codec=codec))
    HEADER.pack_into(batch, 0, *parse_header(batch)._replace(max_timestamp=max_timestamp))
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


def client_of(world, software: str):
    client = world.client()
    client.call(fields_of(request(18, 3), client_software_name=software, client_software_version="1"))
    return client


def with_header_name(name: bytes) -> bytes:
    """Return a batch of one record whose header name is these two bytes, of which the first is its length."""
    batch = bytearray(encode_batch([(None, b"v", [("n", b"")], START_MS)]).replace(b"\2n\0", name + b"\0"))
    sign(batch)
    return bytes(batch)


@pytest.mark.parametrize(("software", "version"), [(None, 7), ("sarama", 9)])
@pytest.mark.parametrize("codec", ["none", "gzip"])
def test_node_corrects_a_maximum_timestamp_that_is_the_last_records(software, version, codec):
    world = node_at(levels.NEWEST)
    topic = world.node.create("a")
    client = client_of(world, software) if software else world.client()
    assert produced(client, "a", bytes(undated(codec, START_MS - 500)), None, version) == Code.NONE
    assert world.node.log(topic, 0).entry(0).max_timestamp == START_MS - 100
    assert check_batch(fetched(world.client(), "a", 11)[1]).max_timestamp == START_MS - 100


@pytest.mark.parametrize("version", [7, 9])
def test_header_without_a_name_is_refused(version):
    world = node_at(levels.NEWEST)
    topic = world.node.create("a")
    batch = with_header_name(b"\1\2")  # a null name, and the length of the value
    assert produced(client_of(world, "sarama"), "a", batch, None, version) == Code.INVALID_RECORD
    assert world.node.log(topic, 0).end == 0


def test_header_name_that_is_not_utf_8_is_stored_unchanged():
    world = node_at(levels.NEWEST)
    world.node.create("a")
    batch = with_header_name(b"\2\xff")
    assert produced(client_of(world, "sarama"), "a", batch, None, 9) == Code.NONE
    assert fetched(world.client(), "a", 11)[1][PREFIX_BYTES:] == batch[PREFIX_BYTES:]


def test_record_with_an_impossible_length_is_refused():
    world = node_at(levels.NEWEST)
    topic = world.node.create("a")
    length = b"\xfe" + b"\xff" * 8 + b"\1"  # nearly 2**63, which overflows the codec's check of bounds
    batch = bytearray(encode_batch([(None, b"v" * 9, (), START_MS)]).replace(b"\x12" + b"v" * 9, length))
    sign(batch)
    assert produced(client_of(world, "sarama"), "a", bytes(batch), None, 9) == Code.INVALID_RECORD
    assert world.node.log(topic, 0).end == 0
