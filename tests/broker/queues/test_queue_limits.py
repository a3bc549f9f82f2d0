"""Limits of queues at three nodes: the oldest messages go, whoever leads, and never what a worker has in hand."""

from __future__ import annotations

from typing import Any

import pytest

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId, Offset, TopicId
from corgi.base.records import encode_batch, read_batch
from corgi.broker.queues import limits
from corgi.state.settings import check_together, queue_limits
from corgi.state.settled import Settled, SettledKey
from corgi.wire.messages import AlterTopic, CreateTopic, Produce
from corgi.wire.queue_messages import SettleMessages, Taken, Work
from memory_cluster import Cluster

TOPIC = TopicId(16)
GROUP = GroupId(0)


class Client:
    """A connection that keeps what it is told, and what messages it gets."""

    closed = False

    def __init__(self) -> None:
        self.told: list[Any] = []
        self.taken: list[int] = []

    def reply(self, _correlation: int, response: Any, _payload: Any = ()) -> None:
        self.told.append(response)

    def push(self, message: Any, payload: Any) -> None:
        if isinstance(message, Taken):
            data = b"".join(map(bytes, payload))
            for length in message.lengths:
                self.taken += [record.offset for record in read_batch(data[:length], checked=True)]
                data = data[length:]

    def buffered(self) -> int:
        return 0


class World(Cluster):
    """An inbox with a consumer group that has settled nothing."""

    def __init__(self, **config: str) -> None:
        super().__init__(nodes=3, groups=1, rise_after_s=0.5)
        self.run(2.0)
        self.client = Client()
        self.ask(CreateTopic("inbox", 1, {"queues": "true", **config}, "", -1, 5000))

    def ask(self, message: Any, payload: bytes = b"") -> None:
        self.client.told.clear()
        self.nodes[self.leader()].client_request(self.client, 1, message, memoryview(payload))
        self.run(0.1)
        assert [one.error for one in self.client.told if hasattr(one, "error")] in ([], [0])

    def publish(self, *keys: bytes) -> None:
        batch = encode_batch([(key, b"v", (), self.clock.wall_ms()) for key in keys])
        self.ask(Produce(2, 5000, ((TOPIC, 0, len(batch)),)), batch)

    def work(self, room: int) -> None:
        """Take messages, as many at a time."""
        self.ask(Work(1, TOPIC, 0, "app", "worker", room, session_ms=3_600_000))

    def done(self, *offsets: int) -> None:
        self.ask(SettleMessages(TOPIC, 0, "app", tuple(map(Offset, offsets))))

    def left(self) -> list[int]:
        """What the group has not done, as every node says."""
        self.run(0.3)
        told = set()
        for node in self.nodes.values():
            machine = node.groups[GROUP].machine
            settled = machine.settled.find(SettledKey("app", TOPIC, 0)) or Settled()
            told.add(tuple(settled.open_in(0, machine.partitions[TOPIC, 0].end)))
        (left,) = told
        return list(left)

    def dead(self) -> list[Any]:
        """What is in the topic of the dead letters."""
        node = self.nodes[self.leader()]
        topics = node.groups[GROUP].machine.topics
        assert topics is not None
        log = node.groups[GROUP].machine.partitions[topics.by_name["inbox.dead.app"].topic, 0]
        found: list[Any] = []
        for entry in map(log.entry, range(log.count)):
            value = node.values.in_memory(GROUP, entry.slot)
            assert value is not None
            found += read_batch(memoryview(value)[entry.at : entry.at + entry.length], checked=True)
        return found

    def expired(self) -> float:
        return sum(node.counters.get("queue_messages_expired", 0) for node in self.nodes.values())


def test_of_a_queue_with_too_many_messages_the_oldest_go() -> None:
    world = World(queue_messages_max="2")
    world.publish(b"done", b"a", b"b", b"a", b"a", b"b", b"a")
    world.done(0)  # nobody works on the queues
    world.run(2.0)
    assert (world.left(), world.expired()) == ([2, 4, 5, 6], 2)
    world.publish(b"b", b"c")
    world.run(2.0)
    assert (world.left(), world.expired()) == ([4, 5, 6, 7, 8], 3)


