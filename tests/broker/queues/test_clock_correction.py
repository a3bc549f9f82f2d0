"""Backoffs, leases and locks after the clocks were a year ahead."""

import pytest
import share_cluster
from queue_cluster import TOPIC, Client, QueueCluster

from corgi.broker.queues.shares.sessions import RENEW
from corgi.wire.queue_messages import SettleMessages, StopWork, Work

pytestmark = pytest.mark.long


YEAR_MS = 365 * 24 * 3_600_000


def withhold(world: QueueCluster, key: bytes, offset: int, ms: int, entry: str) -> None:
    """Receive a message, and retry it or lease it for some time."""
    client = Client()
    world.ask(Work(1, TOPIC, 0, "app", key.decode(), 1, key, unordered=True), client=client)
    fields = {entry: ((offset, ms),), "holder": key.decode(), "attempts": ((offset, 1),), "attempts_max": 5}
    world.ask(SettleMessages(TOPIC, 0, "app", (), **fields, resets=0), client=Client())
    world.ask(StopWork((1,)), client=client)


def run_ahead(world, monkeypatch: pytest.MonkeyPatch) -> None:
    """Publish a message with a wrong clock, and continue under a leader with the right one."""
    with monkeypatch.context() as patch:
        patch.setattr(world.nodes[world.leader()], "wall_ms", lambda: world.clock.wall_ms() + YEAR_MS)
        world.publish(b"a")
        world.hand_over()


@pytest.mark.parametrize("entry", ["again", "extended"])
@pytest.mark.parametrize("new_leader", [False, True])
def test_deadlines_hold_while_log_time_is_ahead(entry: str, new_leader: bool, monkeypatch: pytest.MonkeyPatch):
    world = QueueCluster()
    run_ahead(world, monkeypatch)
    withhold(world, b"a", 0, 1_500, entry)
    if new_leader:
        world.hand_over()
    worker = world.attach("worker")
    world.run(1.0)
    assert worker.taken == []
    world.run(0.8)
    assert worker.taken == [0]


@pytest.mark.parametrize("renewed", [False, True])
def test_share_lock_survives_a_failover_while_log_time_is_ahead(renewed: bool, monkeypatch: pytest.MonkeyPatch):
    world = share_cluster.ShareCluster(queues="true")
    assert world.configure({"share.record.lock.duration.ms": "3000"}) == ""
    run_ahead(world, monkeypatch)
    one = share_cluster.Member(world, "one")
    assert (one.ask(wait_s=1.0), one.has) == ("", {0: 1})
    if renewed:
        assert one.ask({0: RENEW}, fetch=False) == ""
    world.hand_over()
    two = share_cluster.Member(world, "two")
    assert (two.ask(), two.has) == ("", {})
    world.run(3.5, 0.05)
    assert (two.ask(), two.has) == ("", {0: 2})
