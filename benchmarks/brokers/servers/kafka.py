"""Apache Kafka in KRaft mode. Each node is both a broker and a controller."""

import base64
import shutil
import subprocess
import uuid
from collections.abc import Sequence

from benchmarks.brokers.cluster import NODES, START_S, TESTS, PeerError, Servers, Way
from benchmarks.brokers.packages import KAFKA

CONFIGURATION = """process.roles=broker,controller
node.id={id}
controller.quorum.voters={voters}
listeners=PLAINTEXT://{host}:{port},CONTROLLER://{host}:{inner_port}
advertised.listeners=PLAINTEXT://{host}:{port}
controller.listener.names=CONTROLLER
log.dirs={folder}
default.replication.factor=3
min.insync.replicas=2
group.initial.rebalance.delay.ms=0
group.share.min.heartbeat.interval.ms=500
group.share.heartbeat.interval.ms=500
# With 0, an idle broker polls for deleted logs every millisecond.
log.segment.delete.delay.ms=100
log.initial.task.delay.ms=0
"""
SYNCED = "log.flush.interval.messages=1\n"
MEMORY = ("-Xms1g", "-Xmx1g")  # the default of Kafka's start script


class Kafka(Servers):
    """See ``Cluster``."""

    ways = (Way("Kafka", "rdkafka", "confluent-kafka", tuple(TESTS)),)
    compiles = True
    flags: Sequence[str] = ()  # for the nodes' JVMs

    def missing(self) -> str:
        if shutil.which("java") is None:
            return "there is no Java; on Debian: apt install openjdk-17-jre-headless"
        if not self.packages.kafka.is_dir():
            return "its jars are not here; --install fetches them with Maven (on Debian: apt install maven)"
        return ""

    def version(self) -> str:
        return KAFKA

    def acknowledged(self) -> str:
        how = "synced by" if self.synced else "in the memory of"
        return f"{how} all replicas that are in sync, 2 at least"

    def settings(self) -> Sequence[str]:
        synced = ["log.flush.interval.messages=1"] if self.synced else []
        return ["acks=all", "enable.idempotence", "min.insync.replicas=2", *synced, "heap of 1 GiB"]

    def prepare(self) -> None:
        identity = b"\0" + uuid.uuid4().bytes[1:]  # Kafka takes an ID that starts with "-" for an option
        cluster = base64.urlsafe_b64encode(identity).decode().rstrip("=")
        voters = ",".join(f"{number + 1}@{self.host(number)}:{port}" for number, port in enumerate(self.inner_ports))
        for number in range(NODES):
            path = self.folder / f"{number}.properties"
            text = CONFIGURATION.format(
                id=number + 1,
                voters=voters,
                host=self.host(number),
                port=self.ports[number],
                inner_port=self.inner_ports[number],
                folder=self.folder / f"data-{number}",
            )
            path.write_text(text + (SYNCED if self.synced else ""), encoding="utf-8")
            command = [*self._java(), "kafka.tools.StorageTool", "format", "-t", cluster, "-c", str(path)]
            done = subprocess.run(command, capture_output=True, text=True, timeout=START_S, check=False)
            if done.returncode:
                raise PeerError(done.stdout + done.stderr)

    def _java(self) -> Sequence[str]:
        return ["java", *MEMORY, "-XX:+UseG1GC", "-cp", f"{self.packages.kafka}/*"]

    def command(self, number: int) -> Sequence[str]:
        return [*self._java(), *self.flags, "kafka.Kafka", f"{number}.properties"]


class TunedKafka(Kafka):
    """Kafka with the JVM flags of its start script, and a heap whose page faults are over before it is measured."""

    flags = (
        "-XX:MaxGCPauseMillis=20",
        "-XX:InitiatingHeapOccupancyPercent=35",
        "-XX:+ExplicitGCInvokesConcurrent",
        "-XX:MaxInlineLevel=15",
        "-XX:+AlwaysPreTouch",
    )

    def settings(self) -> Sequence[str]:
        return [*super().settings(), "the JVM flags of its start script", "AlwaysPreTouch"]
