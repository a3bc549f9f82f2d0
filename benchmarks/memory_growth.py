"""The memory of three nodes over hours, with small caches, mixed traffic and a deploy every minute.

    python benchmarks/memory_growth.py
    python benchmarks/memory_growth.py --hours 0.5 --speed 5 --dir ./run

The traffic is that of ``long_run/traffic.py``. Every third deploy kills the application instead of stopping it. The
nodes never restart. The report has each node's resident memory over time, and the attributes whose objects grew most
in the second half of the run. `--dir` keeps the samples and the logs, and `--report` prints its report again.
Needs confluent-kafka and glibc.
"""

import argparse
import asyncio
import itertools
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.brokers.report import aligned
from benchmarks.long_run import counting_node, traffic

import corgi
from corgi.base.limits import MIB
from corgi.server.local import LocalCluster, LocalOptions

SMALL_CACHES = f"tail_bytes = {MIB}\n"
SAMPLES = "samples.jsonl"
SUSPICION_MS = 5_000  # other work on the machine must not move the leaders
DEPLOY_S = 60.0
STOP_S = 30.0
KILLED_EVERY = 3  # deploys
COUNTED_EVERY = 3  # deploys
ROWS = 16
OWNERS_SHOWN = 12

Sample = dict[str, Any]


def deploy(cluster: LocalCluster, speed: float, seconds: float, *, killed: bool) -> int:
    """Run the application for this time, and return the number of its operations that have succeeded."""
    command = [sys.executable, "-m", traffic.__name__, cluster.native, cluster.kafka, str(speed)]
    environment = _environment() | {"CORGI_CLUSTER": cluster.native}
    with tempfile.TemporaryFile() as output, (cluster.options.folder / "traffic.log").open("ab") as log:
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=log, env=environment) as process:
            try:
                time.sleep(seconds)
                if process.poll() is not None:
                    sys.exit(f"the application has failed:\n{Path(log.name).read_text()[-3000:]}")
                process.send_signal(signal.SIGKILL if killed else signal.SIGTERM)
                process.wait(STOP_S)
            except subprocess.TimeoutExpired:
                pass
            finally:
                process.kill()
        output.seek(0)
        return len(output.readlines())


async def prepare(cluster: LocalCluster) -> None:
    async with corgi.connect(cluster.native) as mq:
        await traffic.create_topics(mq)


async def memory_of_nodes(cluster: LocalCluster) -> dict[str, Any]:
    async with corgi.connect(cluster.native) as mq:
        return {str(node["node"]): node.get("memory") for node in (await mq.health())["nodes"]}


def run(folder: Path, hours: float, speed: float, *, small_caches: bool) -> None:
    """Run the cluster and the application, and append a sample to the folder after each deploy."""
    options = LocalOptions(
        folder,
        kafka_port=0,
        suspicion_ms=SUSPICION_MS,
        configuration=SMALL_CACHES if small_caches else "",
        program=(counting_node.__name__, "server"),
        environment=_environment() | {counting_node.SMALL_TABLES: "1" if small_caches else ""},
    )
    with LocalCluster(options) as cluster, (folder / SAMPLES).open("w") as samples:
        asyncio.run(prepare(cluster))
        began = time.monotonic()
        for number in itertools.count(1):
            left_s = began + hours * 3600 - time.monotonic()
            if left_s <= 0:
                return
            operations = deploy(cluster, speed, min(DEPLOY_S, left_s), killed=number % KILLED_EVERY == 0)
            if ended := cluster.ended():
                sys.exit(f"node {ended[0][0].node} has exited:\n{ended[0][0].log.read_text()[-3000:]}")
            nodes = asyncio.run(memory_of_nodes(cluster))
            sample = {"hours": (time.monotonic() - began) / 3600, "operations": operations, "nodes": nodes}
            print(json.dumps(sample), file=samples, flush=True)
            if number % COUNTED_EVERY == 1:
                for node in cluster.nodes:
                    os.kill(node.pid, counting_node.COUNT)


def _environment() -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}


def _lines(path: Path) -> list[Sample]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def curve(samples: list[Sample]) -> str:
    """Return a table of the resident memory, and of the largest node's estimate for its caches and its producers."""
    rows = [["hours", "operations", "resident MiB", "caches", "producers"]]
    step = -(-len(samples) // ROWS)
    for end in reversed(range(len(samples), 0, -step)):
        sample = samples[end - 1]
        nodes = sample["nodes"].values()
        uses = max(nodes, key=lambda node: node["resident_bytes"])["uses"]
        rows.append(
            [
                f"{sample['hours']:.2f}",
                f"{sum(one['operations'] for one in samples[:end]):,}",
                ", ".join(f"{node['resident_bytes'] / MIB:.1f}" for node in nodes),
                f"{(uses['value_caches'] + uses['trace_indexes']) / MIB:.1f}",
                f"{uses['producers'] / MIB:.1f}",
            ]
        )
    return aligned(rows)


def growth_per_hour(samples: list[Sample], node: str) -> float:
    """Return the slope of a node's resident bytes in the second half of the samples."""
    half = samples[len(samples) // 2 :]
    resident = [sample["nodes"][node]["resident_bytes"] for sample in half]
    return statistics.linear_regression([sample["hours"] for sample in half], resident).slope


def growing_owners(counts: list[Sample]) -> dict[str, float]:
    """Return the slopes of the fastest growing attributes in the second half of the counts, in bytes per hour."""
    half = counts[len(counts) // 2 :]
    hours = [count["time"] / 3600 for count in half]
    slopes = {}
    for owner in half[-1]["owners"]:
        sizes = [count["owners"].get(owner, 0) for count in half]
        slopes[owner] = statistics.linear_regression(hours, sizes).slope
    return dict(sorted(slopes.items(), key=lambda item: -item[1])[:OWNERS_SHOWN])


def report(folder: Path) -> None:
    samples = [one for one in _lines(folder / SAMPLES) if all(one["nodes"].values())]  # a busy node may not answer
    print(curve(samples))
    for path in sorted(folder.glob(f"node-*{counting_node.SUFFIX}")):
        counts = _lines(path)
        if len(counts) < 3:
            continue
        node = path.name.removeprefix("node-").removesuffix(counting_node.SUFFIX)
        print(f"\nnode {node}: {growth_per_hour(samples, node) / MIB:+.1f} MiB an hour in the second half")
        rows = [["attribute", "MiB", "MiB an hour"]]
        for owner, slope in growing_owners(counts).items():
            rows.append([owner, f"{counts[-1]['owners'][owner] / MIB:.2f}", f"{slope / MIB:+.2f}"])
        print(aligned(rows))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hours", type=float, default=4.0)
    parser.add_argument("--speed", type=float, default=1.0, help="a factor for the rate of every operation")
    parser.add_argument("--default-caches", action="store_true", help="run the nodes as they are shipped")
    parser.add_argument("--dir", type=Path, help="a new folder for the cluster, which is kept")
    parser.add_argument("--report", type=Path, metavar="DIR", help="only print the report of this earlier run")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        folder = arguments.report or arguments.dir or Path(temporary)
        if not arguments.report:
            run(folder, arguments.hours, arguments.speed, small_caches=not arguments.default_caches)
        report(folder)


if __name__ == "__main__":
    main()
