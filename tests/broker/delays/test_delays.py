"""Delayed messages on three nodes: each is published exactly once and never early, whichever node leads."""

import random
from typing import Any

import pytest

from corgi.base import levels
from corgi.base.errors import BY_NUMBER
from corgi.base.ids import DELAY, GroupId, NodeId, TopicId
from corgi.base.records import encode_batch, read_batch
from corgi.broker.delays import schedule
from corgi.broker.topics import compaction_plan
from corgi.wire import delay_messages as d
from corgi.wire.dedup_messages import PublishOnce
from corgi.wire.messages import AlterTopic, Metadata, Produce
from fake_connection import Connection
from memory_cluster import Cluster

pytestmark = pytest.mark.long


TOPIC = TopicId(16)
GROUP = GroupId(0)
ONE = NodeId(1)


class DelayCluster(Cluster):
    def __init__(self) -> None:
        super().__init__(nodes=3, groups=1, rise_after_s=0.5)
        self.run(2.0)
        self.create_topic("t", run_s=0.3)

    def reply_to(self, message: Any, payload: bytes = b"", *, member: NodeId = ONE) -> Any:
        return self.request(message, payload, member=member, run_s=0.3)

    def later(self, id_: bytes, after_ms: int, value: bytes = b"x", *, member: NodeId = ONE) -> int:
        """Publish a delayed message and return its due time."""
        batch = encode_batch([(b"key", value, (), 5)])
        answer = self.reply_to(d.PublishLater(id_, TOPIC, 0, len(batch), delay_ms=after_ms), batch, member=member)
        assert not answer.error, answer
        return answer.due_ms

    def cancel(self, id_: bytes, *, member: NodeId = ONE) -> str:
        error = self.reply_to(d.CancelTimer(id_, TOPIC, 0), member=member).error
        return BY_NUMBER[error].code if error else ""

    def published(self) -> dict[NodeId, int]:
        return {member: node.groups[GROUP].machine.partitions[TOPIC, 0].end for member, node in self.nodes.items()}

    def values(self) -> list[bytes | None]:
        """Return the published values in offset order."""
        return [record.value for record in self.stored_records("t")]

    def run_to(self, wall_ms: int) -> None:
        self.run((wall_ms - self.clock.wall_ms()) / 1000)


def test_a_message_is_published_when_it_is_due() -> None:
    world = DelayCluster()
    due_ms = world.later(b"a", 2_000, member=NodeId(2))
    world.run_to(due_ms - 20)
    assert set(world.published().values()) == {0}
    world.run_to(due_ms + 50)
    assert set(world.published().values()) == {1}
    log = world.nodes[ONE].groups[GROUP].machine.partitions[TOPIC, 0]
    assert log.entry(0).max_timestamp >= due_ms, "retention measures the age from this timestamp"


def test_the_schedule_is_refilled_when_its_window_is_empty(monkeypatch: Any) -> None:
    monkeypatch.setattr(schedule, "WINDOW_TIMERS", 1)
    world = DelayCluster()
    due_ms = [world.later(b"%d" % number, 2_000 * (3 - number)) for number in range(3)]
    for number, when_ms in enumerate(reversed(due_ms)):
        world.run_to(when_ms - 20)
        assert set(world.published().values()) == {number}
        world.run_to(when_ms + 50)
        assert set(world.published().values()) == {number + 1}


def test_the_next_leader_publishes_what_the_last_one_did_not() -> None:
    world = DelayCluster()
    due_ms = max(world.later(b"%d" % number, 3_000) for number in range(5))
    world.kill(world.leader())
    world.run_to(due_ms + 3_000)
    assert set(world.published().values()) == {5}


@pytest.mark.parametrize("window", [7, 5_000])
@pytest.mark.parametrize("failover", [False, True])
def test_equal_due_times_keep_their_order(monkeypatch: Any, window: int, failover: bool) -> None:
    monkeypatch.setattr(schedule, "WINDOW_TIMERS", window)
    world, chance = DelayCluster(), random.Random(1)
    due_ms = world.clock.wall_ms() + 1_000
    timers = [(chance.randbytes(chance.choice((4, 12))), due_ms + chance.randrange(2)) for _ in range(900)]
    for number, (id_, when_ms) in enumerate(timers):
        batch = encode_batch([(b"key", b"%d" % number, (), 5)])
        request = d.PublishLater(id_, TOPIC, 0, len(batch), when_ms)
        world.nodes[ONE].client_request(Connection(), 1, request, memoryview(batch))
    assert world.cancel(timers[3][0]) == ""
    expected = sorted(set(range(900)) - {3}, key=lambda number: (timers[number][1], number))
    listed = world.reply_to(d.ListTimers(most=500))
    assert (listed.total, [one.id for one in listed.timers]) == (899, [timers[n][0] for n in expected[:500]])
    if failover:
        world.kill(world.leader())
    world.run_to(due_ms + 2_000)
    assert world.values() == [b"%d" % number for number in expected]


def test_a_slower_clock_does_not_put_a_message_before_its_predecessor() -> None:
    world = DelayCluster()
    batch = encode_batch([(b"key", b"x", (), 5)])

    def due_ms(id_: bytes, ahead_ms: int) -> int:
        expected_ms = world.clock.wall_ms() + 9_000
        request = d.PublishLater(id_, TOPIC, 0, len(batch), delay_ms=9_000, not_before_ms=expected_ms + ahead_ms)
        return int(world.reply_to(request, batch).due_ms - expected_ms)

    assert [due_ms(b"a", -10), due_ms(b"b", 800), due_ms(b"c", 3_600_000)] == [0, 800, 0]


