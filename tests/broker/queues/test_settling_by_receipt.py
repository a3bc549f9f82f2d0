"""Settlements that one connection sends on behalf of a worker on another, as HTTP gateways do."""

import pytest
from queue_cluster import TOPIC, Client, QueueCluster

from corgi.broker.queues.sessions import RECONFIRM_S
from corgi.wire.queue_messages import SettleMessages, StillWorking, Taken, Work

pytestmark = pytest.mark.long


FAULTS = ("a failover, then the settlement", "the settlement, then a failover", "a lost connection")


def settle_elsewhere(world: QueueCluster, holder: str, done: tuple = (), again: tuple = ()) -> None:
    world.ask(SettleMessages(TOPIC, 0, "app", done, again, holder=holder), client=Client())


def released(client: Client) -> list[int]:
    return [offset for push in client.pushes if isinstance(push, Taken) for offset in push.settled]


def test_the_holder_is_notified_and_its_queue_continues() -> None:
    world = QueueCluster()
    world.publish(b"a", b"a", b"a")
    world.work(1)
    settle_elsewhere(world, "worker", done=(0,))
    assert (released(world.client), world.client.taken) == ([0], [0, 1])

    settle_elsewhere(world, "an earlier worker", done=(1,))
    assert (released(world.client), world.client.taken) == ([0], [0, 1]), "a stale receipt must not free the queue"
    assert world.left() == [2]


def test_a_retry_also_releases_the_later_messages_of_the_queue() -> None:
    world = QueueCluster()
    world.publish(b"a", b"a", b"a")
    reader = world.read(b"a")
    settle_elsewhere(world, "reader of b'a'", done=(0,), again=((1, 0),))
    assert released(reader) == [0, 1, 2]
    assert reader.taken == [0, 1, 2, 1]


def fail_over(world: QueueCluster) -> None:
    world.kill(world.leader())
    world.run(2.0)


def reattach(world: QueueCluster, *held: int, client: Client | None = None, number: int = 2) -> Client:
    """Attach the worker again, as a gateway does."""
    client = client or Client()
    work = Work(number, TOPIC, 0, "app", "worker", 1, held=held, session_ms=3_600_000, unordered=True, delegated=True)
    world.ask(work, client=client)
    world.ask(StillWorking((), (number,)), client=client)
    world.run(RECONFIRM_S)
    return client


def test_a_receipt_stays_valid_on_the_next_leader() -> None:
    world = QueueCluster()
    world.publish(b"a", b"a")
    world.work(1)
    fail_over(world)
    worker = reattach(world, 0)
    assert worker.taken == []
    settle_elsewhere(world, "worker", done=(0,))
    assert (released(worker), worker.taken, world.left()) == ([0], [1], [1])


def detach_and_settle(world: QueueCluster, fault: str, **outcome: tuple) -> None:
    """Settle for the worker in such a way that it is not notified."""
    if fault == "a failover, then the settlement":
        fail_over(world)
    else:
        world.client.closed = True
        world.nodes[world.leader()].client_closed(world.client)
    settle_elsewhere(world, "worker", **outcome)
    if fault == "the settlement, then a failover":
        fail_over(world)


@pytest.mark.parametrize("fault", FAULTS)
def test_a_holder_learns_of_an_acknowledgement_that_it_missed(fault: str) -> None:
    world = QueueCluster()
    world.publish(b"a", b"a")
    world.work(1)
    detach_and_settle(world, fault, done=(0,))
    worker = reattach(world, 0)
    assert released(worker) == [0]
    reattach(world, *worker.taken, client=worker, number=3)
    assert (worker.taken, world.left()) == ([1], [1])


@pytest.mark.parametrize("fault", FAULTS)
def test_a_holder_learns_of_a_retry_that_it_missed(fault: str) -> None:
    world = QueueCluster()
    world.publish(b"a", b"a")
    world.work(1)
    detach_and_settle(world, fault, again=((0, 0),))
    worker = reattach(world, 0)
    assert worker.pushes[-1].tries == ((0, 1),)
    reattach(world, *worker.taken, client=worker, number=3)
    assert (worker.taken, world.left()) == ([0], [0, 1])


def test_a_deposed_leader_confirms_no_settlement() -> None:
    world, elsewhere = QueueCluster(), Client()
    world.publish(b"a", b"a")
    world.work(1)
    old = world.leader()
    for member in world.members:
        if member != old:
            world.partition(old, member)
    settlement = SettleMessages(TOPIC, 0, "app", (0,), timeout_ms=1_000, holder="worker")
    world.nodes[old].client_request(elsewhere, 1, settlement, memoryview(b""))
    world.run(2.0)
    assert [bool(reply.error) for reply in elsewhere.replies] == [True]
    assert (released(world.client), world.client.taken, world.left()) == ([], [0], [0, 1])
