"""The name of a timer applies to one partition, also for released SDKs and across the activation of that rule."""

import os

import pytest

from corgi.base import levels
from corgi.base.errors import BY_CODE, OK
from corgi.base.jobs.origin_headers import TIMER_NAME_BYTES_MAX, as_partition_id, is_named, named_timer_id, timer_name
from corgi.base.records import encode_batch
from corgi.broker.delays import timer_names
from corgi.core.state.delays.timer_keys import new_key
from corgi.wire.dedup_messages import PublishOnce
from corgi.wire.delay_messages import CancelTimer, ListTimers
from corgi.wire.messages import CreateTopic
from corgi.wire.steering_messages import FireTimers
from memory_cluster import Cluster
from memory_snapshots import node_with_snapshots

pytestmark = pytest.mark.long

BATCH = encode_batch([(None, b"v", (), 0)])
NAME = b"n" * TIMER_NAME_BYTES_MAX
LAST = 2  # the partition that SDKs name when they cancel by name
OVER = BY_CODE["timer-over"].number


class NamedTimers(Cluster):
    """A topic whose three partitions share one Paxos group."""

    def __init__(self) -> None:
        super().__init__(groups=1)
        self.elect_leaders()
        self.ask(CreateTopic("reminders", LAST + 1, {"delays": "true"}, "", -1, 5000))
        self.topic = self.nodes[self.leader()].meta.topics.by_name["reminders"].topic
        self.by_name = named_timer_id(self.topic, NAME)

    def publication(self, partition: int) -> PublishOnce:
        return PublishOnce(os.urandom(12), self.topic, partition, len(BATCH), delay_ms=3_600_000, timer_name=NAME)

    def publish(self, partition: int):
        return self.ask(self.publication(partition), BATCH)

    def find(self, id_: bytes, partition: int) -> CancelTimer:
        """Return the second request of a cancellation."""
        offset = self.ask(CancelTimer(id_, self.topic, partition, find=True)).offset
        return CancelTimer(id_, self.topic, partition, offset=offset)

    def pending(self) -> list[int]:
        return sorted(timer.partition for timer in self.ask(ListTimers(None, 10)).timers)


@pytest.fixture
def upgraded(monkeypatch):
    """A cluster with a timer in partition 0 from before the rule."""
    with monkeypatch.context() as patch:
        patch.setattr(levels, "PARTITION_TIMER_NAMES", levels.NEWEST + 1)
        world = NamedTimers()
        assert world.publish(0).timer == world.by_name
    return world


def test_released_sdks_can_parse_and_cancel_each_id():
    world = NamedTimers()
    first, second = world.publish(0), world.publish(LAST)
    assert not second.duplicate
    assert is_named(first.timer)
    assert timer_name(first.timer) == NAME
    assert {timer.id for timer in world.ask(ListTimers(None, 10)).timers} == {first.timer}
    world.ask(world.find(second.timer, LAST))
    assert world.request(CancelTimer(second.timer, world.topic, LAST, find=True)).error == OVER
    assert world.pending() == [0]


def test_one_cancellation_by_name_covers_the_paxos_group_and_spares_successors():
    world = NamedTimers()
    world.publish(0)
    world.publish(1)
    cancellation = world.find(world.by_name, LAST)
    world.publish(LAST)
    world.ask(cancellation)
    assert world.pending() == [LAST]
    assert not world.publish(0).duplicate
    assert world.request(cancellation).error == OK
    assert world.pending() == [0, LAST]


def test_earlier_timer_deduplicates_only_its_partition(upgraded):
    again = upgraded.publish(0)
    assert (again.duplicate, again.timer) == (True, upgraded.by_name)
    assert not upgraded.publish(1).duplicate
    upgraded.ask(upgraded.find(upgraded.by_name, LAST))
    assert upgraded.pending() == []


def test_earlier_timer_is_cancelled_alone(upgraded):
    upgraded.publish(1)
    upgraded.ask(upgraded.find(as_partition_id(upgraded.by_name), 0))
    assert upgraded.pending() == [1]


def test_earlier_id_fires_the_successor_in_its_partition(upgraded):
    upgraded.ask(upgraded.find(upgraded.by_name, LAST))
    upgraded.publish(0)
    upgraded.publish(1)
    before = upgraded.ask(FireTimers(upgraded.topic, 0, upgraded.by_name, -1)).before
    upgraded.ask(FireTimers(upgraded.topic, 0, upgraded.by_name, before))
    assert upgraded.pending() == [1]


@pytest.mark.parametrize("partition", [1, LAST])
def test_publish_that_the_activation_overtakes_is_retried(upgraded, monkeypatch, partition):
    upgraded.publish(1)
    monkeypatch.setattr(timer_names, "new_key", lambda *args: new_key(*args[:-1], levels.SETTLEMENT_FIELDS))
    assert upgraded.request(upgraded.publication(partition), BATCH).error == BY_CODE["unsettled"].number
    assert upgraded.pending() == [0, 1]


def test_timer_without_its_key_is_refused_after_the_activation(monkeypatch):
    world = NamedTimers()
    monkeypatch.setattr(timer_names, "keyed_name", lambda name, _: name)
    keyed = encode_batch([(b"k", b"", (), 0)])  # as long as BATCH
    assert world.request(world.publication(0), keyed).error == BY_CODE["unsettled"].number


def test_both_kinds_survive_the_activation_and_a_restart_from_a_snapshot(monkeypatch):
    monkeypatch.setattr("memory_cluster.Node", node_with_snapshots)
    monkeypatch.setattr(levels, "SERVED", levels.NEWEST - 1)
    monkeypatch.setattr(levels, "PARTITION_TIMER_NAMES", levels.NEWEST)
    world = NamedTimers()
    assert world.publish(0).timer == world.by_name
    world.raise_level()
    assert not world.publish(1).duplicate
    for node in world.nodes.values():
        node.storage.snapshots.demand(0)
    world.run(2.0, step=0.025)
    for member in world.members:
        world.kill(member)
        world.start(member)
    world.run(2.0)
    assert [world.publish(partition).duplicate for partition in range(3)] == [True, True, False]
    world.ask(world.find(world.by_name, LAST))
    assert world.pending() == []
