"""One broker of Apache Kafka, as the reference in differential tests."""

import socket
import struct
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.brokers.packages import Packages
from kafka_world import decoded, encoded

from corgi.server.ports import reserve_free
from suites.requirements import CLIENTS
from waiting import PATIENCE_S, eventually_sync

CLUSTER_ID = "AAAAAAAAAAAAAAAAAAAAAg"
CONFIGURATION = """process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:{inner_port}
listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{inner_port}
controller.listener.names=CONTROLLER
log.dirs={folder}/data
group.initial.rebalance.delay.ms=0
offsets.topic.num.partitions=1
offsets.topic.replication.factor=1
transaction.state.log.num.partitions=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
"""


@contextmanager
def running_kafka(folder: Path) -> Iterator[int]:
    """Run the broker, and yield its port."""
    reserved = reserve_free(2)
    port, inner_port = reserved.ports
    path = folder / "kafka.properties"
    path.write_text(CONFIGURATION.format(port=port, inner_port=inner_port, folder=folder), encoding="utf-8")
    java = ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-cp", f"{Packages(CLIENTS).kafka}/*"]
    formatting = [*java, "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", str(path)]
    subprocess.run(formatting, capture_output=True, check=True)
    reserved.release()
    command = [*java, "kafka.Kafka", str(path)]
    with (folder / "log").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            eventually_sync(partial(_accepts, port))
            yield port
        finally:
            process.kill()


@contextmanager
def connected(port: int) -> Iterator[Callable[[Any], Any]]:
    """Yield a function that sends a kio request and returns the response."""
    with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as link, link.makefile("rb") as responses:

        def call(asked: Any) -> Any:
            key, version = int(asked.__api_key__), int(asked.__version__)
            tags = b"\0" if asked.__header_schema__.__flexible__ else b""
            data = struct.pack(">hhih", key, version, 0, 0) + tags + encoded(asked)
            link.sendall(len(data).to_bytes(4) + data)
            size = int.from_bytes(responses.read(4))
            return decoded(key, version, responses.read(size)[4:])

        yield call


def _accepts(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False