def test_what_a_worker_has_in_hand_stays() -> None:
    world = World(queue_messages_max="1")
    world.work(1)
    world.publish(b"a", b"a", b"a")
    assert world.client.taken == [0]
    world.run(2.0)
    assert world.left() == [0, 2]
    world.done(0)
    assert world.client.taken == [0, 2]


def test_what_is_too_old_goes_and_is_given_to_nobody() -> None:
    world = World(queue_age_ms="5000")
    world.work(1)
    world.publish(b"a", b"a", b"b")
    world.run(3.0)
    world.publish(b"a", b"b")
    assert world.left() == [0, 1, 2, 3, 4]
    world.run(3.0)
    assert world.left() == [0, 3, 4]
    world.done(0)
    assert world.client.taken == [0, 4], "queues take turns"
    assert world.expired() == 2


def test_the_next_leader_goes_on_with_it() -> None:
    world = World(queue_messages_max="1", queue_age_ms="60000")
    world.publish(b"done", b"a")
    world.done(0)
    world.kill(world.leader())
    world.run(3.0)
    world.publish(b"a")
    world.run(3.0)
    assert world.left() == [2]


def test_a_limit_that_is_taken_away_holds_nothing_back() -> None:
    world = World(queue_age_ms="2000")
    world.work(2)
    world.publish(b"a", b"b")
    world.run(4.0)
    assert world.left() == [0, 1]
    world.ask(AlterTopic("inbox", 0, {"queue_age_ms": None}))
    world.run(2.0)
    world.ask(SettleMessages(TOPIC, 0, "app", (), ((Offset(0), 0),)))
    world.run(1.0)
    assert world.client.taken == [0, 1, 0]


def test_many_queues_are_counted_part_by_part(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("corgi.broker.key_index.census.STEP_POSTINGS", 5)
    monkeypatch.setattr(limits, "TOGETHER_MAX", 3)
    monkeypatch.setattr(limits, "COMMANDS_MAX", 2)
    world = World(queue_messages_max="1")
    world.publish(b"done", *[b"%d" % (i % 10) for i in range(40)])
    world.done(0)
    world.run(40.0)
    assert world.left() == list(range(31, 41))
    assert world.expired() == 30


def test_what_goes_can_go_to_the_dead_letters() -> None:
    world = World(queue_messages_max="2", queue_age_ms="20000", queue_dead_letters="true")
    world.publish(b"done", *[b"a"] * 5)
    world.done(0)
    world.run(3.0)
    assert world.left() == [4, 5]
    assert [(record.key, dict(record.headers)["corgi-offset"]) for record in world.dead()] == [
        (b"a", b"1"),
        (b"a", b"2"),
        (b"a", b"3"),
    ]
    world.run(20.0)
    assert world.left() == []
    assert [dict(record.headers)["corgi-offset"] for record in world.dead()] == [b"1", b"2", b"3", b"4", b"5"]
    assert world.expired() == 5


def test_a_dead_letter_topic_with_a_small_limit_still_gets_the_expired_message() -> None:
    world = World(queue_messages_max="1", queue_dead_letters="true")
    world.ask(CreateTopic("inbox.dead.app", 1, {"max_batch_bytes": "100"}, "", -1, 5000))
    world.publish(b"done", b"a", b"a")
    world.done(0)
    world.run(2.0)
    assert (world.left(), len(world.dead()), world.expired()) == ([2], 1, 1)


def test_only_topics_with_queues_have_them() -> None:
    with pytest.raises(CorgiError, match="need a topic with queues"):
        check_together({"queue_age_ms": "1"})
    check_together({"queue_age_ms": "-1"})
    check_together({"queue_age_ms": "1", "queues": "true"})
    assert queue_limits({"queue_messages_max": "7"}) == (7, -1)


def test_a_node_that_began_with_a_snapshot_knows_the_limits() -> None:
    world = World(queue_age_ms="1000")
    node = world.nodes[NodeId(1)]
    fresh = limits.Limits(
        node,
        node.services.router,
        node.services.leading,
        None,
        node.wall_ms,
        set,
    )
    assert fresh.next_deadline() is None
    fresh.leader_changed(node.groups[GROUP])
    assert fresh.next_deadline() is not None


def test_a_cluster_without_limits_is_not_woken_for_them() -> None:
    world = World()
    assert [node.services.limits.next_deadline() for node in world.nodes.values()] == [None] * 3
    assert world.nodes[NodeId(1)].services.limits
