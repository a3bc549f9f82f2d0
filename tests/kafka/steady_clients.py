"""Kafka clients that publish and read steadily while their leader is killed.

Each client runs in its own process, with the settings that the Kafka guide recommends.
"""

import itertools
import json
import subprocess
import sys
import threading
import time
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import foreign
from confluent_kafka import Producer

from process_cluster import ProcessCluster
from waiting import PATIENCE_S

STEADY = Path(__file__).parent / "clients" / "steady.py"
IN_PYTHON = ["confluent", "aiokafka", "kafka-python"]
CLIENTS = [*IN_PYTHON, *[client for client in foreign.CLIENTS if client not in IN_PYTHON], *foreign.STEADY_ONLY]
WITHOUT_IDEMPOTENCE = {"kafka-go"}
BEFORE_S, AFTER_S = 1.0, 2.5


class Steady:
    """One running client. ``seen`` holds the number, offset and monotonic time of each record reported so far."""

    def __init__(self, client: str, what: str, cluster: ProcessCluster, topic: str, *options: str) -> None:
        python = [sys.executable, "-W", "ignore", str(STEADY), client]
        program = python if client in IN_PYTHON else foreign.command(client)
        self.process = subprocess.Popen(
            [*program, what, cluster.kafka, topic, *options], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL, text=True, env=foreign.environment(),
        )  # fmt: skip
        self.seen: list[tuple[int, int, float]] = []
        self._lines: SimpleQueue[str] = SimpleQueue()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        """Keep the pipe empty. If it is full, the client stops until the test reads again."""
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self._lines.put(line)
        self._lines.put("")

    def run_until(self, at: float) -> None:
        """Wait until the client reports a record later than this time."""
        while not self.seen or self.seen[-1][2] < at:
            self._take(self._lines.get())

    def end(self) -> dict[str, Any]:
        """Stop the client, and return its final report."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        *lines, last = iter(self._lines.get, "")
        assert self.process.wait(PATIENCE_S) == 0
        for line in lines:
            self._take(line)
        found: dict[str, Any] = json.loads(last)
        return found

    def _take(self, line: str) -> None:
        number, offset, at = line.split()
        self.seen.append((int(number), int(offset), float(at)))

    def longest_pause_s(self) -> float:
        times = [at for _, _, at in self.seen]
        return max(after - before for before, after in itertools.pairwise(times))

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()
        self._reader.join(PATIENCE_S)
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe is not None:
                pipe.close()


def leader_of(servers: str, topic: str) -> int:
    producer = Producer({"bootstrap.servers": servers, "log_level": 0})
    return int(producer.list_topics(topic, timeout=PATIENCE_S).topics[topic].partitions[0].leader)


def run_through_failover(cluster: ProcessCluster, client: str) -> tuple[Steady, Steady, dict[str, Any]]:
    """Return the publisher, the reader, and the publisher's final report."""
    topic = "steady"
    leader = leader_of(cluster.kafka, topic)
    writer, reader = (Steady(client, what, cluster, topic) for what in ("publish", "read"))
    try:
        reader.run_until(0.0)
        writer.run_until(time.monotonic() + BEFORE_S)
        killed_at = cluster.kill_at_once(leader)
        servers = ",".join(node.kafka for node in cluster.nodes if node.pid)
        assert leader_of(servers, topic) != leader, "the leader change is reported immediately"
        writer.run_until(killed_at + AFTER_S)
        report = writer.end()
        own = Producer({"bootstrap.servers": servers})
        own.produce(topic, b"end", partition=0)
        assert own.flush(PATIENCE_S) == 0
        reader.end()
    finally:
        writer.stop()
        reader.stop()
    return writer, reader, report
