"""A leader that has read a consumer group's earlier changes from its log, and gets a request before its first write."""

from queue_cluster import TOPIC, Client, QueueCluster

from corgi.wire.group_messages import ResetGroup
from corgi.wire.poll_messages import Poll
from corgi.wire.steering_messages import ListJobs
from memory_cluster import Cluster

HOUR_MS = 3_600_000


class OneNode(QueueCluster):
    def __init__(self):
        Cluster.__init__(self, nodes=1, groups=1, rise_after_s=0.5)
        self.run(2.0)
        self.client = Client()
        self.create_topic("inbox", 1, {"queues": "true"})

    def restart_under(self, request):
        """Restart the node, and send it a request before each of its first syncs. Return the replies."""
        client = Client()
        self.kill(1)
        node = self.start(1)
        for _ in range(20):
            self.clock.time += 0.05
            node.advance()
            node.client_request(client, 1, request, memoryview(b""))
            node.flush()
            self.wals[1].sync()
        self.run(1.0)
        return client.replies


def poll(holder):
    return Poll(TOPIC, 0, "app", 1, holder, 10, HOUR_MS)


def test_earlier_reset_does_not_end_a_lease():
    world = OneNode()
    world.publish(b"a")
    world.ask(poll("first"))
    assert any(not world.call(ResetGroup("app", ((TOPIC, 0, 0),))).error for _ in range(3))
    assert world.ask(poll("second")).leased == ((0, 1),)

    replies = world.restart_under(poll("third"))
    assert any(not reply.error for reply in replies)
    assert not any(reply.leased for reply in replies)
    assert [job.offset for job in world.ask(ListJobs(TOPIC, 0, "app", "running")).jobs] == [0]
