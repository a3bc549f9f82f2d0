"""Responses that list everything are built in steps across event loop iterations, and are not built twice."""

from collections.abc import Callable
from typing import Any

import pytest
from kafka_world import KafkaClient, KafkaNode

from corgi.broker.kafka.apis import api_versions, describe_configs, describe_log_dirs, list_offsets, metadata
from corgi.broker.kafka.codec import Body, write_body
from corgi.broker.kafka.response_cache import ResponseCache
from corgi.broker.service import steps
from corgi.wire import messages as m

TOPICS = [f"topic-{number}" for number in range(40)]
QUESTIONS: dict[str, tuple[Any, Body]] = {
    "metadata": (metadata, metadata.Request()),
    "metadata of names": (metadata, metadata.Request(tuple([metadata.Wanted(name=name) for name in TOPICS]))),
    "offsets": (
        list_offsets,
        list_offsets.Request(
            -1, 0, tuple([list_offsets.Topic(name, (list_offsets.RequestPartition(0),)) for name in TOPICS])
        ),
    ),
    "settings": (
        describe_configs,
        describe_configs.Request(tuple([describe_configs.Resource(2, name) for name in TOPICS]), synonyms=True),
    ),
    "sizes": (describe_log_dirs, describe_log_dirs.Request(None)),
}


@pytest.fixture
def world() -> KafkaNode:
    world = KafkaNode()
    for name in TOPICS:
        world.node.create(name, 1)
    return world


def send(client: KafkaClient, module: Any, body: Body) -> None:
    api = module.API
    version = api.versions[1]
    out = bytearray()
    write_body(body, version, out, flexible=version >= api.flexible)
    client.send(api.key, version, bytes(out))


def answered(client: KafkaClient, turn: Callable[[], None]) -> tuple[int, bytes]:
    """Return the number of event loop iterations that the response took, and the response."""
    for turns in range(1000):
        answers = client.answers()
        if answers:
            return turns, answers[0][1]
        turn()
    raise AssertionError("no answer")


@pytest.mark.parametrize("question", QUESTIONS)
def test_others_are_served_while_a_long_answer_is_made(
    world: KafkaNode, question: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    module, body = QUESTIONS[question]
    expected = world.client()
    send(expected, module, body)
    world.node.turns()
    ((_, at_once),) = expected.answers()
    world.context.metadata, world.context.topics = ResponseCache(), ResponseCache()
    monkeypatch.setattr(steps, "STEP", 1)
    asking, other = world.client(), world.client()
    send(asking, module, body)
    world.node.turn()
    assert not asking.answers()
    send(other, api_versions, api_versions.Request("test", "1"))
    assert other.answers(), "the other client is not blocked"
    turns, in_steps = answered(asking, world.node.turn)
    assert turns >= 1
    assert in_steps == at_once


def test_response_for_a_closed_client_is_abandoned(world: KafkaNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "STEP", 1)
    client = world.client()
    send(client, metadata, metadata.Request())
    client.session.lost()
    world.node.turns()
    assert world.node.calls == []
    assert client.output == b""


def test_only_changed_topics_are_encoded_again(world: KafkaNode, monkeypatch: pytest.MonkeyPatch) -> None:
    encoded: list[str | None] = []
    encode = metadata._Answer._encode

    def counted(self: Any, code: int, name: str | None, *more: Any) -> bytes:
        encoded.append(name)
        return encode(self, code, name, *more)

    monkeypatch.setattr(metadata._Answer, "_encode", counted)
    client = world.client()
    send(client, metadata, metadata.Request())
    assert sorted(map(str, encoded)) == sorted(TOPICS)
    encoded.clear()
    assert world.node.client().call(m.AlterTopic(TOPICS[3], 2)).error == 0
    world.node.create("new")
    send(client, metadata, metadata.Request())
    assert encoded == [TOPICS[3], "new"]
