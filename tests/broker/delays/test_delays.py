"""Three nodes publish what is due: once, whoever leads, and never early."""

from __future__ import annotations

from typing import Any

from corgi.base.errors import BY_NUMBER
from corgi.base.ids import DELAY, GroupId, NodeId, TopicId
from corgi.base.records import encode_batch, read_batch
from corgi.broker.delays import release
from corgi.broker.topics import compaction
from corgi.wire import delay_messages as d
from corgi.wire.messages import AlterTopic, CreateTopic
from memory_cluster import Cluster

TOPIC = TopicId(16)
GROUP = GroupId(0)
ONE = NodeId(1)


class Session:
    """A client that keeps what it is told."""

    closed = False

    def __init__(self) -> None:
        self.replies: list[Any] = []

    def reply(self, _correlation: int, response: Any, _payload: Any = ()) -> None:
        self.replies.append(response)


class World(Cluster):
    def __init__(self) -> None:
        super().__init__(nodes=3, groups=1, rise_after_s=0.5)
        self.run(2.0)
        assert self.ask(CreateTopic("t", 1, {}, "", -1, 5000)).error == 0

    def ask(self, message: Any, payload: bytes = b"", *, member: NodeId = ONE) -> Any:
        session = Session()
        self.nodes[member].client_request(session, 1, message, memoryview(payload))
        self.run(0.3)
        (answer,) = session.replies
        return answer

    def later(self, id_: bytes, after_ms: int, value: bytes = b"x", *, member: NodeId = ONE) -> int:
        """When it is due."""
        batch = encode_batch([(b"key", value, (), 5)])
        answer = self.ask(d.PublishLater(id_, TOPIC, 0, len(batch), delay_ms=after_ms), batch, member=member)
        assert not answer.error, answer
        return answer.due_ms

    def cancel(self, id_: bytes, *, member: NodeId = ONE) -> str:
        error = self.ask(d.CancelTimer(id_, TOPIC, 0), member=member).error
        return BY_NUMBER[error].code if error else ""

    def published(self) -> dict[NodeId, int]:
        return {member: node.groups[GROUP].machine.partitions[TOPIC, 0].end for member, node in self.nodes.items()}

    def run_to(self, wall_ms: int) -> None:
        self.run((wall_ms - self.clock.wall_ms()) / 1000)


def test_a_message_is_published_when_it_is_due() -> None:
    world = World()
    due_ms = world.later(b"a", 2_000, member=NodeId(2))
    world.run_to(due_ms - 20)
    assert set(world.published().values()) == {0}
    world.run_to(due_ms + 50)
    assert set(world.published().values()) == {1}
    log = world.nodes[ONE].groups[GROUP].machine.partitions[TOPIC, 0]
    assert log.entry(0).max_timestamp >= due_ms, "by that its age is judged"


def test_what_is_far_off_stands_in_line_when_it_is_due_soon(monkeypatch: Any) -> None:
    monkeypatch.setattr(release, "SOON_MS", 1_000)
    world = World()
    due_ms = [world.later(b"%d" % number, 2_000 * (3 - number)) for number in range(3)]
    for number, when_ms in enumerate(reversed(due_ms)):
        world.run_to(when_ms - 20)
        assert set(world.published().values()) == {number}
        world.run_to(when_ms + 50)
        assert set(world.published().values()) == {number + 1}


def test_the_next_leader_publishes_what_the_last_one_did_not() -> None:
    world = World()
    due_ms = max(world.later(b"%d" % number, 3_000) for number in range(5))
    world.kill(world.leader())
    world.run_to(due_ms + 3_000)
    assert set(world.published().values()) == {5}


def test_a_message_that_the_topic_refuses_by_now_holds_nobody_up() -> None:
    world = World()
    world.later(b"large", 3_000, value=b"x" * 5_000)
    due_ms = max(world.later(b"%d" % number, 3_000) for number in range(3))
    assert world.ask(AlterTopic("t", 0, {"max_batch_bytes": "2048"})).error == 0
    world.run_to(due_ms + 500)
    assert set(world.published().values()) == {3}
    assert world.ask(d.ListTimers()).total == 0
    assert sum(node.counters.get("timers_lost", 0) for node in world.nodes.values()) == 1


def test_whoever_is_first_wins() -> None:
    world = World()
    due_ms = world.later(b"a", 1_000)
    world.later(b"b", 600_000)
    assert world.cancel(b"b", member=NodeId(2)) == ""
    assert world.cancel(b"b", member=NodeId(3)) == "", "it may be repeated"
    world.run_to(due_ms + 100)
    assert world.cancel(b"a") == "timer-over"
    world.later(b"a", 1_000)  # its answer was lost, and the client asks again
    world.run(2.0)
    assert set(world.published().values()) == {1}
    assert world.ask(d.ListTimers()).total == 0


def test_what_waits_for_long_is_moved_away_from_its_neighbours(monkeypatch: Any) -> None:
    world = World()
    for number in range(20):
        world.later(b"%d" % number, 3_600_000, value=b"%d" % number)
    for number in range(0, 20, 2):
        world.cancel(b"%d" % number)
    monkeypatch.setattr(compaction, "TIMERS_BYTES_MIN", 1)
    world.run(30.0)
    for member, node in world.nodes.items():
        machine = node.groups[GROUP].machine
        log = machine.partitions[DELAY, 0]
        entries = [log.entry(log.find(timer.offset)) for _, timer in machine.timers.by_id.items()]
        assert len(entries) == 10
        assert len({entry.slot for entry in entries[:9]}) == 1, f"on node {member} they lie together"
        assert log.count < 15, "of the others hardly anything is left"


def test_a_list_tells_what_comes_next() -> None:
    world = World()
    world.later(b"b", 90_000)
    world.later(b"a", 60_000)
    reply = world.ask(d.ListTimers((TOPIC,), most=1))
    assert (reply.total, [timer.id for timer in reply.timers]) == (2, [b"a"])
    assert world.ask(d.ListTimers((TopicId(99),))).total == 0


def test_the_batch_keeps_what_its_producer_set() -> None:
    (record,) = read_batch(encode_batch([(b"key", b"x", (), 5)]))
    world = World()
    world.later(b"a", 0)
    log = world.nodes[ONE].groups[GROUP].machine.partitions[TOPIC, 0]
    entry = log.entry(0)
    value = world.nodes[ONE].values.in_memory(GROUP, entry.slot)
    assert value is not None
    (stored,) = read_batch(memoryview(value)[entry.at : entry.at + entry.length], checked=True)
    assert (stored.key, stored.value, stored.timestamp) == (record.key, record.value, record.timestamp)
