"""Large buffers: their earlier contents never reach a frame."""

import os
import sys
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

import corgi
from corgi.base.limits import KIB, MIB
from corgi.broker.kafka.receiver import KafkaReceiver
from corgi.server.runtime import buffers
from corgi.server.runtime.buffers import UNCLEARED_BYTES_MIN, uncleared
from corgi.testing.embedded import Broker
from corgi.wire.receiver import Scratch


@pytest.mark.parametrize("size", [0, UNCLEARED_BYTES_MIN - 1, UNCLEARED_BYTES_MIN, MIB])
def test_uncleared_buffer_is_an_ordinary_bytearray(size: int) -> None:
    buffer, cleared = uncleared(size), bytearray(size)
    assert (type(buffer), len(buffer)) == (bytearray, size)
    assert sys.getrefcount(buffer) == sys.getrefcount(cleared)
    memoryview(buffer)[:] = cleared
    assert buffer == cleared


@given(st.lists(st.integers(8, 600 * KIB), min_size=1, max_size=3), st.integers(5 * KIB, 300 * KIB))
def test_frames_have_none_of_a_buffers_earlier_contents(sizes: list[int], piece: int) -> None:
    receiver = KafkaReceiver(Scratch(allocate=lambda size: bytearray(b"\xff" * size)), MIB)
    stream = b"".join(size.to_bytes(4) + bytes(size) for size in sizes)
    frames = [frame for at in range(0, len(stream), piece) for frame in receiver.feed(stream[at : at + piece])]
    assert [bytes(frame.payload) for frame in frames] == [bytes(size) for size in sizes]


@pytest.mark.long
async def test_node_receives_a_large_request_without_zeroing_a_buffer(monkeypatch: pytest.MonkeyPatch) -> None:
    allocate = Mock(wraps=buffers._new_bytearray)
    monkeypatch.setattr(buffers, "_new_bytearray", allocate)
    async with Broker() as broker, corgi.connect(broker.servers) as mq:
        await mq.topics.create("files", partitions=1)
        await mq.publish("files", os.urandom(600 * KIB))
    assert max(call.args[1] for call in allocate.call_args_list) > 600 * KIB