@pytest.mark.parametrize("kind", [d.PublishLater, PublishOnce])
def test_a_late_retry_is_refused_after_the_clocks_have_passed_its_limit(kind, monkeypatch) -> None:
    world = DelayCluster()
    batch = encode_batch([(b"key", b"x", (), 5)])
    request = kind(bytes(12), TOPIC, 0, len(batch), delay_ms=600_000, repeat_until_ms=world.clock.wall_ms() + 655_000)
    assert world.reply_to(request, batch).error == 0
    later_ms = world.clock.wall_ms() + 3_600_000
    for node in world.nodes.values():
        monkeypatch.setattr(node, "wall_ms", lambda: later_ms)
    assert world.reply_to(Metadata(())).time_ms == later_ms
    assert BY_NUMBER[world.reply_to(request, batch).error].code == "timer-over"


def lower_the_limit_under_a_timer(world: DelayCluster) -> None:
    world.later(b"large", 3_000, value=b"x" * 5_000)
    due_ms = world.later(b"small", 3_000)
    assert world.reply_to(AlterTopic("t", 0, {"max_batch_bytes": "2048"})).error == 0
    world.hand_over()
    world.run_to(due_ms + 500)


def test_message_is_published_although_the_limit_was_lowered() -> None:
    world = DelayCluster()
    lower_the_limit_under_a_timer(world)
    assert world.values() == [b"x" * 5_000, b"x"]
    assert world.reply_to(d.ListTimers()).total == 0


def test_below_level_6_a_message_waits_until_its_topic_accepts_it(monkeypatch: Any) -> None:
    monkeypatch.setattr(levels, "ACCEPTED_SIZES", levels.NEWEST + 1)
    world = DelayCluster()
    lower_the_limit_under_a_timer(world)
    assert world.reply_to(d.ListTimers()).total == 2
    assert world.reply_to(AlterTopic("t", 0, {"max_batch_bytes": "8192"})).error == 0
    world.run(6.0, 0.05)
    assert world.values() == [b"x" * 5_000, b"x"]


def test_first_of_cancel_and_release_wins() -> None:
    world = DelayCluster()
    due_ms = world.later(b"a", 1_000)
    world.later(b"b", 600_000)
    assert world.cancel(b"b", member=NodeId(2)) == ""
    assert world.cancel(b"b", member=NodeId(3)) == "", "cancelling is idempotent"
    world.run_to(due_ms + 100)
    assert world.cancel(b"a") == "timer-over"
    world.later(b"a", 1_000)  # the reply was lost, and the client retries
    world.run(2.0)
    assert set(world.published().values()) == {1}
    assert world.reply_to(d.ListTimers()).total == 0


def test_long_timers_are_compacted_out_of_their_batches(monkeypatch: Any) -> None:
    world = DelayCluster()
    for number in range(20):
        world.later(b"%d" % number, 3_600_000, value=b"%d" % number)
    for number in range(0, 20, 2):
        world.cancel(b"%d" % number)
    monkeypatch.setattr(compaction_plan, "TIMERS_BYTES_MIN", 1)
    world.run(30.0)
    for member, node in world.nodes.items():
        machine = node.groups[GROUP].machine
        log = machine.partitions[DELAY, 0]
        entries = [log.entry(log.find(timer.offset)) for _, timer in machine.timers.by_id.items()]
        assert len(entries) == 10
        assert len({entry.slot for entry in entries[:9]}) == 1, f"on node {member} they lie together"
        assert log.count < 15, "almost all of the other batches are deleted"


def test_list_shows_the_next_timers() -> None:
    world = DelayCluster()
    world.later(b"b", 90_000)
    world.later(b"a", 60_000)
    reply = world.reply_to(d.ListTimers((TOPIC,), most=1))
    assert (reply.total, [timer.id for timer in reply.timers]) == (2, [b"a"])
    assert world.reply_to(d.ListTimers((TopicId(99),))).total == 0


def test_the_batch_keeps_what_its_producer_set() -> None:
    (record,) = read_batch(encode_batch([(b"key", b"x", (), 5)]))
    world = DelayCluster()
    world.later(b"a", 0)
    log = world.nodes[ONE].groups[GROUP].machine.partitions[TOPIC, 0]
    entry = log.entry(0)
    value = world.nodes[ONE].values.in_memory(GROUP, entry.slot)
    assert value is not None
    (stored,) = read_batch(memoryview(value)[entry.at : entry.at + entry.length], checked=True)
    assert (stored.key, stored.value, stored.timestamp) == (record.key, record.value, record.timestamp)


def test_compaction_keeps_a_batch_until_its_last_message_is_published(monkeypatch: Any) -> None:
    monkeypatch.setattr(compaction_plan, "TIMERS_BYTES_MIN", 1)
    world = DelayCluster()
    assert world.reply_to(AlterTopic("t", 0, {"delays": "true"})).error == 0
    batch = encode_batch([(b"key", b"%d" % number, [("corgi-delay-ms", b"90000")], 5) for number in range(3)])
    world.reply_to(Produce(2, 5_000, ((TOPIC, 0, len(batch)),)), batch)
    assert world.cancel(world.reply_to(d.ListTimers()).timers[0].id) == ""
    for number in range(5):
        world.later(b"%d" % number, 600_000)
        world.cancel(b"%d" % number)
    world.run(80.0, 0.1)
    assert world.nodes[ONE].groups[GROUP].machine.partitions[DELAY, 0].cleaned.to > 0
    world.run(10.0, 0.1)
    assert world.values() == [b"1", b"2"]
