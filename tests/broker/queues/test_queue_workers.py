"""Queue workers on three nodes: the leader delivers messages, but not while it cannot confirm its leadership."""

from corgi.base.ids import TopicId
from corgi.wire.queue_messages import Work, WorkReply
from fake_connection import Connection
from memory_cluster import Cluster

TOPIC = TopicId(16)
SESSION_MS = 3_000


class WorkerCluster(Cluster):
    def __init__(self) -> None:
        super().__init__(nodes=3, groups=1, rise_after_s=0.5)
        self.run(2.0)
        self.create_topic("inbox", 1, {"queues": "true"})

    def attach(self, client: Connection, number: int) -> None:
        self.request(Work(number, TOPIC, 0, "app", "worker", 10, session_ms=SESSION_MS), client=client)


def test_reattaching_worker_learns_how_long_the_leader_has_led() -> None:
    world, client = WorkerCluster(), Connection()
    world.attach(client, 1)
    world.run(0.5)
    world.attach(client, 2)
    first, second = client.received
    assert (first.error, second.error) == (0, 0)
    assert first.led_before_ms == 0
    assert 400 < second.led_before_ms < 800


def test_isolated_leader_attaches_no_worker() -> None:
    world, client = WorkerCluster(), Connection()
    world.attach(client, 1)
    leader = world.leader()
    for member in world.members:
        if member != leader:
            world.partition(leader, member)
    world.run(SESSION_MS / 3000 + 0.1)
    world.request(Work(2, TOPIC, 0, "app", "worker", 10, session_ms=SESSION_MS), client=client, member=leader)
    world.run(1.0)
    assert [one for one in client.received[1:] if isinstance(one, WorkReply) and not one.error] == []
