"""Schedules, deduplication IDs and named timers through outages, snapshots and purges, on three nodes in memory."""

import os
from typing import Any

import pytest
from tests.broker.queues.queue_cluster import GROUP, TOPIC, QueueCluster

from corgi.base import levels
from corgi.base.errors import BY_NUMBER
from corgi.base.records import encode_batch
from corgi.core.state.fingerprint import fingerprint
from corgi.wire.dedup_messages import PublishOnce
from corgi.wire.messages import CreateTopic
from corgi.wire.node_messages import SetGroups
from corgi.wire.schedule_messages import ChangeSchedule, ListSchedules
from memory_snapshots import node_with_snapshots

pytestmark = pytest.mark.long


BATCH = encode_batch([(b"k", b"v", (), 0)])
HOUR_MS = 3_600_000


def once(**fields: Any) -> PublishOnce:
    return PublishOnce(os.urandom(12), TOPIC, 0, len(BATCH), **fields)


def hourly(missed: str = "once") -> ChangeSchedule:
    return ChangeSchedule(TOPIC, 0, "report", len(BATCH), "@hourly", missed=missed)


@pytest.mark.parametrize(
    ("missed", "late_ms", "hours"),
    [
        ("all", 300_000, [0, 1, 2]),
        ("once", 300_000, [2]),
        ("once", 0, [2]),
        ("skip", 300_000, []),
        ("skip", 30_000, [2]),
        ("skip", 0, [2]),
    ],
)
def test_runs_missed_in_an_outage_follow_the_policy(missed: str, late_ms: int, hours: list[int]) -> None:
    world = QueueCluster()
    world.ask(hourly(missed), BATCH)
    first_ms = world.ask(ListSchedules()).schedules[0].next_ms
    for member in world.members:
        world.kill(member)
    world.clock.time += (first_ms + 2 * HOUR_MS + late_ms - world.clock.wall_ms()) / 1000
    for member in world.members:
        world.start(member)
    world.run(2.0)
    world.work(10)
    assert [record.timestamp for record in world.client.records] == [first_ms + hour * HOUR_MS for hour in hours]
    assert world.ask(ListSchedules()).schedules[0].next_ms == first_ms + 3 * HOUR_MS


def test_a_purge_cancels_named_timers_and_keeps_schedules_and_dedup_ids() -> None:
    world = QueueCluster()
    world.ask(hourly(), BATCH)
    world.ask(once(timer_name=b"remind", delay_ms=HOUR_MS), BATCH)
    world.ask(once(dedup_id=b"a", window_ms=HOUR_MS), BATCH)
    assert [world.purge(timers=timers).count for timers in (True, False)] == [1, 1]
    assert len(world.ask(ListSchedules()).schedules) == 1
    assert world.ask(once(dedup_id=b"a", window_ms=HOUR_MS), BATCH).duplicate
    assert not world.ask(once(timer_name=b"remind", delay_ms=1), BATCH).duplicate
    assert world.left() == [1]


def test_a_replica_restores_both_tables_from_a_snapshot_and_uses_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("memory_cluster.Node", node_with_snapshots)
    monkeypatch.setattr("corgi.core.state.packed_table.BUCKET_RECORDS", 4)
    monkeypatch.setattr("corgi.core.state.packed_table.RUN_BUCKETS", 2)
    world = QueueCluster()
    first = world.leader()
    behind, third = [member for member in world.members if member != first]
    for member in (first, third):
        world.partition(behind, member)
    world.ask(hourly(), BATCH)
    world.ask(once(timer_name=b"remind", delay_ms=9 * HOUR_MS), BATCH)
    for number in range(20):
        world.ask(once(dedup_id=b"%d" % number, window_ms=9 * HOUR_MS), BATCH)
    world.run(1.5, step=0.025)
    for member in (first, third):
        world.nodes[member].storage.snapshots.demand(GROUP)
    world.run(2.0, step=0.025)
    for member in (first, third):
        world.heal(behind, member)
    world.run(3.0, step=0.025)
    assert world.logged("snapshot-wanted")
    world.ask(once(dedup_id=b"later", window_ms=1), BATCH)
    assert len({fingerprint(node.groups[GROUP].machine) for node in world.nodes.values()}) == 1

    world.filter = lambda sender, _to, message: sender != third or type(message).__name__ != "Prepare"
    world.kill(first)
    world.clock.time += 3_600
    world.run(5.0, step=0.025)
    assert (world.leader(), world.counted("schedules_fired")) == (behind, 1)
    again = world.ask(once(dedup_id=b"7", window_ms=1), BATCH)
    assert (again.duplicate, again.offset) == (True, 7)
    assert world.ask(once(timer_name=b"remind", delay_ms=1), BATCH).duplicate


def test_node_with_an_empty_disk_denies_no_feature_before_it_hears_from_a_peer() -> None:
    world = QueueCluster()
    world.ask(hourly(), BATCH)
    emptied = max(world.nodes.keys() - {world.leader()})
    for other in world.nodes.keys() - {emptied}:
        world.partition(emptied, other)
    world.kill(emptied)
    world.levels[emptied] = levels.FIRST, frozenset()
    world.incarnations[emptied] = b"a new empty disk"
    world.start(emptied, wiped=True, recovering=True)
    requests = ListSchedules(), CreateTopic("other", 1, {"queues": "true"}), SetGroups(3)
    errors = [world.call(request, member=emptied, wait_s=20, step=0.1).error for request in requests]
    assert all(BY_NUMBER[error].retryable for error in errors), errors
    world.reconnect(emptied)
    assert len(world.call(ListSchedules(), member=emptied).schedules) == 1
