"""How long a new Kafka client takes to read its first metadata while one node's address drops packets.

    python benchmarks/kafka_bootstrap.py
    python benchmarks/kafka_bootstrap.py --java 'FOLDER/*'    # the jars of kafka-clients and slf4j-api

This is what a client sees in Kubernetes for the time of the DNS cache after a pod was deleted. The name mq-3, and one
of the three addresses of mq-ready, lead nowhere. The nodes and clients run in a network namespace with its own hosts
file, which needs root or user namespaces. Java tries a name's addresses in order, so the dead one is listed first.
"""

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.brokers.report import aligned
from confluent_kafka import Producer

from corgi.server.config import UNSAFE_PHRASE

NODES = (1, 2, 3)
HOSTS = {"mq-1": ["10.9.0.1"], "mq-2": ["10.9.0.2"], "mq-3": ["10.9.0.99"]}
HOSTS["mq-ready"] = ["10.9.0.99", "10.9.0.1", "10.9.0.2"]
NETWORK = """link set lo up
link add pods type veth peer name nowhere
link set pods up
link set nowhere up
address add 10.9.0.1/24 dev pods
address add 10.9.0.2/24 dev pods
address add 10.9.0.3/24 dev pods
neighbour add 10.9.0.99 lladdr 02:00:00:00:00:99 dev pods
"""
SERVICE = "mq-ready:9092"
PODS = "mq-1:9092,mq-2:9092,mq-3:9092"
SETUP = "socket.connection.setup.timeout.ms"
LIBRDKAFKA = (
    (SERVICE, {}),
    (SERVICE, {SETUP: "3000"}),
    (SERVICE, {SETUP: "1000"}),
    (PODS, {}),
    (PODS, {SETUP: "1000"}),
)
JAVA = ((SERVICE, {}), (PODS, {}), (SERVICE, {SETUP: "1000"}), (PODS, {SETUP: "1000"}))
JAVA_SOURCE = """
import java.util.Properties;
import org.apache.kafka.clients.admin.Admin;

public class Start {
    public static void main(String[] arguments) throws Exception {
        var settings = new Properties();
        for (var argument : arguments) settings.put(argument.split("=")[0], argument.split("=")[1]);
        try (var admin = Admin.create(settings)) {
            long began = System.nanoTime();
            admin.describeCluster().nodes().get();
            System.out.println((System.nanoTime() - began) / 1e9);
        }
    }
}
"""
LIMIT_S = 300
INSIDE = "IN_BENCHMARK_NAMESPACE"


def start_librdkafka(settings: dict[str, str]) -> float:
    began = time.monotonic()
    Producer({**settings, "log_level": 0}).list_topics(timeout=LIMIT_S)
    return time.monotonic() - began


def start_java(folder: Path, jars: str, settings: dict[str, str]) -> float:
    command = ["java", f"-Djdk.net.hosts.file={folder}/hosts", "-XX:TieredStopAtLevel=1", "-cp", f"{jars}:{folder}"]
    command += ["Start", *[f"{name}={value}" for name, value in settings.items()]]
    return float(subprocess.run(command, check=True, capture_output=True, timeout=LIMIT_S).stdout)


def measure(start: Callable[[dict[str, str]], float], settings: dict[str, str], count: int, gap_s: float) -> list[str]:
    with ThreadPoolExecutor(count) as threads:
        clients = []
        for _ in range(count):
            clients.append(threads.submit(start, settings))
            time.sleep(gap_s)
    times = sorted([client.result() for client in clients])
    return [f"{times[count // 2]:.2f}", f"{times[-1]:.2f}", f"{sum(one > 3 for one in times)} of {count}"]


def enter_network(folder: Path) -> None:
    hosts = [f"{address} {name}\n" for name, addresses in HOSTS.items() for address in addresses]
    (folder / "hosts").write_text("".join(hosts))
    subprocess.run(["ip", "-batch", "-"], input=NETWORK, text=True, check=True)
    subprocess.run(["mount", "--bind", folder / "hosts", "/etc/hosts"], check=True)


@contextlib.contextmanager
def running_node(folder: Path, node: int) -> Iterator[None]:
    text = f'node = {node}\ncluster_id = "{"a" * 32}"\ndata = "{folder}/{node}"\nlisten = "10.9.0.{node}:7450"\n'
    text += f'kafka_listen = "10.9.0.{node}:9092"\nlisten_without_authentication = "{UNSAFE_PHRASE}"\n'
    for member in NODES:
        text += f'[[members]]\nnode = {member}\naddress = "10.9.0.{member}:7450"\nkafka = "mq-{member}:9092"\n'
    config = folder / f"{node}.toml"
    config.write_text(text)
    command = [sys.executable, "-m", "corgi", "server", "--config", str(config), "--bootstrap", "--log-level", "error"]
    with subprocess.Popen(command) as process:
        try:
            yield
        finally:
            process.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=int, default=200, help="for each row of librdkafka; a tenth for Java")
    parser.add_argument("--java", metavar="CLASSPATH", help="measure the Java client instead")
    options = parser.parse_args()
    if INSIDE not in os.environ:
        command = ["unshare", "--map-root-user", "--net", "--mount", sys.executable, *sys.argv]
        os.execvpe("unshare", command, {**os.environ, INSIDE: "1"})
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        enter_network(folder)
        for node in NODES:
            stack.enter_context(running_node(folder, node))
        start_librdkafka({"bootstrap.servers": "mq-1:9092"})
        time.sleep(5)  # until the nodes list each other
        if options.java:
            (folder / "Start.java").write_text(JAVA_SOURCE)
            subprocess.run(["javac", "-cp", options.java, folder / "Start.java"], check=True)
            run = partial(measure, partial(start_java, folder, options.java), count=options.clients // 10, gap_s=2)
        else:
            run = partial(measure, start_librdkafka, count=options.clients, gap_s=0.1)
        rows = [["bootstrap.servers", "settings", "median, s", "slowest, s", "over 3 s"]]
        for servers, settings in JAVA if options.java else LIBRDKAFKA:
            shown = " ".join([f"{name}={value}" for name, value in settings.items()])
            rows.append([servers, shown, *run({"bootstrap.servers": servers, **settings})])
            print(*rows[-1], file=sys.stderr)
    print(aligned(rows))


if __name__ == "__main__":
    main()
