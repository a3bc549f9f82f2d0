"""A topic's rules apply to every produced batch, which is decoded at most once for them."""

from typing import Any

import pytest
from msgspec.structs import replace

from corgi.base import levels, records
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import BY_CODE, PARTITION_NOT_OPEN
from corgi.core.state.commands import encode_feature_level
from one_node import OneNode, produce_of

INVALID = BY_CODE["invalid-record"].number


@pytest.mark.parametrize("delayed", [False, True])
@pytest.mark.parametrize(
    ("config", "decodes"),
    [
        ({}, 0),
        ({"cleanup": "compact"}, 1),
        ({"queues": "true"}, 1),
        ({"delays": "true"}, 1),
        ({"cleanup": "compact", "delays": "true"}, 1),
        ({"queues": "true", "delays": "true"}, 1),
    ],
)
def test_a_batch_is_decoded_at_most_once(
    config: dict[str, str], decodes: int, delayed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = OneNode()
    for group in node.groups:
        node.apply(group, [node.command(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.NEWEST))])
    topic, client = node.create("t", 1, config=config), node.client()
    headers = [("corgi-delay-ms", b"60000")] if delayed else []
    batch = records.encode_batch([(b"key", b"x" * 500, headers, 5)] * 3, codec="gzip")
    calls: list[Any] = []
    decoder = records.decoder
    with monkeypatch.context() as patch:
        patch.setattr(records, "decoder", lambda plain: calls.append(plain) or decoder(plain))
        asked = client.ask(*produce_of(2, (topic, 0, batch)))
    node.turns()
    assert len(calls) == decodes
    assert client.answer(asked).results[0][0] == 0


@pytest.mark.parametrize(
    ("config", "record", "placed", "code", "stored"),
    [
        ({"delays": "true"}, (b"k", b"", [("corgi-delay-ms", b"60000")], 5), False, 0, 0),
        ({"timestamp_before_max_ms": "1000"}, (b"k", b"", [], 5), False, INVALID, 0),
        ({"queues": "true"}, (None, b"", [], 5), True, INVALID, 0),
        ({"queues": "true"}, (b"k", b"", [], 5), True, 0, 1),
        ({"queues": "true"}, (b"k", b"", [], 5), False, PARTITION_NOT_OPEN, 0),
    ],
)
def test_the_rules_apply_on_a_node_that_has_the_partition_before_its_metadata(config, record, placed, code, stored):
    node = OneNode()
    for group in node.groups:
        node.apply(group, [node.command(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.NEWEST))])
    topic = node.create("t", 4, config=config)
    log, topics = node.log(topic, 1), node.groups[0].machine.topics
    topics.by_id.clear()
    topics.end = 0
    node.services.router.topics_changed(["t"])
    request, payload = produce_of(2, (topic, 1, records.encode_batch([record])))
    reply = node.client().call(replace(request, placed=placed), payload)
    assert (reply.results[0][0], log.end) == (code, stored)
