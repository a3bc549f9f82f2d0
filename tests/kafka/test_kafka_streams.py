"""A stateful, exactly-once Kafka Streams application (clients/streams), through a killed node and a state restore."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import foreign
import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from group_support import PARTITIONS, coordinator_of

import corgi
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long

WORDS = [b"word-%d" % number for number in range(20)]


class Counting:
    """Feeds the application, and collects the counts that it commits."""

    def __init__(self, servers: str) -> None:
        settings = {"bootstrap.servers": servers, "log_level": 0}
        self._producer = Producer({**settings, "enable.idempotence": True})
        self.consumer = Consumer({**settings, "group.id": "reader", "isolation.level": "read_committed"})
        self.consumer.assign([TopicPartition("counts", number, 0) for number in range(PARTITIONS)])
        self.counts: dict[bytes, list[int]] = {word: [] for word in WORDS}
        self.sent = 0  # of each word

    def send(self, times: int) -> None:
        for _ in range(times):
            for word in WORDS:
                self._producer.produce("words", word, partition=self.sent % PARTITIONS)
            self.sent += 1
        assert self._producer.flush(PATIENCE_S) == 0

    def read_until(self, count: int, application: subprocess.Popen[str], *, feed: bool = False) -> None:
        """Read until every word has reached this count. With ``feed``, keep the application busy meanwhile."""

        def reached() -> bool:
            assert application.poll() is None, "the application has failed"
            for message in self.consumer.consume(10_000, 0.05):
                if message.error() is None:
                    self.counts[message.key()].append(int(message.value()))
            if feed:
                self.send(2)
            return all(counts and counts[-1] >= count for counts in self.counts.values())

        eventually_sync(reached, lambda: {word: counts[-1:] for word, counts in self.counts.items()})


@contextlib.contextmanager
def counter(command: list[str], servers: str, state: Path) -> Iterator[subprocess.Popen[str]]:
    """Run the application, and kill it at the end."""
    words = [*command, servers, str(state)]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as application:
        try:
            yield application
        finally:
            application.kill()


@pytest.mark.integration("kafka-streams")
def test_counts_are_exact_after_a_killed_node_and_a_state_restore(tmp_path: Path) -> None:
    command = foreign.command("streams")
    with ProcessCluster(tmp_path / "cluster", nodes=3, groups=4, kafka_port=0) as cluster:
        with corgi.connect_sync(cluster.native) as mq:
            for name in ("words", "counts"):
                mq.topics.create(name, partitions=PARTITIONS)
        servers = cluster.kafka
        counting = Counting(servers)
        with contextlib.closing(counting.consumer):
            with counter(command, servers, tmp_path / "first") as first:
                counting.read_until(50, first, feed=True)
                victim = coordinator_of(cluster, "counter")
                counting.send(100)
                cluster.kill(victim)
                counting.read_until(counting.sent + 50, first, feed=True)
            with counter(command, servers, tmp_path / "second") as second:  # it has no local state
                counting.send(100)
                cluster.start_nodes([cluster.node(victim)])
                counting.read_until(counting.sent, second)
                output, _ = second.communicate(timeout=PATIENCE_S)
                assert second.returncode == 0
    assert sum(int(line.removeprefix("restored ")) for line in output.splitlines()) >= len(WORDS)
    assert counting.counts == {word: list(range(1, counting.sent + 1)) for word in WORDS}
