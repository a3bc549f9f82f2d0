"""The short path for a Produce with one batch, compared with the general code."""

import struct
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kafka_world import KafkaClient, KafkaNode

from corgi.base import levels
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import NOT_LEADER, CorgiError
from corgi.base.records import encode_batch
from corgi.broker.kafka.apis import produce
from corgi.broker.kafka.primitives import Reader, put_count, put_text
from corgi.core.state.commands import encode_feature_level
from one_node import START_MS

BATCH = encode_batch([(b"k", b"v" * 200, (), START_MS)])
GAP = encode_batch([(b"k", b"v", (), START_MS)], producer_id=7, producer_epoch=0, base_sequence=5)


def body(name: str, partition: int, batch: bytes, acks: int = -1) -> bytes:
    out = bytearray(b"\0" + struct.pack(">hi", acks, 1000) + b"\2")
    put_text(out, name, compact=True)
    out += b"\2" + struct.pack(">i", partition)
    put_count(out, len(batch), compact=True)
    return bytes(out + batch + bytes(3))


def decode(data: bytes):
    reader = Reader(memoryview(data))
    try:
        return produce.read(reader, 10), reader.at
    except CorgiError as error:
        return error.code


@given(
    st.text(max_size=5) | st.just("n" * 127),
    st.binary(max_size=200),
    st.lists(st.tuples(st.integers(-4, 24), st.sampled_from([0, 1, 2, 3, 127, 128, 255])), max_size=2),
    st.integers(0, 30) | st.none(),
)
def test_short_decoder_agrees_on_any_bytes(name: str, batch: bytes, changes, length: int | None) -> None:
    data = bytearray(body(name, 1, batch))
    for position, byte in changes:
        data[position % len(data)] = byte
    short = decode(bytes(data[:length]))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(produce, "_read_single", lambda _: None)
        assert short == decode(bytes(data[:length]))


def test_usual_request_takes_the_short_paths(monkeypatch: pytest.MonkeyPatch) -> None:
    world = KafkaNode()
    client = KafkaClient(world)
    topic = world.node.create("a")
    monkeypatch.setattr(Reader, "text", None)
    monkeypatch.setattr(produce, "_Pending", None)
    client.send(0, 10, body("a", 0, BATCH))
    world.node.turns()
    assert world.node.log(topic, 0).end == 1


@pytest.mark.parametrize("version", [9, 10])
def test_short_path_gives_the_same_responses(version: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def responses() -> bytes:
        world = KafkaNode()
        client = KafkaClient(world)
        for group in world.node.groups:
            for level in range(2, levels.APPEND_TIME + 1):
                world.node.apply(group, [world.node.command(CommandKind.FEATURE_LEVEL, encode_feature_level(level))])
        world.node.create("a", 2)
        world.node.create("stamped", config={"timestamp_type": "LogAppendTime"})
        requests = [("a", 1, BATCH), ("a", 1, BATCH, 1), ("stamped", 0, BATCH), ("a", 0, GAP), ("a", 2, BATCH)]
        requests += [("b", 0, BATCH), ("a", 0, BATCH[:-1] + b"!"), ("a", 0, BATCH[:-1]), ("a", 0, BATCH, 2)]
        for request in requests:
            client.send(0, version, body(*request))
            world.node.turns()
        world.node.answer_instead = lambda *_: NOT_LEADER
        client.send(0, version, body("a", 0, BATCH))
        world.node.turns()
        assert client.failure is None
        return client.output

    short = responses()
    monkeypatch.setattr(produce, "_handle_single", lambda _: False)
    assert short == responses()


def test_producer_without_idempotence_is_not_read_while_the_backlog_is_full() -> None:
    world = KafkaNode()
    client = KafkaClient(world)
    world.node.create("a")
    for group in world.node.groups:
        group.backlog = SimpleNamespace(limited_until=1.0, admits=lambda *_: False)
    client.send(0, 10, body("a", 0, BATCH))
    assert client.held
    world.node.turns()
    assert not client.held
    assert len(client.answers()) == 1
