"""What a deposed leader decided about queues does not reach its successor."""

import pytest
from queue_cluster import GROUP, TOPIC, Client, QueueCluster

from corgi.base.errors import NOT_LEADER, TIMEOUT
from corgi.base.jobs.queue_controls import ControlChange
from corgi.wire.queue_messages import (
    ControlQueues,
    FindQueues,
    FindQueuesReply,
    PurgeQueues,
    SettleMessages,
    SettleMessagesReply,
    StillWorking,
    StillWorkingReply,
)

pytestmark = pytest.mark.long


HOUR_MS = 3_600_000


def test_a_stale_departure_keeps_the_session() -> None:
    world = QueueCluster()
    first = world.attach("A")
    old = world.isolate_leader()
    world.disconnect(old, first)
    again = world.attach("A", 2)
    world.publish(b"k")
    world.run(3.2, 0.05)
    world.reconnect(old)
    assert (again.taken, list(world.settled().workers)) == ([0], ["A"])
    world.hand_over(old)
    assert world.attach("B").taken == []


def test_a_stale_retry_keeps_attempts_and_backoff() -> None:
    world = QueueCluster()
    world.publish(b"k")
    first = world.attach("A")
    old = world.isolate_leader()
    world.send(old, first, world.retry(0, 0))
    again = world.attach("A", 2, held=(0,))
    for delay_ms in (0, 0, HOUR_MS):
        world.ask(world.retry(0, delay_ms), client=again)
    tried = world.settled().tries[0]
    world.reconnect(old)
    assert (world.settled().tries[0], tried.attempts) == (tried, 3)
    assert first.replies[-1].error == TIMEOUT  # the deposed leader cannot know what became of its proposal


def test_a_deposed_leader_does_not_call_its_successors_message_missing() -> None:
    world = QueueCluster()
    first = world.attach("A")
    old = world.isolate_leader()
    world.publish(b"k")
    assert world.attach("A", 2).taken == [0]
    world.send(old, first, SettleMessages(TOPIC, 0, "app", (0,)))
    world.reconnect(old)
    assert [reply.error for reply in first.replies if isinstance(reply, SettleMessagesReply)] == [NOT_LEADER]


@pytest.mark.parametrize("asked", [{"queue": b"k"}, {}, {"after": b""}], ids=["one", "longest", "page"])
def test_a_deposed_leader_does_not_report_a_queue_as_empty(asked: dict[str, bytes]) -> None:
    world = QueueCluster()
    first = world.attach("A")
    old = world.isolate_leader()
    world.publish(b"k")
    world.send(old, first, FindQueues(TOPIC, 0, GROUP, **asked))
    world.reconnect(old)
    assert [reply.error for reply in first.replies if isinstance(reply, FindQueuesReply)] == [NOT_LEADER]


def test_a_stale_death_charges_no_attempt() -> None:
    world = QueueCluster()
    world.publish(b"k")
    first = world.attach("A")
    old = world.isolate_leader()
    world.disconnect(old, first)
    world.attach("A", 2, held=(0,))
    world.run(3.2, 0.05)
    world.reconnect(old)
    assert not world.settled().tries


def test_a_stale_purge_spares_messages_in_flight() -> None:
    world = QueueCluster()
    world.publish(b"k")
    before = world.ask(PurgeQueues(TOPIC, 0, "app")).before
    old = world.isolate_leader()
    world.send(old, Client(), PurgeQueues(TOPIC, 0, "app", before=before))
    assert world.attach("A").taken == [0]
    world.reconnect(old)
    assert world.left() == [0]


def test_a_stale_limit_spares_messages_in_flight() -> None:
    world = QueueCluster(queue_age_ms="2000")
    world.ask(ControlQueues(TOPIC, 0, "app", ControlChange(paused=False)))
    world.publish(b"k")
    old = world.isolate_leader()
    assert world.attach("A").taken == [0]
    world.run(3.0, 0.05)
    assert len(world.nodes[old].groups[GROUP].proposals)
    world.reconnect(old)
    assert world.left() == [0]


def test_a_stale_dead_letter_spares_messages_in_flight() -> None:
    world = QueueCluster(queue_age_ms="2000", queue_dead_letters="true")
    world.ask(ControlQueues(TOPIC, 0, "app", ControlChange(paused=False)))
    world.publish(b"k")
    world.run(3.5, 0.05)
    assert len(world.dead()) == 1  # the dead-letter topic exists
    world.publish(b"k")
    old = world.isolate_leader()
    assert world.attach("A").taken == [1]
    world.run(3.0, 0.05)
    assert len(world.nodes[old].groups[GROUP].proposals)
    world.reconnect(old)
    assert (world.left(), len(world.dead())) == ([1], 1)


def test_a_stale_pause_does_not_undo_a_resume() -> None:
    world = QueueCluster()
    world.ask(ControlQueues(TOPIC, 0, "app", ControlChange(paused=False)))
    old = world.isolate_leader()
    world.send(old, Client(), ControlQueues(TOPIC, 0, "app", ControlChange(paused=True)))
    world.ask(ControlQueues(TOPIC, 0, "app", ControlChange(paused=False)))
    world.reconnect(old)
    assert not world.settled().controls.paused


def test_a_successor_does_not_confirm_the_heartbeats_of_a_deposed_leader() -> None:
    world = QueueCluster()
    worker = world.attach("A")
    old = world.isolate_leader()
    worker.replies.clear()
    for _ in range(20):
        world.send(old, worker, StillWorking((1,)))
    world.reconnect(old)
    assert StillWorkingReply() not in worker.replies
