"""The shortcuts of the job path: inlined dispatching, runs without a pause, and settlements that share a round."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest
from queue_cluster import GROUP, TOPIC, Client, QueueCluster

from corgi.base.ids import Offset, TopicId
from corgi.base.records import encode_batch
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.key_index.memory_files import MemoryFiles
from corgi.broker.key_index.names import KEYLESS
from corgi.broker.queues.dispatch.dispatcher import RUN_MAX, Dispatcher
from corgi.broker.queues.dispatch.ready_queues import ReadyQueues
from corgi.broker.queues.dispatch.turns import Turns
from corgi.broker.service.scopes import Kind, Scope, Scopes, Subject
from corgi.state.index import PartitionLog
from corgi.state.settled import Settled, ranges_of, settle
from corgi.state.settlement_records import Settlement
from corgi.wire.messages import Produce
from corgi.wire.queue_messages import SettleMessages, Work, WorkEnded
from effort import cases


class Taker:
    name, queue, client, run_max = "worker", None, None, RUN_MAX

    def __init__(self) -> None:
        self.out: dict[Offset, Any] = {}


def deliveries(seed: int) -> list[list[int]]:
    """Return what three workers receive while messages are published, settled, failed, returned and purged."""
    chance, log, now = random.Random(seed), PartitionLog(TopicId(20), 0), [0]
    index, takers, found = KeyIndex(log, MemoryFiles(lambda _: None), 0), [Taker() for _ in range(3)], []
    host = SimpleNamespace(crowded=False, packing=False, takers=3, schedule=lambda: None)
    host.scope = Scope(Scopes(host), Subject(Kind.TOPIC, "dispatcher"))
    host.steady_ms = host.elapsed_ms = lambda: now[0]
    dispatch, names = Dispatcher(index, Settled(), host), [KEYLESS] * chance.choice((0, 20)) + list(range(1, 40))
    for now[0] in range(1, 150):
        act, taker = chance.random(), chance.choice(takers)
        heads = sorted({dispatch.in_flight.in_queue_with(offset)[0] for offset in taker.out})
        if act < 0.2:
            first, log.end = log.end, Offset(log.end + chance.randrange(60))
            index.tail.add(range(first, log.end), [chance.choice(names) for _ in range(first, log.end)])
            index.tail.end = log.end
        elif act < 0.55:
            dispatch.scan()
            found.append(dispatch.delivery.take(taker, chance.randrange(1, 20)))
        elif act < 0.85:
            done = heads if act < 0.8 else chance.sample(range(log.end), min(log.end, 5))
            dispatch.settled = settle(dispatch.settled, Settlement(ranges_of(done)), log.end)
            dispatch.returns.done(
                done if act < 0.8 else [at for at in done if at not in dispatch.delivery._leases.in_flight]
            )
        elif act < 0.95 and heads:
            dispatch.settled = settle(dispatch.settled, Settlement(tries=((heads[0], now[0] + 5, 1),)), log.end)
            dispatch.returns.failed(heads[0], now[0] + 5)
        else:
            dispatch.returns.give_back(taker)
        dispatch.step()
    return found


@pytest.mark.parametrize("seed", range(cases(40)))
def test_inlined_dispatching_equals_the_general_rules(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    inlined = deliveries(seed)
    monkeypatch.setattr(Turns, "_unrestricted", lambda _: False)
    monkeypatch.setattr(Turns, "_all_new", lambda *_: False)
    monkeypatch.setattr(ReadyQueues, "rest_all", lambda self, queues: list(map(self.rest, queues)))
    assert deliveries(seed) == inlined
    assert sum(map(len, inlined)) > 100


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
