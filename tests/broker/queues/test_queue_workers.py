"""Queue workers on three nodes: the leader delivers messages, but not while it cannot confirm its leadership."""

from __future__ import annotations

from typing import Any

from corgi.base import levels
from corgi.base.ids import NodeId, TopicId
from corgi.wire.messages import CreateTopic
from corgi.wire.queue_messages import Work, WorkReply
from memory_cluster import Cluster

TOPIC = TopicId(16)
SESSION_MS = 3_000


class Client:
    """A connection that records replies and pushes."""

    closed = False

    def __init__(self) -> None:
        self.told: list[Any] = []

    def reply(self, _correlation: int, response: Any, _payload: Any = ()) -> None:
        self.told.append(response)

    def push(self, message: Any, _payload: Any) -> None:
        self.told.append(message)

    def buffered(self) -> int:
        return 0


class World(Cluster):
    def __init__(self) -> None:
        super().__init__(nodes=3, groups=1, rise_after_s=0.5)
        self.run(2.0)
        client = Client()
        self.ask(client, NodeId(1), CreateTopic("inbox", 1, {"queues": "true"}, "", -1, 5000))
        assert client.told[0].error == 0

    def ask(self, client: Any, node: NodeId, message: Any) -> None:
        self.nodes[node].client_request(client, 1, message, memoryview(b""))
        self.run(0.1)

    def attach(self, client: Client, number: int) -> None:
        self.ask(client, self.leader(), Work(number, TOPIC, 0, "app", "worker", 10, session_ms=SESSION_MS))


def test_a_worker_that_comes_back_soon_is_taken_at_its_word() -> None:
    world, client = World(), Client()
    world.attach(client, 1)
    world.run(0.5)
    world.attach(client, 2)
    first, second = client.told
    assert (first.error, second.error) == (0, 0)
    assert first.led_before_ms == 0
    assert 400 < second.led_before_ms < 800


def test_a_leader_that_hears_nobody_attaches_nobody() -> None:
    world, client = World(), Client()
    world.attach(client, 1)
    leader = world.leader()
    for member in world.members:
        if member != leader:
            world.partition(leader, member)
    world.run(SESSION_MS / 3000 + 0.1)
    world.ask(client, leader, Work(2, TOPIC, 0, "app", "worker", 10, session_ms=SESSION_MS))
    world.run(1.0)
    assert [one for one in client.told[1:] if isinstance(one, WorkReply) and not one.error] == []


def test_a_topic_that_a_new_cluster_cannot_have_yet_is_made_when_it_can() -> None:
    world, client = Cluster(nodes=3, groups=1, rise_after_s=0.5), Client()
    node = world.nodes[NodeId(1)]
    while node.levels.noted < levels.QUEUES:
        world.run(0.005)
    assert node.groups[0].machine.level < levels.QUEUES
    message = CreateTopic("inbox", 1, {"queues": "true"}, "", -1, 5000)
    node.client_request(client, 1, message, memoryview(b""))
    assert client.told == []
    world.run(3.0)
    assert [one.error for one in client.told] == [0]
