"""Kafka clients treat a denial as fatal, so a node whose user directory may be stale closes the connection instead."""

import struct

import pytest
from access_world import BATCH, THEIRS, a_world

from corgi.broker.access.authority import Principal

TOPICS = struct.pack(">ih", 1, len(THEIRS)) + THEIRS.encode()
PRODUCE = struct.pack(">hhi", -1, -1, 1000) + TOPICS + struct.pack(">iii", 1, 0, len(BATCH)) + bytes(BATCH)
METADATA = TOPICS + b"\0"


@pytest.mark.parametrize(("key", "body"), [(0, PRODUCE), (3, METADATA)], ids=["produce", "metadata"])
@pytest.mark.parametrize("is_confirmed", [True, False])
def test_denial_needs_a_confirmed_directory(
    key: int, body: bytes, is_confirmed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = a_world([])
    monkeypatch.setattr(world.context.services.users.copy, "is_confirmed", lambda _: is_confirmed)
    client = world.client()
    world.context.authority.admit(client.session.caller, Principal("alice", "password"))
    client.send(key, 4, body)
    world.node.turns()
    assert len(client.answers()) == is_confirmed
    assert client.session.closed != is_confirmed
    assert not world.context.node.counters.get("internal_errors")
