"""The shortcuts of the job path: runs without a pause, and settlements that share a round."""

from typing import Any

import pytest
from queue_cluster import GROUP, TOPIC, Client, QueueCluster

from corgi.base.ids import Offset
from corgi.base.records import encode_batch
from corgi.broker.queues.dispatch.dispatcher import RUN_MAX
from corgi.wire.messages import Produce
from corgi.wire.queue_messages import SettleMessages, Work, WorkEnded

pytestmark = pytest.mark.long


def send(world: QueueCluster, message: Any, payload: bytes = b"") -> None:
    """Pass a request to the leader, and let it finish without any time passing."""
    leader = world.nodes[world.leader()]
    leader.client_request(world.client, 1, message, memoryview(payload))
    leader.flush()
    world.settle()


def acknowledge(world: QueueCluster, *offsets: int, patient: bool = False) -> None:
    send(world, SettleMessages(TOPIC, 0, "app", tuple(map(Offset, offsets)), patient=patient))


def slot(world: QueueCluster) -> int:
    return world.nodes[world.leader()].groups[GROUP].replica.prefix


def test_a_patient_acknowledgement_shares_the_round_of_the_next_publish() -> None:
    world = QueueCluster()
    world.work(10)
    world.publish(b"a")
    before = slot(world)
    acknowledge(world, 0, patient=True)
    assert (slot(world), world.settled().floor) == (before, 0)
    batch = encode_batch([(b"a", b"v", (), world.clock.wall_ms())])
    send(world, Produce(2, 5000, ((TOPIC, 0, len(batch)),)), batch)
    assert (slot(world), world.settled().floor, world.client.taken) == (before + 1, 1, [0, 1])


def test_a_patient_acknowledgement_is_written_soon_without_a_publish() -> None:
    world = QueueCluster()
    world.work(10)
    world.publish(b"a")
    acknowledge(world, 0, patient=True)
    world.run(0.11)
    assert world.settled().floor == 1


@pytest.mark.parametrize(
    ("keys", "credit", "patient"),
    [((b"a",), 10, False), ((b"a", b"a"), 1, True), ((b"a", b"b"), 1, True), ((b"a", b"b"), 10, True)],
    ids=["awaited", "its key has more", "another key waits", "the worker has more"],
)
def test_an_acknowledgement_that_matters_is_written_at_once(keys: tuple[bytes], credit: int, patient: bool) -> None:
    world = QueueCluster()
    world.work(credit)
    world.publish(*keys)
    acknowledge(world, 0, patient=patient)
    assert world.settled().floor == 1


def hold_disks(world: QueueCluster, *, held: bool) -> None:
    for wal in world.wals.values():
        wal.held = held


def test_one_key_gets_more_while_its_acknowledgement_is_written() -> None:
    world = QueueCluster()
    world.work(500)
    world.publish(*[b"a"] * 200)
    assert world.client.taken == list(range(RUN_MAX))
    hold_disks(world, held=True)
    acknowledge(world, *range(10))
    assert world.client.taken == list(range(RUN_MAX + 10))
    assert world.settled().floor == 0


def test_runs_grow_for_a_worker_that_finishes_them_at_once() -> None:
    world = QueueCluster()
    world.work(500)
    world.publish(*[b"a"] * 1_000)
    runs = []
    for _ in range(4):
        runs.append(world.client.taken[sum(map(len, runs)) :])
        acknowledge(world, *runs[-1])
    assert list(map(len, runs)) == [RUN_MAX, 2 * RUN_MAX, 4 * RUN_MAX, 4 * RUN_MAX]
    assert world.client.taken == list(range(len(world.client.taken)))


def test_a_continued_run_returns_in_order_after_a_failure() -> None:
    world = QueueCluster()
    world.work(500)
    world.publish(*[b"a"] * 200)
    acknowledge(world, *range(10))
    world.client.taken.clear()
    world.ask(world.retry(10, 0))
    assert world.client.taken == [10]


def test_a_continued_run_stays_with_its_worker_after_a_failover() -> None:
    world = QueueCluster()
    world.publish(*[b"a"] * 200)
    first = world.attach("first")
    hold_disks(world, held=True)
    world.send(world.leader(), first, SettleMessages(TOPIC, 0, "app", tuple(map(Offset, range(5)))))
    assert first.taken == list(range(15))
    world.kill(world.leader())
    hold_disks(world, held=False)
    world.run(1.0)
    second = world.attach("second")
    world.attach("first", 2, held=tuple(range(15)))
    assert second.taken == []


def test_a_run_is_not_continued_while_another_key_waits() -> None:
    world = QueueCluster()
    world.work(5)
    world.publish(*[b"a"] * 20)
    world.publish(b"b")
    acknowledge(world, 0)
    assert world.client.taken == [0, 1, 2, 3, 4, 20]


def test_a_fleet_learns_of_an_ended_partition_in_steps() -> None:
    world, clients = QueueCluster(), [Client() for _ in range(1_000)]
    node = world.nodes[world.leader()]
    for number, client in enumerate(clients):
        node.client_request(client, 1, Work(1, TOPIC, 0, "app", f"w{number}", 1, session_ms=60_000), memoryview(b""))
    world.run(0.5)
    node.stop(5.0)
    assert 0 < sum(len(client.pushes) for client in clients) <= 400
    for _ in range(5):
        node.flush()
    assert all(list(map(type, client.pushes)) == [WorkEnded] for client in clients)
