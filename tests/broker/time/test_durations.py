"""Backoffs, leases, deduplication and producer expiry in elapsed time, through clock steps, failovers and restarts."""

import os
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.broker.queues.queue_cluster import TOPIC, Client, QueueCluster

from corgi.base.ids import CHECKPOINTS
from corgi.base.records import encode_batch
from corgi.broker.time.ticks import SLOW_TICK_S, TICK_S
from corgi.core.state.consumers.cursors import read_checkpoint
from corgi.core.state.queues.settlement_records import read_settlement
from corgi.wire.dedup_messages import PublishOnce
from corgi.wire.messages import Produce
from corgi.wire.queue_messages import FindQueues, SettleMessages, StopWork, Work
from effort import cases

pytestmark = pytest.mark.long


BATCH = encode_batch([(b"other", b"v", (), 0)])
HOUR_MS = 3_600_000
YEAR_MS = 365 * 24 * HOUR_MS
ENTRIES = pytest.mark.parametrize("entry", ["again", "extended"])


def withhold(world, ms, entry="again"):
    """Publish a message, receive it, and retry it or lease it for some time. Return when that ends."""
    world.publish(b"job")
    client = Client()
    world.ask(Work(1, TOPIC, 0, "app", "first", 1, b"job", unordered=True), client=client)
    fields = {entry: ((0, ms),), "holder": "first", "attempts": ((0, 1),), "attempts_max": 5}
    ends_at = world.clock.time + ms / 1000
    world.ask(SettleMessages(TOPIC, 0, "app", (), **fields, resets=0), client=Client())
    world.ask(StopWork((1,)), client=client)
    return ends_at


def lateness_s(world, ends_at):
    """Return how long after ``ends_at`` the message is delivered."""
    leader, worker = None, Client()
    while 0 not in worker.taken and world.clock.time < ends_at + 30:
        if world.leader() != leader:  # the preferred leader takes over again
            leader, worker = world.leader(), world.attach("worker")
        world.run(0.1, 0.05)
    return world.clock.time - ends_at


def fail_over(world):
    leader = world.leader()
    world.kill(leader)
    world.run(0.5, 0.02)
    world.start(leader)
    world.run(0.5, 0.02)


def hand_over(world):
    leader = world.leader()
    world.nodes[leader].groups[0].replica.handover(min(world.nodes.keys() - {leader}))
    world.run(0.5, 0.02)


def restart_all(world):
    for node in world.members:
        world.kill(node)
    for node in world.members:
        world.start(node)
    world.run(1.0, 0.02)


def machine(world):
    return world.nodes[world.leader()].groups[0].machine


def is_duplicate(world, window_ms):
    return world.ask(PublishOnce(os.urandom(12), TOPIC, 0, len(BATCH), b"id", window_ms), BATCH).duplicate


@ENTRIES
@pytest.mark.parametrize("step_ms", [-YEAR_MS, -30_000, 30_000, YEAR_MS])
def test_deadline_holds_through_steps_of_all_clocks_and_failovers(entry, step_ms):
    world = QueueCluster()
    world.clock.offset_ms = step_ms
    ends_at = withhold(world, 8_000, entry)
    for offset_ms in (0, step_ms, 0):
        world.clock.offset_ms = offset_ms
        world.run(1.0, 0.05)
        fail_over(world)
    assert 0 <= lateness_s(world, ends_at) < 1.0


@ENTRIES
def test_restart_of_all_nodes_adds_at_most_one_tick(entry):
    world = QueueCluster()
    ends_at = withhold(world, 25_000, entry)
    world.run(21.0, 0.05)
    world.clock.offset_ms = YEAR_MS
    restart_all(world)
    assert 0 <= lateness_s(world, ends_at) < TICK_S + 2.0


def test_deduplication_window_ignores_the_date():
    world = QueueCluster()
    assert not is_duplicate(world, 15_000)
    world.clock.offset_ms = YEAR_MS
    world.run(13.0, 0.05)
    assert is_duplicate(world, 15_000)
    world.clock.offset_ms = -YEAR_MS
    fail_over(world)
    world.run(2.0, 0.05)
    assert not is_duplicate(world, 15_000)


@pytest.mark.parametrize("start", [lambda world: withhold(world, 12_000), lambda world: is_duplicate(world, 12_000)])
def test_idle_leader_ticks_only_while_a_deadline_is_pending(start):
    world = QueueCluster()
    start(world)
    world.run(1.0, 0.05)
    slots = [machine(world).applied]
    for seconds in (20.0, 20.0):
        world.run(seconds, 0.1)
        slots.append(machine(world).applied)
    assert slots[1] - slots[0] in (2, 3)
    assert slots[2] == slots[1]
    world.clock.time += SLOW_TICK_S
    world.run(2.0, 0.05)
    assert machine(world).applied > slots[2]


def test_clients_see_deadlines_as_dates():
    world = QueueCluster()
    world.clock.offset_ms = YEAR_MS
    world.run(1.0, 0.05)
    withhold(world, HOUR_MS)
    expected = pytest.approx(world.clock.wall_ms() + HOUR_MS, abs=500)
    assert world.ask(FindQueues(TOPIC, 0, "app", queue=b"job")).found[0].not_before_ms == expected
    node, log = world.nodes[world.leader()], machine(world).partitions[CHECKPOINTS, 0]
    entries = [log.entry(i) for i in range(log.count)]
    batches = [node.values.in_memory(0, one.slot)[one.at : one.at + one.length] for one in entries]
    stored = [read_settlement(read_checkpoint(batch)[1]) for batch in batches]
    assert [when for settlement in stored for _, when, _ in settlement.tries] == [expected]


def test_step_of_the_date_expires_no_producer():
    world = QueueCluster()
    world.clock_hold_s = 0.0
    restart_all(world)
    for node in world.nodes.values():
        node.options = replace(node.options, producer_idle_s=1_000.0)
    world.clock.time += 100.0
    world.run(1.0, 0.05)
    batch = encode_batch([(b"k", b"v", (), 0)], producer_id=7, producer_epoch=0, base_sequence=0)
    world.ask(Produce(2, 5000, ((TOPIC, 0, len(batch)),)), batch)
    world.clock.offset_ms = YEAR_MS
    world.run(8.0, 0.1)
    assert 7 in machine(world).partitions[TOPIC, 0].producers, "the client may be about to retry its last batch"
    world.clock.time += 1_000.0
    world.run(3.0, 0.05)
    assert not machine(world).partitions[TOPIC, 0].producers


EVENTS = {
    "write": lambda world: world.request(Produce(2, 5000, ((TOPIC, 0, len(BATCH)),)), BATCH),
    "idle": lambda world: world.run(2.0, 0.1),
    "failover": fail_over,
    "handover": hand_over,
    "restart": restart_all,
    "step": lambda world: setattr(world.clock, "offset_ms", HOUR_MS - world.clock.offset_ms),
}


@settings(max_examples=cases(12), deadline=None)
@given(st.lists(st.sampled_from(sorted(EVENTS)), max_size=8))
def test_elapsed_time_never_runs_ahead_of_true_time(events):
    world = QueueCluster()
    lag_ms = None
    for event in events:
        EVENTS[event](world)
        EVENTS["write"](world)
        before, lag_ms = lag_ms, world.clock.time * 1000 - world.nodes[world.leader()].elapsed_ms(0)
        if before is not None:
            assert lag_ms >= before - 2
            assert event == "restart" or lag_ms <= before + 500
