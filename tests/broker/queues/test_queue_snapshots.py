"""Queues with ``cleanup=settled`` on a replica that catches up from a snapshot."""

import pytest
from tests.broker.queues.queue_cluster import GROUP, TOPIC, QueueCluster

from corgi.base.jobs.queue_controls import ControlChange, Controls, OwnLimits, OwnLimitsChange
from corgi.broker.key_index import memtable
from corgi.core.state.fingerprint import fingerprint
from corgi.wire.queue_messages import ControlQueues, LimitKey
from memory_snapshots import node_with_snapshots

pytestmark = pytest.mark.long


def test_a_replica_that_installed_a_snapshot_delivers_what_cleanup_has_left(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("memory_cluster.Node", node_with_snapshots)
    monkeypatch.setattr(memtable, "MEMTABLE_POSTINGS", 20)
    world = QueueCluster(cleanup="settled", cleanup_groups="app")
    first = world.leader()
    behind, third = [member for member in world.members if member != first]
    keys = [b"star", *[b"other-%d" % n for n in range(9)]]
    for _ in range(3):
        world.publish(*keys)
    for member in (first, third):
        world.partition(behind, member)
    for _ in range(30):
        world.publish(*keys)
    stuck = [10, 150, 320]
    world.done(*[offset for offset in range(330) if offset not in stuck])
    world.run(3.5, step=0.025)
    for member in (first, third):
        world.nodes[member].storage.snapshots.demand(GROUP)
    world.run(2.0, step=0.025)
    for member in (first, third):
        world.heal(behind, member)
    world.run(3.0, step=0.025)
    assert len(world.logged("snapshot-wanted")) == 1
    assert len({fingerprint(node.groups[GROUP].machine) for node in world.nodes.values()}) == 1
    log = world.nodes[behind].groups[GROUP].machine.partitions[TOPIC, 0]
    assert (log.start, log.count) == (10, 3)
    assert world.nodes[behind].services.key_indexes.gauges()["key_index_lag"] == 0

    world.filter = lambda sender, _to, message: sender != third or type(message).__name__ != "Prepare"
    world.kill(first)
    world.run(5.0, step=0.025)
    assert world.leader() == behind
    world.work(9)
    assert [(record.offset, record.key) for record in world.client.records] == [(offset, b"star") for offset in stuck]
    world.done(*stuck)
    world.run(2.0, step=0.025)
    assert (log.count, world.counted("queue_state_rebuilds")) == (0, 0)


def test_controls_survive_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("memory_cluster.Node", node_with_snapshots)
    monkeypatch.setattr("corgi.core.state.snapshots.snapshot.PAUSED_KEYS", 3)
    world = QueueCluster()
    first = world.leader()
    behind, third = [member for member in world.members if member != first]
    for member in (first, third):
        world.partition(behind, member)
    keys = tuple([b"%d" % number for number in range(10)])
    for key in keys:
        world.ask(ControlQueues(TOPIC, 0, "app", ControlChange(paused=True, key=key, rate="5/s")))
        world.ask(LimitKey(TOPIC, 0, "app", OwnLimitsChange(key, 2)))
    world.run(3.5, step=0.025)
    for member in (first, third):
        world.nodes[member].storage.snapshots.demand(GROUP)
    world.run(2.0, step=0.025)
    for member in (first, third):
        world.heal(behind, member)
    world.run(3.0, step=0.025)
    assert world.logged("snapshot-wanted")
    restored = world.nodes[behind].groups[GROUP].machine.settled.by_partition[TOPIC, 0]["app"]
    limits = tuple([OwnLimits(key, 2) for key in keys])
    assert restored.controls == Controls(rate="5/s", paused_keys=keys, key_limits=limits)
