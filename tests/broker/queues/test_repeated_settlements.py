"""A settlement that is sent twice takes effect once."""

import pytest
from queue_cluster import TOPIC, Client, QueueCluster

from corgi.base.errors import OK, UNSETTLED
from corgi.base.ids import Offset
from corgi.core.state.delays import dedup
from corgi.wire.queue_messages import SettleMessages, Taken, WorkEnded

pytestmark = pytest.mark.long


HOUR_MS = 3_600_000


def failure(attempt: int, delay_ms: int = 0, holder: str = "") -> SettleMessages:
    return QueueCluster.retry(0, delay_ms, attempts=((0, attempt),), holder=holder, reasons=((0, "failed"),))


@pytest.fixture
def world() -> QueueCluster:
    world = QueueCluster()
    world.publish(b"k")
    return world


def test_a_resent_retry_is_one_attempt_under_a_new_leader(world: QueueCluster) -> None:
    world.ask(failure(1), client=world.attach("A"))
    world.hand_over()
    again = world.attach("A", 2, held=(0,))  # it has not seen the reply
    world.ask(failure(1), client=again)
    assert world.settled().tries[0].attempts == 1
    assert isinstance(again.pushes[-1], WorkEnded)
    assert world.attach("A", 3).pushes[-1].tries == ((0, 1),)


def test_a_resent_retry_does_not_end_the_next_attempt(world: QueueCluster) -> None:
    first = world.attach("A")
    world.ask(failure(1), client=first)
    assert first.taken == [0, 0]
    second = world.attach("B")
    world.ask(failure(1), client=first)
    assert (first.taken, second.taken, world.settled().tries[0].attempts) == ([0, 0], [], 1)


def test_a_late_retry_keeps_the_backoff_of_a_later_attempt(world: QueueCluster) -> None:
    worker = world.attach("A")
    for message in (failure(1), failure(2, HOUR_MS), failure(1), failure(2), failure(7)):
        world.ask(message, client=worker)
    tried = world.settled().tries[0]
    assert (worker.taken, tried.attempts) == ([0, 0], 2)
    assert tried.not_before_ms > world.clock.wall_ms() + HOUR_MS - 5_000


def test_a_copy_waits_until_the_first_retry_is_written(world: QueueCluster) -> None:
    worker = world.attach("A")
    worker.replies.clear()
    world.nodes[world.leader()].client_request(worker, 1, failure(1), memoryview(b""))
    world.send(world.leader(), worker, failure(1))
    assert [reply.error for reply in worker.replies] == [UNSETTLED, OK]
    assert (worker.taken, world.settled().tries[0].attempts) == ([0, 0], 1)


def test_a_resent_retry_of_an_older_client_is_one_attempt_during_its_backoff(world: QueueCluster) -> None:
    worker = world.attach("A")
    for _ in range(2):
        world.ask(world.retry(0, HOUR_MS), client=worker)
    assert world.settled().tries[0].attempts == 1


def test_a_receipt_of_an_earlier_attempt_leaves_the_message_with_its_holder(world: QueueCluster) -> None:
    holder = world.attach("A", delegated=True)
    for _ in range(2):
        world.ask(failure(1, holder="A"), client=Client())
    assert (holder.taken, world.settled().tries[0].attempts) == ([0, 0], 1)
    assert holder.pushes[-1] == Taken(1, (), ((Offset(0), 1),))


def test_a_death_does_not_replace_the_retry_that_the_worker_reported(world: QueueCluster) -> None:
    worker, leader = world.attach("A"), world.leader()
    world.disconnect(leader, worker)
    world.run(2.9, 0.05)
    for wal in world.wals.values():
        wal.held = True
    world.send(leader, worker, failure(1, HOUR_MS))
    world.run(0.3, 0.05)
    for wal in world.wals.values():
        wal.held = False
    world.run(0.3, 0.05)
    tried = world.settled().tries[0]
    assert (tried.attempts, tried.suspect) == (1, False)


def test_a_resent_request_does_not_reopen_a_message_again(world: QueueCluster) -> None:
    reopen = SettleMessages(TOPIC, 0, "app", (), reopened=(Offset(0),), token=b"one call")
    world.done(0)
    world.nodes[world.leader()].client_request(world.client, 1, reopen, memoryview(b""))
    world.ask(reopen)
    assert ([reply.error for reply in world.client.replies], world.left()) == ([OK, OK], [0])
    world.done(0)
    world.hand_over()
    world.ask(reopen)
    assert world.left() == []


def test_messages_are_reopened_although_the_deduplication_table_is_full(
    world: QueueCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dedup, "IDS_MAX", 0)
    world.done(0)
    world.ask(SettleMessages(TOPIC, 0, "app", (), reopened=(Offset(0),), token=b"one call"))
    assert world.left() == [0]
