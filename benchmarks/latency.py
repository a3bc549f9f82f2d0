"""End-to-end latency under a steady load on 8 partitions, compared with one sequential publish in the same round.

Messages without a key fill one partition's batch at a time. Keys spread them over all partitions, as in `make demo`,
and each Paxos group then needs a round of its own.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.brokers.report import aligned, ratio, shown
from benchmarks.releases import RETURN_S, cpu_s, publish

from corgi.bench.echo import EchoOptions, echo
from corgi.bench.target import Target
from corgi.server.local import LocalCluster, LocalOptions

LOADS = ((2_000, 0), (2_000, 3_000), (10_000, 0))  # messages per second, and keys


async def under_load(cluster: LocalCluster, rate: int, keys: int, seconds: float) -> tuple[float, float, float]:
    """Return the p50 and the p99 in ms, and the nodes' CPU time in percent of a core."""
    before = cpu_s(cluster)
    result = await echo(Target(cluster.native, cluster), EchoOptions(rate, round(rate * seconds), keys=keys))
    return result["latency"]["p50_ms"], result["latency"]["p99_ms"], (cpu_s(cluster) - before) / seconds * 100


async def measure(cluster: LocalCluster, rounds: int, seconds: float) -> None:
    alone, runs = [], []
    for _ in range(rounds):
        alone.append((await publish(cluster, 500, queues=False))["publish: p50, ms"])
        runs.append([await under_load(cluster, rate, keys, seconds) for rate, keys in LOADS])
    rows = [["Load", "p50, ms", "p99, ms", "Nodes, % of a core", "p50 ÷ that of one publish"]]
    for (rate, keys), results in zip(LOADS, zip(*runs, strict=True), strict=True):
        medians = [shown(statistics.median(values)) for values in zip(*results, strict=True)]
        relative = ratio([one[0] for one in results], alone)
        rows.append([f"{rate:,}/s, {keys:,} keys", *medians, relative])
    print(aligned(rows))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="of each load in a round")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="corgi-latency-") as name, LocalCluster(LocalOptions(Path(name))) as nodes:
        time.sleep(RETURN_S)
        uvloop.run(measure(nodes, options.rounds, options.seconds))


if __name__ == "__main__":
    main()
