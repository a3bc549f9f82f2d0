"""A message that is deleted in flight keeps its queue under a new leader whose key index never had it."""

import pytest
from queue_cluster import TOPIC, Client, QueueCluster

from corgi.base.ids import Offset
from corgi.base.jobs.job_headers import PRIORITY
from corgi.base.records import encode_batch
from corgi.wire.messages import DeleteRecords, Produce
from corgi.wire.queue_messages import SettleMessages, StopWork, Taken, Work, WorkEnded

pytestmark = pytest.mark.long


def restart_without_the_first_message(world: QueueCluster) -> None:
    """A worker holds offset 0, which is deleted. All nodes then restart, and index only what is left."""
    assert world.attach("A").taken[0] == 0
    world.ask(DeleteRecords(((TOPIC, 0, 1),)))
    for member in world.members:
        world.kill(member)
    for member in world.members:
        world.start(member)
    world.run(1.5, 0.02)


@pytest.fixture
def world() -> QueueCluster:
    world = QueueCluster()
    world.publish(b"anna")
    restart_without_the_first_message(world)
    world.publish(b"anna", b"ben")
    return world


def report(world: QueueCluster, number: int, *named: tuple[int, bytes | None, int]) -> Client:
    """Attach the worker of offset 0 without credit."""
    client = world.attach("A", number, held=(0,))
    if named:
        world.ask(Work(number + 1, TOPIC, 0, "app", "A", 0, None, (0,), 60_000, named=named), client=client)
    return client


def test_the_leader_asks_for_the_key_and_holds_back_only_that_queue(world: QueueCluster) -> None:
    first = report(world, 2)
    other = world.attach("B")
    world.run(0.6, 0.05)
    assert [(type(push), push.unnamed) for push in first.pushes] == [(WorkEnded, (0,))]
    assert other.taken == []
    first = report(world, 3, (0, b"anna", 0))
    assert other.taken == [2]
    world.ask(world.retry(0, 0), client=first)
    assert other.taken == [2, 1]


def test_an_older_client_holds_back_all_queues_until_it_has_finished(world: QueueCluster) -> None:
    world.client = report(world, 2)
    other = world.attach("B")
    world.run(2.0, 0.05)
    assert world.client.taken + other.taken == []
    world.done(0)
    assert sorted(world.client.taken + other.taken) == [1, 2]


def test_deleted_keyless_message_blocks_no_queue(world: QueueCluster) -> None:
    report(world, 2, (0, None, 0))
    assert world.attach("B").taken == [1, 2]


def test_reader_need_not_report_its_queue(world: QueueCluster) -> None:
    world.attach("A", 2)
    reader = Client()
    world.ask(Work(1, TOPIC, 0, "other", "reader", 9, b"anna", (Offset(0),), 60_000), client=reader)
    pooled = Client()
    world.ask(Work(1, TOPIC, 0, "other", "pooled", 9), client=pooled)
    assert pooled.taken == [2]


def test_deleted_message_is_not_reported_to_a_gateway_as_settled(world: QueueCluster) -> None:
    gateway = world.attach("A", 2, held=(0,), delegated=True)
    world.run(0.6, 0.05)
    assert not any(isinstance(push, Taken) for push in gateway.pushes)


def test_the_priority_selects_the_queue() -> None:
    world = QueueCluster(priorities="3")
    batch = encode_batch([(b"anna", b"v", [(PRIORITY, b"2")], world.clock.wall_ms())])
    world.ask(Produce(2, 5000, ((TOPIC, 0, len(batch)),)), batch)
    restart_without_the_first_message(world)
    world.ask(Produce(2, 5000, ((TOPIC, 0, len(batch)),)), batch)
    world.client = report(world, 2, (0, b"anna", 99))
    other = world.attach("B")
    assert other.taken == []
    world.done(0)
    assert other.taken == [1]


@pytest.mark.parametrize("failover", [False, True])
def test_running_message_that_cleanup_removes_keeps_its_key_and_is_settled(monkeypatch, failover) -> None:
    """Another consumer group decides about cleanup, so the message is unsettled although the index has forgotten it."""
    monkeypatch.setattr("corgi.broker.topics.reclaim_pass.WASTE_BYTES_MIN", 1)
    monkeypatch.setattr("corgi.broker.key_index.memtable.MEMTABLE_POSTINGS", 20)
    world = QueueCluster(cleanup="settled", cleanup_groups="other")
    world.publish(b"a")
    world.publish(b"b")
    world.done(0)
    first = world.attach("first")
    world.ask(Work(2, TOPIC, 0, "app", "first", 1, None, (1,), 60_000, unordered=True), client=first)
    for _ in range(10):
        world.publish(*[b"b"] * 20)
    world.ask(SettleMessages(TOPIC, 0, "other", tuple(range(1, 202))))
    world.run(15.0, 0.02)
    if failover:
        world.kill(world.leader())
        world.run(3.0, 0.02)
        first = world.attach("first", 3, (1,))
    second = world.attach("second")
    world.run(1.0)
    assert second.taken == []
    world.ask(StopWork((2, 3)), client=first)
    world.run(1.0)
    assert (second.taken[0], world.left()[0]) == (182, 182)  # the last batch is kept
