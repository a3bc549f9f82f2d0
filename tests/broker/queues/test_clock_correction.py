"""Backoffs and leases when log time is set back, after the clocks were a year ahead."""

from __future__ import annotations

import pytest
from queue_world import TOPIC, Client, World

from corgi.broker.election import log_time
from corgi.wire.queue_messages import SettleMessages, StopWork, Work

HOUR_MS = 3_600_000
YEAR_MS = 365 * 24 * HOUR_MS


def withhold(world: World, key: bytes, offset: int, ms: int, entry: str) -> None:
    """Receive a message, and retry it or lease it for some time."""
    client = Client()
    world.ask(Work(1, TOPIC, 0, "app", key.decode(), 1, key, unordered=True), client=client)
    fields = {entry: ((offset, ms),), "holder": key.decode(), "attempts": ((offset, 1),), "attempts_max": 5}
    world.ask(SettleMessages(TOPIC, 0, "app", (), **fields, resets=0), client=Client())
    world.ask(StopWork((1,)), client=client)


@pytest.mark.parametrize("entry", ["again", "extended"])
@pytest.mark.parametrize("new_leader", [False, True])
def test_only_deadlines_from_the_wrong_clock_move(entry: str, new_leader: bool, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(log_time, "CLOCK_HOLD_S", 4.0)
    world = World()
    world.publish(b"right", b"wrong and long", b"wrong and short", b"in flight")
    with monkeypatch.context() as patch:
        patch.setattr(world.nodes[world.leader()], "wall_ms", lambda: world.clock.wall_ms() + YEAR_MS)
        withhold(world, b"wrong and long", 1, HOUR_MS, entry)
        withhold(world, b"wrong and short", 2, 2_000, entry)
        world.hand_over()
    withhold(world, b"right", 0, HOUR_MS, entry)
    assert world.attach("worker").taken == [3]
    waiting = world.attach("other")
    world.run(10.0)
    assert world.logged("log-time-set-back")
    if new_leader:
        world.hand_over()
    clients = [waiting, world.attach("other", 2), world.attach("worker", 2, held=(3,))]
    world.run(3.0)
    assert [offset for client in clients for offset in client.taken] == [2]
