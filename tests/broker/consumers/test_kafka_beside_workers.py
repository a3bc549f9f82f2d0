"""Kafka's consumers cannot read a topic in the consumer group of its queue workers, since both would get every job."""

import pytest
from tests.broker.consumers.kinds_cluster import GROUP, REFUSED, KindsCluster

from corgi.base.errors import BY_NUMBER
from corgi.broker.consumers.classic.member import Sync
from corgi.broker.consumers.protocol import encode_assignment
from corgi.wire import queue_messages as q
from fake_connection import Connection

pytestmark = pytest.mark.long
each_protocol = pytest.mark.parametrize("kind", ["classic", "consumer"])


class JobsCluster(KindsCluster):
    """Calls return an error code or ""."""

    def __init__(self):
        super().__init__()
        self.jobs = self.create_topic("jobs", config={"queues": "true"})
        self.create_topic("events", config={"queues": "true"})

    def work(self):
        reply = self.request(q.Work(1, self.jobs, 0, GROUP, "w", 1, session_ms=60_000))
        return BY_NUMBER[reply.error].code if reply.error else ""

    def sync(self, topic):
        request = Sync(self.classic_id, "", 1, "", "", {self.classic_id: encode_assignment([(topic, 0)])})
        return self.code(self.services.classic.sync(Connection(), GROUP, request))

    def consume(self, kind, topic):
        """Join, and take the topic's partition."""
        if (code := self.join(kind, topic)) or kind == "classic":
            return code or self.sync(topic)
        self.run(0.5)
        return self.join(kind, topic)


@each_protocol
def test_consumer_is_refused_after_a_worker(kind):
    cluster = JobsCluster()
    assert (cluster.work(), cluster.consume(kind, "jobs")) == ("", REFUSED)
    assert cluster.consume(kind, "events") == ""


@each_protocol
def test_worker_is_refused_after_a_consumer(kind):
    cluster = JobsCluster()
    assert (cluster.consume(kind, "jobs"), cluster.work()) == ("", REFUSED)


def test_classic_member_gets_no_partition_of_a_worker_that_starts_during_its_rebalance():
    cluster = JobsCluster()
    assert (cluster.join("classic", "jobs"), cluster.work(), cluster.sync("jobs")) == ("", "", "unknown-member")
    cluster.classic_id = ""
    assert cluster.join("classic", "jobs") == REFUSED
