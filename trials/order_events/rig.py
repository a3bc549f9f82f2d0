"""Three Corgi nodes, or one Kafka node, on free loopback ports and in a temporary folder."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

from confluent_kafka.admin import AdminClient, NewTopic

JAVA = ("java", "-Xmx400m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


class Rig:
    def __init__(self, kafka: bool) -> None:
        self.is_kafka = kafka
        self.closed = False
        self.folder = Path(tempfile.mkdtemp(prefix="orders-"))
        self.native = {n: free_address() for n in ((1,) if kafka else (1, 2, 3))}
        self.kafka = {n: free_address() for n in self.native}
        self.cluster = os.environ["CORGI_CLUSTER"] = ",".join(self.native.values())
        self.servers = os.environ["KAFKA_SERVERS"] = ",".join(self.kafka.values())
        self.processes: list[subprocess.Popen] = []
        self.nodes: dict[int, subprocess.Popen] = {}

    def bootstrap_corgi(self) -> None:
        identity = uuid.uuid4().hex
        members = "".join(
            f'[[members]]\nnode = {n}\naddress = "{self.native[n]}"\nkafka = "{self.kafka[n]}"\n' for n in self.native
        )
        for n in self.native:
            (self.folder / f"{n}.toml").write_text(
                f'node = {n}\ndata = "{self.folder}/data{n}"\nlisten = "{self.native[n]}"\ncluster_id = "{identity}"\n'
                f'kafka_listen = "{self.kafka[n]}"\ncompaction_min_bytes = 4096\n{members}'
            )
            self.start(n, "--bootstrap")

    def bootstrap_kafka(self) -> None:
        config = self.folder / "kafka.properties"
        config.write_text(
            f"process.roles=broker,controller\nnode.id=1\ncontroller.quorum.voters=1@{self.cluster}\n"
            f"listeners=PLAINTEXT://{self.servers},CONTROLLER://{self.cluster}\ncontroller.listener.names=CONTROLLER\n"
            f"log.dirs={self.folder}/data\nauto.create.topics.enable=false\ngroup.initial.rebalance.delay.ms=250\n"
            "offsets.topic.replication.factor=1\noffsets.topic.num.partitions=2\n"
            "transaction.state.log.replication.factor=1\ntransaction.state.log.min.isr=1\n"
            "transaction.state.log.num.partitions=2\nlog.cleaner.dedupe.buffer.size=8000000\n"
            "group.consumer.heartbeat.interval.ms=1000\ngroup.consumer.min.heartbeat.interval.ms=1000\n"
            "log.retention.check.interval.ms=1000\nlog.initial.task.delay.ms=0\nlog.cleaner.backoff.ms=1000\n"
        )
        identity = "MDEyMzQ1Njc4OWFiY2RlZg"
        self.spawn("format", *JAVA, "kafka.tools.StorageTool", "format", "-t", identity, "-c", str(config)).wait()
        self.start(1)

    def spawn(self, log: str, *command: str) -> subprocess.Popen:
        with (self.folder / f"{log}.out").open("a") as output, (self.folder / f"{log}.log").open("a") as errors:
            self.processes.append(subprocess.Popen(command, stdout=output, stderr=errors))
        return self.processes[-1]

    def start(self, n: int, *options: str) -> None:
        corgi = (sys.executable, "-m", "corgi", "server", f"--config={self.folder}/{n}.toml", *options)
        kafka = (*JAVA, "kafka.Kafka", f"{self.folder}/kafka.properties")
        self.nodes[n] = self.spawn(f"node{n}", *(kafka if self.is_kafka else corgi))

    def restart(self, n: int, how: signal.Signals = signal.SIGTERM, down_s: float = 0) -> None:
        self.nodes[n].send_signal(how)
        self.nodes[n].wait()
        time.sleep(down_s)
        self.start(n)
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        self.admin = AdminClient({"bootstrap.servers": self.servers, "log_level": 0})
        self.admin.list_topics(timeout=90)
        for _ in range(20):
            if self.is_kafka or (status := self.corgi("status")).startswith("exit 0"):
                return
            time.sleep(1)
        print("not healthy:", status)

    def corgi(self, *arguments: str) -> str:
        command = (sys.executable, "-m", "corgi", *arguments, f"--cluster={self.cluster}")
        done = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
        return f"exit {done.returncode}: {done.stdout}{done.stderr}"

    def create(self, topic: str, partitions: int = 1, config: dict[str, str] | None = None) -> None:
        self.admin.create_topics([NewTopic(topic, partitions, config=config or {})])[topic].result()


@contextlib.contextmanager
def running() -> Iterator[Rig]:
    rig = Rig("--kafka" in sys.argv)
    print("logs:", rig.folder, rig.cluster, rig.servers, flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        (rig.bootstrap_kafka if rig.is_kafka else rig.bootstrap_corgi)()
        rig.wait_until_ready()
        yield rig
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        rig.closed = True
        for process in rig.processes:
            process.kill()
            process.wait()
