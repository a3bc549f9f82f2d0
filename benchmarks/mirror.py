"""`corgi mirror` against MirrorMaker 2: python benchmarks/mirror.py [--install] [--packages FOLDER] [--scale 1]

Both copy from one three-node Kafka cluster to one three-node Corgi cluster, in alternating rounds. A backlog is written
in one transaction, so that its commit releases all of it at once to a copier that is already running. MirrorMaker 2
runs as a dedicated process with its default heap, and only its source connector. It needs Java, and Maven to install.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.brokers.packages import MIRROR_MAKER, Packages
from benchmarks.brokers.report import NOTHING, shown
from benchmarks.brokers.servers.kafka import Kafka
from benchmarks.peers import PACKAGES
from confluent_kafka import Consumer, Producer, TopicPartition, admin

import corgi
from corgi.server.local import LocalCluster, LocalOptions

VALUE_BYTES = 1024
BACKLOG = 100_000  # messages per round
SMALL_BACKLOG = 40_000  # for the memory rows, which also copy ten times that
PARTITIONS = 12
MANY_PARTITIONS = 1_000
RATE = 10_000  # messages per second in the lag rows
LAG_S = 8.0
PATIENCE_S = 120.0
OURS, THEIRS = "corgi mirror", f"MirrorMaker 2 ({MIRROR_MAKER})"
MIRROR_MAKER_SETTINGS = """clusters=a,b
a.bootstrap.servers={source}
b.bootstrap.servers={target}
a->b.enabled=true
a->b.topics=theirs
a->b.emit.heartbeats.enabled=false
b->a.emit.heartbeats.enabled=false
emit.heartbeats.enabled=false
emit.checkpoints.enabled=false
sync.topic.acls.enabled=false
sync.topic.configs.enabled=false
replication.policy.class=org.apache.kafka.connect.mirror.IdentityReplicationPolicy
a.consumer.isolation.level=read_committed
offset.storage.partitions=1
status.storage.partitions=1
tasks.max=3
"""


class Bench:
    """The two clusters, and the measurements on them."""

    def __init__(self, source: str, target: LocalCluster, mq: corgi.sync.Corgi, folder: Path) -> None:
        self.source, self.target, self._mq, self._folder = source, target, mq, folder
        self._admin = admin.AdminClient({"bootstrap.servers": source, "log_level": 0})
        self._values = [os.urandom(VALUE_BYTES) for _ in range(100)]
        self._partitions: dict[str, int] = {}

    def create(self, topic: str, partitions: int = PARTITIONS, replicas: int = 3) -> None:
        wanted = admin.NewTopic(topic, partitions, replicas, config={"min.insync.replicas": str(min(replicas, 2))})
        self._admin.create_topics([wanted], operation_timeout=PATIENCE_S, request_timeout=PATIENCE_S)[topic].result()
        self._partitions[topic] = partitions

    @contextmanager
    def running(self, name: str, command: list[str], topic: str) -> Iterator[int]:
        """Start a copier, wait until it has copied a message of each partition, and yield its process ID."""
        log = self._folder / f"{topic}.log"
        with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
            try:
                self.send(topic, self._partitions[topic])
                self.wait(lambda: self.end(topic) >= self._partitions[topic], f"{name}: ", log)
                yield process.pid
            finally:
                process.kill()

    def ours(self, topic: str) -> list[str]:
        options = ["--from", self.source, "--topics", topic, "--cluster", self.target.native]
        return [sys.executable, "-m", "corgi", "mirror", "run", *options]

    def theirs(self, jars: Path) -> list[str]:
        path = self._folder / "mm2.properties"
        path.write_text(MIRROR_MAKER_SETTINGS.format(source=self.source, target=self.target.kafka), encoding="utf-8")
        java = ["java", "-Xms256M", "-Xmx2G", "-XX:+UseG1GC", "-cp", f"{jars}/*"]
        return [*java, "org.apache.kafka.connect.mirror.MirrorMaker", str(path), "--clusters", "b"]

    def producer(self, **options: object) -> Producer:
        return Producer({"bootstrap.servers": self.source, "enable.idempotence": True, "log_level": 0, **options})

    def send(self, topic: str, count: int, producer: Producer | None = None) -> None:
        producer = self.producer() if producer is None else producer
        partitions = self._partitions[topic]
        for number in range(count):
            while len(producer) > 20_000:
                producer.poll(0.005)
            producer.produce(topic, self._values[number % 100], partition=number % partitions)
        if producer.flush(PATIENCE_S):
            raise TimeoutError(f"Kafka does not accept the messages of {topic}")

    def end(self, topic: str) -> int:
        """Return the sum of the copy's end offsets."""
        try:
            return sum(self._mq.topics.offsets(topic).values())
        except corgi.CorgiError:
            return 0

    def wait(self, done: Callable[[], bool], prefix: str = "", log: Path | None = None) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while not done():
            if time.monotonic() > deadline:
                raise TimeoutError(f"{prefix}the copy is incomplete\n{log.read_text()[-2000:] if log else ''}")
            time.sleep(0.02)

    def backlog(self, topic: str, pid: int, count: int) -> tuple[float, float]:
        """Return the messages per second and the CPU microseconds per message of copying a backlog."""
        producer = self.producer(**{"transactional.id": topic, "linger.ms": 20, "transaction.timeout.ms": 600_000})
        producer.init_transactions(PATIENCE_S)
        producer.begin_transaction()
        self.send(topic, count, producer)
        markers = 0 if topic == "theirs" else min(count, self._partitions[topic])  # our copy keeps their offsets
        wanted = self.end(topic) + count + markers
        cpu, began = cpu_s(pid), time.monotonic()
        producer.commit_transaction(PATIENCE_S)
        self.wait(lambda: self.end(topic) >= wanted)
        return count / (time.monotonic() - began), (cpu_s(pid) - cpu) / count * 1e6

    def lag(self, topic: str, pid: int, seconds: float) -> tuple[float, float]:
        """Return the p99 in ms from a send to Kafka until a consumer of Corgi has it, and the copier's CPU share."""
        count, lags = int(RATE * seconds), list[float]()
        settings = {"bootstrap.servers": self.target.kafka, "group.id": "lag", "enable.auto.commit": False}
        consumer = Consumer({**settings, "log_level": 0, "fetch.wait.max.ms": 50})
        consumer.assign([TopicPartition(topic, p, offset) for p, offset in self._mq.topics.offsets(topic).items()])
        producer = self.producer()
        self.send(topic, self._partitions[topic], producer)  # both clients connect before the measurement
        consumer.consume(self._partitions[topic], PATIENCE_S)
        cpu, began = cpu_s(pid), time.monotonic()
        sender = threading.Thread(target=self._paced, args=(producer, topic, count))
        sender.start()
        while len(lags) < count and time.monotonic() < began + PATIENCE_S:
            messages, now_ms = consumer.consume(2000, 0.01), time.time() * 1000
            lags += [now_ms - message.timestamp()[1] for message in messages if not message.error()]
        share = (cpu_s(pid) - cpu) / (time.monotonic() - began)
        sender.join()
        consumer.close()
        if len(lags) != count:
            raise TimeoutError(f"{len(lags)} of {count} messages of {topic} arrived")
        return statistics.quantiles(lags, n=100)[98], share * 100

    def _paced(self, producer: Producer, topic: str, count: int) -> None:
        began, partitions = time.monotonic(), self._partitions[topic]
        for number in range(count):
            if not number % 100:
                producer.poll(0)
                time.sleep(max(0.0, began + number / RATE - time.monotonic()))
            producer.produce(topic, self._values[number % 100], partition=number // 100 % partitions)
        producer.flush(PATIENCE_S)


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def peak_mb(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024 / 1e6


def row(title: str, ours: float, theirs: float | None = None) -> None:
    other = NOTHING if theirs is None else shown(theirs)
    ratio = f"{ours / theirs:.2f}" if theirs else NOTHING
    print(f"| {title} | {shown(ours)} | {other} | {ratio} |", flush=True)


def compare(bench: Bench, jars: Path, scale: float, rounds: int) -> None:
    for topic in ("ours", "theirs"):
        bench.create(topic)
    with (
        bench.running(THEIRS, bench.theirs(jars), "theirs") as java,
        bench.running(OURS, bench.ours("ours"), "ours") as pid,
    ):
        copiers = (("ours", pid), ("theirs", java))
        runs = [[bench.backlog(*one, int(BACKLOG * scale)) for one in copiers] for _ in range(1 + rounds)][1:]
        rates, cpus = ([statistics.median(run[who][what] for run in runs) for who in (0, 1)] for what in (0, 1))
        row("Backlog, 1 KiB messages per second", *rates)
        row("Backlog, CPU µs per message", *cpus)
        lags, shares = zip(*[bench.lag(*one, LAG_S * scale) for one in copiers], strict=True)
        row(f"{RATE:,} messages/s, p99 lag in ms", *lags)
        row(f"{RATE:,} messages/s, CPU in % of a core", *shares)
        row("Peak memory in MB", peak_mb(pid), peak_mb(java))


def grow(bench: Bench, scale: float) -> None:
    bench.create("large")
    with bench.running(OURS, bench.ours("large"), "large") as pid:
        for count in (int(SMALL_BACKLOG * scale), int(10 * SMALL_BACKLOG * scale)):
            bench.backlog("large", pid, count)
            row(f"Peak memory in MB, after a backlog of {count * VALUE_BYTES / 1e6:,.0f} MB", peak_mb(pid))
    bench.create("wide", MANY_PARTITIONS, replicas=1)
    with bench.running(OURS, bench.ours("wide"), "wide") as pid:
        title = f"{MANY_PARTITIONS:,} partitions"
        row(f"{title}, backlog messages per second", bench.backlog("wide", pid, int(BACKLOG * scale))[0])
        lag_ms, share = bench.lag("wide", pid, LAG_S * scale)
        row(f"{title}, {RATE:,} messages/s, p99 lag in ms", lag_ms)
        row(f"{title}, {RATE:,} messages/s, CPU in %", share)
        row(f"{title}, peak memory in MB", peak_mb(pid))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--packages", type=Path, default=PACKAGES, help="the folder of Kafka's jars")
    parser.add_argument("--install", action="store_true", help="fetch missing jars with Maven")
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for all sizes and durations")
    parser.add_argument("--rounds", type=int, default=3, help="recorded rounds, after one that warms up")
    options = parser.parse_args()
    packages = Packages(options.packages.resolve())
    if options.install:
        packages.install(["kafka", "mirror-maker"])
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corgi-mirror-")))
        kafka = Kafka(folder / "kafka", packages, synced=False)
        stack.callback(kafka.stop)
        if missing := kafka.missing() or ("" if packages.mirror_maker.is_dir() else "MirrorMaker 2 needs --install"):
            sys.exit(f"Kafka: {missing}")
        kafka.start()
        target = stack.enter_context(LocalCluster(LocalOptions(folder / "corgi", kafka_port=0)))
        mq = stack.enter_context(corgi.connect_sync(target.native))
        bench = Bench(",".join(kafka.addresses(kafka.ways[0])), target, mq, folder)
        print(f"| | {OURS} | {THEIRS} | Ratio |\n|---|---:|---:|---:|")
        compare(bench, packages.mirror_maker, options.scale, options.rounds)
        grow(bench, options.scale)


if __name__ == "__main__":
    main()
