"""The handshake with which a purge or a pause takes prefetched messages back from a worker."""

import pytest
from queue_cluster import TOPIC, Client, QueueCluster

from corgi.base.errors import TIMEOUT, UNSETTLED
from corgi.base.jobs.queue_controls import ControlChange
from corgi.broker.queues.revocations import ANSWER_S
from corgi.wire.poll_messages import Poll
from corgi.wire.queue_messages import ControlQueues, PurgeQueues, SettleMessages, StillWorking, Work, WorkEnded

pytestmark = pytest.mark.long


PAUSE = ControlQueues(TOPIC, 0, "app", ControlChange(paused=True))


@pytest.fixture
def world():
    world = QueueCluster()
    world.publish(b"a", b"a", b"a")
    return world


def purge(*offsets):
    return SettleMessages(TOPIC, 0, "app", offsets, worker="purge:operator")


def attach_again(world, worker, number, held, *, withdrawn):
    request = Work(number, TOPIC, 0, "app", "w", 10, None, held, 60_000, unordered=True, withdrawn=withdrawn)
    world.ask(request, client=worker)


def revocations(worker):
    return [push.number for push in worker.pushes if isinstance(push, WorkEnded) and push.revoked]


def test_purge_waits_for_the_answer_of_the_worker(world):
    worker = world.attach("w", withdrawn=False)
    assert world.request(purge(0, 1, 2)) is None
    assert (revocations(worker), world.left()) == ([1], [0, 1, 2])
    attach_again(world, worker, 2, (0,), withdrawn=True)
    assert (world.client.replies[0].stale, world.left()) == ((), [])
    assert worker.taken == [0, 1, 2]


def test_purged_running_message_keeps_its_queue(world):
    worker = world.attach("w", withdrawn=False)
    world.request(purge(0, 1, 2))
    attach_again(world, worker, 2, (0,), withdrawn=True)
    other = world.attach("other")
    world.publish(b"a")
    assert (other.taken, worker.taken[3:]) == ([], [])
    world.ask(SettleMessages(TOPIC, 0, "app", (0,)), client=worker)
    assert other.taken + worker.taken[3:] == [3]


def test_attach_that_crossed_the_revocation_is_no_answer(world):
    worker = world.attach("w", withdrawn=False)
    world.request(purge(0, 1, 2))
    attach_again(world, worker, 2, (0, 1, 2), withdrawn=False)
    assert (revocations(worker), world.client.replies) == ([1, 2], [])


def test_silent_worker_keeps_its_unstarted_messages(world):
    worker = world.attach("w", withdrawn=False)
    world.ask(StillWorking((), started=((1, (0,)),)), client=worker)
    world.request(purge(0, 1, 2))
    world.run(ANSWER_S + 0.2)
    assert (world.client.replies[0].stale, world.left()) == ((1, 2), [1, 2])


def test_purge_takes_the_messages_of_a_dead_worker(world):
    worker = world.attach("w", withdrawn=False)
    world.disconnect(world.leader(), worker)
    other = world.attach("other")
    world.request(purge(0, 1, 2))
    world.run(ANSWER_S)
    assert (world.client.replies[0].stale, world.left(), other.taken) == ((), [], [])


def test_workers_of_other_queues_are_not_disturbed(world):
    world.ask(ControlQueues(TOPIC, 0, "app", ControlChange(concurrency=3)))
    worker = world.attach("w", withdrawn=False)
    world.publish(b"b")
    assert world.ask(purge(3)).stale == ()
    assert (revocations(worker), world.left()) == ([], [0, 1, 2])


def test_purge_reports_timed_leases_as_stale(world):
    world.ask(Poll(TOPIC, 0, "app", 1, "holder", 1, 60_000, 0))
    assert (world.ask(purge(0, 1, 2)).stale, world.left()) == ((0,), [])


def test_purge_of_all_queues_includes_prefetched_messages(world):
    worker = world.attach("w", withdrawn=False)
    assert world.request(PurgeQueues(TOPIC, 0, "app", before=3)) is None
    attach_again(world, worker, 2, (0,), withdrawn=True)
    assert (world.client.replies[0].count, world.left()) == (2, [0])


def test_pause_takes_prefetched_messages_back(world):
    worker = world.attach("w", withdrawn=False)
    assert world.request(PAUSE) is None
    attach_again(world, worker, 2, (), withdrawn=True)
    assert (world.client.replies[0].error, worker.taken) == (0, [0, 1, 2])
    world.ask(ControlQueues(TOPIC, 0, "app", ControlChange(paused=False)))
    assert worker.taken == [0, 1, 2, 0, 1, 2]


def test_new_leader_repeats_a_pause_and_postpones_a_purge(world):
    world.attach("w", withdrawn=False)
    world.request(PAUSE)
    world.nodes[world.leader()].services.led_partitions.stopping()
    world.run(0.2)
    assert world.client.replies[0].error == TIMEOUT  # the pause is stored, so this is no refusal
    assert world.request(purge(0, 1, 2)).error == UNSETTLED
    worker = Client()
    world.request(Work(2, TOPIC, 0, "app", "w", 10, None, (0, 1, 2), 60_000, withdrawn=False), client=worker)
    assert revocations(worker) == [2]
