"""Delays and schedules while clocks are wrong, or the date is unknown."""

import os

import pytest
from tests.broker.queues.queue_cluster import TOPIC, QueueCluster

from corgi.base.errors import BY_NUMBER
from corgi.base.records import encode_batch
from corgi.wire.dedup_messages import PublishOnce
from corgi.wire.delay_messages import PublishLater
from corgi.wire.messages import Produce
from corgi.wire.schedule_messages import ChangeSchedule, ListSchedules

pytestmark = pytest.mark.long


BATCH = encode_batch([(b"k", b"v", (), 0)])
HOUR_MS = 3_600_000
YEAR_MS = 365 * 24 * HOUR_MS


def restart(world, wrong_ms):
    """Stop all nodes, and start those in ``wrong_ms``."""
    for node in list(world.nodes):
        world.kill(node)
    world.wrong_ms = wrong_ms
    for node in wrong_ms:
        world.start(node)
    world.run(2.0, 0.01)


def stored(world):
    return world.nodes[world.leader()].groups[0].machine.partitions[TOPIC, 0].end


def later(delay_ms):
    return PublishLater(os.urandom(12), TOPIC, 0, len(BATCH), delay_ms=delay_ms)


def every_second(missed="once"):
    return ChangeSchedule(TOPIC, 0, "tick", len(BATCH), "* * * * * *", missed=missed)


@pytest.mark.parametrize("wrong_ms", [-YEAR_MS, YEAR_MS])
@pytest.mark.parametrize("wrong", [1, 3])
def test_delay_keeps_its_time_with_one_wrong_clock_and_one_node_down(wrong_ms, wrong):
    world = QueueCluster()
    restart(world, {1: 0, 2: 0, 3: 0} | {wrong: wrong_ms})
    world.kill(2)
    world.run(2.0, 0.01)
    assert world.ask(later(5_000), BATCH).due_ms == pytest.approx(world.clock.wall_ms() + 5_000, abs=200)
    restart(world, {1: 0, 2: 0, 3: 0})
    world.run(2.5, 0.01)
    assert stored(world) == 0
    world.run(1.0, 0.01)
    assert stored(world) == 1


def test_without_a_date_delays_are_refused_and_timers_wait():
    world = QueueCluster(delays="true")
    world.ask(later(1_000), BATCH)
    restart(world, {1: 0, 2: HOUR_MS})
    once = PublishOnce(os.urandom(12), TOPIC, 0, len(BATCH), delay_ms=1_000)
    for request in (later(1_000), once, every_second()):
        assert BY_NUMBER[world.request(request, BATCH).error].code == "unsettled"
    delayed = encode_batch([(b"k", b"v", [("corgi-delay-ms", b"1000")], 0)])
    [result] = world.request(Produce(2, 5000, ((TOPIC, 0, len(delayed)),)), delayed).results
    assert BY_NUMBER[result[0]].code == "unsettled"
    world.publish(b"at once")
    assert stored(world) == 1
    world.start(3)
    world.run(1.0, 0.01)
    assert stored(world) == 2


def test_brief_step_of_all_clocks_fires_no_timer():
    world = QueueCluster()
    world.ask(later(HOUR_MS), BATCH)
    for offset_ms in (YEAR_MS, 0):
        world.clock.offset_ms = offset_ms
        world.run(3.0, 0.01)
    assert stored(world) == 0


def test_schedule_from_a_future_date_is_planned_again():
    world = QueueCluster()
    world.ask(every_second(), BATCH)
    restart(world, dict.fromkeys(world.members, YEAR_MS))
    world.clock_hold_s = 8.0
    restart(world, dict.fromkeys(world.members, 0))
    before = stored(world)
    world.run(3.0, 0.01)
    assert stored(world) == before
    world.run(8.0, 0.01)
    assert stored(world) >= before + 3
    assert world.ask(ListSchedules()).schedules[0].next_ms <= world.clock.wall_ms() + 1_000
    assert world.logged("schedule-replanned")


def test_brief_step_back_repeats_no_time_of_a_schedule():
    world = QueueCluster()
    world.clock_hold_s = 6.0
    restart(world, dict.fromkeys(world.members, 0))
    world.ask(every_second("all"), BATCH)
    world.run(8.0, 0.01)
    for offset_ms in (-30_000_000, 0):
        world.clock.offset_ms = offset_ms
        world.run(4.0, 0.01)
    world.run(8.0, 0.01)
    assert 23 <= stored(world) <= 25
    assert not world.logged("schedule-replanned")
