"""A produced batch is decoded at most once, however many of its topic's rules need the records."""

from __future__ import annotations

from typing import Any

import pytest

from corgi.base import levels, records
from corgi.base.command import CommandKind
from corgi.state.commands import encode_feature_level
from one_node import OneNode, produce_of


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
