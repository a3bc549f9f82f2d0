"""Corners for the Go clients, on the cluster in KAFKA_SERVERS, which may be Kafka. Each prints what the readers got."""

import os
import subprocess
import sys
import tempfile
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

SETTINGS = {"bootstrap.servers": os.environ["KAFKA_SERVERS"], "log_level": 0}
ADMIN = AdminClient(SETTINGS)


class Scene:
    """A topic of one partition, and a consumer group of each Go client."""

    def __init__(self, name: str) -> None:
        self.name, self.topic = name, f"{name}-{uuid.uuid4().hex[:6]}"
        self.readers: dict[str, subprocess.Popen] = {}
        self.logs = tempfile.mkdtemp(prefix=f"stock-{name}-")

    def create(self, config: dict[str, str] | None = None) -> None:
        ADMIN.create_topics([NewTopic(self.topic, 1, config=config or {})])[self.topic].result()

    def send(self, *pairs: str, producer: Producer | None = None, **settings: str) -> None:
        """Send one batch of KEY=VALUE, or of KEY for a tombstone."""
        if producer is None:
            producer = Producer(SETTINGS | settings)
        producer.list_topics(self.topic, timeout=20)
        for pair in pairs:
            key, _, value = pair.partition("=")
            producer.produce(self.topic, key=key, value=value or None)
        assert producer.flush(30) == 0

    def start(self) -> None:
        for role in ("group-sarama", "group-kafkago"):
            with open(f"{self.logs}/{role}", "a") as log, open(f"{self.logs}/{role}.out", "w") as output:
                command = (sys.argv[1], role, self.topic, f"{role}-{self.topic}")
                self.readers[role] = subprocess.Popen(command, stdout=output, stderr=log)

    def expect(self, wanted: str, after_s: float = 15) -> None:
        time.sleep(after_s)
        for reader in self.readers.values():
            reader.terminate()
        for role, reader in self.readers.items():
            reader.wait()
            rows = (line.split(" ", 3)[3] for line in Path(self.logs, f"{role}.out").read_text().splitlines())
            got = " ".join(row.replace('" "', "=").strip('"')[:24] for row in rows)
            print(
                self.name,
                role,
                "right" if got == wanted else f"got [{got}], not [{wanted}]; see {self.logs}",
                flush=True,
            )


COMPACT = {"cleanup.policy": "compact", "max.compaction.lag.ms": "1000", "delete.retention.ms": "1000"}


def compacted(scene: Scene, **settings: str) -> None:
    """Compaction removes whole batches of several producers, and the ends of others."""
    scene.create(COMPACT)
    for batch in (("a=1", "b=1"), ("c=1", "b=2"), ("b=3",), ("b=4",), ("d=1", "e=1"), ("e",), ("b=5",)):
        scene.send(*batch, **settings)
    for n in range(3):
        time.sleep(12)
        scene.send(f"z{n}=1", **settings)
    scene.start()
    scene.expect("a=1 c=1 d=1 b=5 z0=1 z1=1 z2=1")


def compacted_idempotent(scene: Scene) -> None:
    compacted(scene, **{"enable.idempotence": "true", "compression.type": "gzip"})


def trimmed(scene: Scene) -> None:
    """The log starts inside a batch, and after the group's offset."""
    scene.create()
    scene.send("a=1")
    scene.start()
    scene.expect("a=1")
    scene.send("b=1", "c=1", "d=1")
    for done in ADMIN.delete_records([TopicPartition(scene.topic, 0, 3)]).values():
        done.result()
    scene.start()
    scene.expect("d=1")


def backfill(scene: Scene) -> None:
    """Retention keeps a batch whose first message is new, and whose last one is old."""
    scene.create({"retention.ms": "86400000"})
    subprocess.run((sys.argv[1], "backfill", scene.topic, "-"), check=True)
    time.sleep(30)
    scene.start()
    scene.expect("new=1 old=1")


def late_topic(scene: Scene) -> None:
    """The consumers are deployed before their topic exists."""
    scene.start()
    time.sleep(6)
    scene.send("a=1")
    scene.expect("a=1", 25)


def large(scene: Scene) -> None:
    """A message is larger than the clients' fetch size."""
    scene.create({"max.message.bytes": "8000000"})
    for pair in ("a=1", "b=" + "x" * 3_000_000, "c=1"):
        scene.send(pair, **{"message.max.bytes": "8000000"})
    scene.start()
    scene.expect(f"a=1 b={'x' * 22} c=1", 25)


def transactions(scene: Scene) -> None:
    """Both clients read uncommitted messages by default, and compaction removes the aborted ones."""
    scene.create(COMPACT)
    producer = Producer(SETTINGS | {"transactional.id": scene.topic})
    producer.init_transactions(30)
    for pair, end in (("a=1", "commit"), ("b=1", "abort"), ("a=2", "commit"), ("c=1", "commit")):
        producer.begin_transaction()
        scene.send(pair, producer=producer)
        getattr(producer, f"{end}_transaction")(30)
    for n in range(3):
        time.sleep(12)
        scene.send(f"z{n}=1")
    scene.start()
    scene.expect("a=2 c=1 z0=1 z1=1 z2=1")


CORNERS = (compacted, compacted_idempotent, trimmed, backfill, late_topic, large, transactions)
with ThreadPoolExecutor(len(CORNERS)) as pool:
    chosen = [corner for corner in CORNERS if corner.__name__ in sys.argv[2:] or not sys.argv[2:]]
    list(pool.map(lambda corner: corner(Scene(corner.__name__)), chosen))
