"""A fleet of queue workers, each with a client of its own: idle, under load, and when a node restarts.

    python benchmarks/fleet.py --workers 10000 --rate 1000 --secure
    python benchmarks/fleet.py --workers 2000 --rate 0 --no-restart --old OLD_WHEEL

The workers use the SDK, in a few processes of low priority.
With --secure they connect with TLS and log in with a token. With --old, nodes and workers of that release run too,
afterwards.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.brokers.report import NOTHING, aligned
from benchmarks.releases import RETURN_S, cpu_s, unpacked

import corgi
from corgi.bench.tls import TlsCluster
from corgi.runtime.platform import raise_file_limit
from corgi.server.local import LocalCluster, LocalOptions
from corgi.server.local_node import LocalNode

TOPIC = "jobs"
PATIENCE_S = 400.0
PROCESS_WORKERS = 2_500  # each has three sockets
JOINING = 60  # workers that connect at a time
PUBLISH_S = 0.01
SETTLE_S = 8.0  # for workers to fall asleep

WORKERS = """
import asyncio, gc, json, logging, os, sys, time, uvloop, corgi

logging.disable(logging.ERROR)
gc.disable()
os.nice(5)
runs = []

async def handle(message):
    runs.append(message.offset * 3 + message.partition)

async def worker(joining):
    async with joining:
        mq = await corgi.connect(sys.argv[1], token=os.environ.get("FLEET_TOKEN"), connect_timeout="120s")
        await mq.topics.describe("jobs")
    await mq.run(handle, "jobs", group="workers", concurrency=1)

async def main():
    joining = asyncio.Semaphore(int(sys.argv[3]))
    tasks = [asyncio.create_task(worker(joining)) for _ in range(int(sys.argv[2]))]
    while await asyncio.to_thread(sys.stdin.readline):
        failed = [repr(task.exception()) for task in tasks if task.done()]
        print(json.dumps([runs, time.process_time(), failed[:1]]), flush=True)
        runs.clear()
    os._exit(0)

uvloop.run(main())
"""


class Fleet:
    def __init__(
        self, cluster: LocalCluster, mq: corgi.Corgi, workers: list[subprocess.Popen[str]], count: int
    ) -> None:
        self._cluster, self._mq, self._workers, self._count = cluster, mq, workers, count
        self._published = 0
        self.down = (0.0, 0.0)  # when node 3 was killed, and when it was ready again
        self.phases: dict[str, dict[str, float | None]] = {}
        self._runs: Counter[int] = Counter()

    async def progress(self) -> tuple[int, int, float]:
        """Return the jobs that have run, the repeated runs, and the workers' CPU time."""
        used_s = 0.0
        for process in self._workers:
            assert process.stdin is not None
            assert process.stdout is not None
            print(file=process.stdin, flush=True)
            runs, process_s, failed = json.loads(await asyncio.to_thread(process.stdout.readline))
            if failed:
                raise SystemExit(f"a worker has failed: {failed[0]}")
            self._runs.update(runs)
            used_s += process_s
        return len(self._runs), self._runs.total() - len(self._runs), used_s

    async def until_attached(self) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while True:
                replies = await self._mq.status()
                attached = sum(reply.counters["queue_workers"] for reply in replies) >= 3 * self._count
                if attached and len(replies) == 3 and all(map(self._has_all_clients, self._cluster.nodes)):
                    return
                await asyncio.sleep(0.5)

    def _has_all_clients(self, node: LocalNode) -> bool:
        return len(os.listdir(f"/proc/{node.pid}/fd")) >= self._count

    async def work(self, rate: int, seconds: float) -> None:
        began, first, receipts = time.monotonic(), self._published, []
        while (elapsed_s := time.monotonic() - began) < seconds:
            while self._published - first < elapsed_s * rate:
                self._published += 1
                receipts.append(self._mq.publish_nowait(TOPIC, b"job", key=b"%d" % self._published))
            await asyncio.sleep(PUBLISH_S)
        for receipt in receipts:
            await receipt
        async with asyncio.timeout(PATIENCE_S):
            while (await self.progress())[0] < self._published:  # noqa: ASYNC110 - another process
                await asyncio.sleep(0.1)

    def suspicions(self) -> int:
        """Count the suspicions of running nodes. A killed one is silent until the kernel has closed its sockets."""
        lines = [line for node in self._cluster.nodes for line in node.log.read_text().splitlines()]
        events = [json.loads(line) for line in lines if "silent for" in line or "without a majority for" in line]
        first, last = self.down
        return sum(not (first <= one["monotonic_s"] <= last and one["detail"].startswith("node 3,")) for one in events)

    @asynccontextmanager
    async def phase(self, name: str, *, same_nodes: bool = True) -> AsyncIterator[None]:
        """Record the figures of the block."""
        before, began, suspicions = await self.progress(), time.monotonic(), self.suspicions()
        used_s = cpu_s(self._cluster)
        yield
        took_s, after = time.monotonic() - began, await self.progress()
        used_s, ran = cpu_s(self._cluster) - used_s, after[0] - before[0]
        row = {
            "seconds": round(took_s, 1),
            "nodes, % of a core": round(100 * used_s / took_s, 1) if same_nodes else None,
            "workers, % of a core": round(100 * (after[2] - before[2]) / took_s),
            "nodes, µs per job": round(used_s / ran * 1e6) if ran and same_nodes else None,
            "jobs run twice": after[1] - before[1],
            "false suspicions": self.suspicions() - suspicions,
            "longest lag so far, ms": max(one.counters.get("loop_lag_max_ms", 0) for one in await self._mq.status()),
            "largest node, MB": max(map(resident_mb, self._cluster.nodes)),
        }
        self.phases[name] = row

    def print_table(self) -> None:
        rows = [["", *self.phases]]
        for title in next(iter(self.phases.values()), ()):
            values = [phase[title] for phase in self.phases.values()]
            rows.append([title, *(NOTHING if value is None else str(value) for value in values)])
        print(aligned(rows), flush=True)


def resident_mb(node: LocalNode) -> int:
    return int(Path(f"/proc/{node.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") // 10**6


def start_workers(servers: str, count: int, joining: int, environment: dict[str, str]) -> subprocess.Popen[str]:
    command, pipe = (sys.executable, "-c", WORKERS, servers, str(count), str(joining)), subprocess.PIPE
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment)


async def measure(cluster: LocalCluster, options: argparse.Namespace) -> None:
    environment = dict(cluster.options.environment or os.environ)
    servers = cluster.url if isinstance(cluster, TlsCluster) else cluster.native
    async with corgi.connect(cluster.native) as mq:
        await mq.topics.create(TOPIC, partitions=3, queues=True)
        if options.secure:
            await mq.users.add("worker", consume=TOPIC)
            environment["FLEET_TOKEN"] = (await mq.tokens.create("worker")).secret
        with ExitStack() as stack:
            counts = [min(left, PROCESS_WORKERS) for left in range(options.workers, 0, -PROCESS_WORKERS)]
            joining = max(JOINING // len(counts), 1)
            processes = [stack.enter_context(start_workers(servers, count, joining, environment)) for count in counts]
            fleet = Fleet(cluster, mq, processes, options.workers)
            stack.callback(fleet.print_table)
            async with fleet.phase("joining"):
                await fleet.until_attached()
            await asyncio.sleep(SETTLE_S)
            async with fleet.phase("idle"):
                await asyncio.sleep(options.seconds)
            if options.rate:
                async with fleet.phase(f"{options.rate:,} jobs/s"):
                    await fleet.work(options.rate, options.seconds)
            if options.restart:
                async with fleet.phase("node restart", same_nodes=False):
                    killed_at = cluster.kill(3)
                    cluster.ended()
                    await asyncio.to_thread(cluster.start_nodes, [cluster.node(3)])
                    fleet.down = killed_at, time.monotonic()
                    await fleet.until_attached()
                    await fleet.work(10, RETURN_S)
                    await fleet.until_attached()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=10_000)
    parser.add_argument("--rate", type=int, default=1_000, help="jobs per second; 0 skips the load")
    parser.add_argument("--seconds", type=float, default=20.0, help="of the idle phase, and of the load")
    parser.add_argument("--secure", action="store_true")
    parser.add_argument("--restart", action=argparse.BooleanOptionalAction, default=True)
    parser.add_argument("--old", type=Path, help="the wheel or source folder of a release to compare with")
    options = parser.parse_args()
    raise_file_limit()
    with tempfile.TemporaryDirectory(prefix="corgi-fleet-") as name:
        folder, releases = Path(name), {"new": dict(os.environ)}
        if options.old is not None:
            releases["old"] = {**os.environ, "PYTHONPATH": str(unpacked(options.old.resolve(), folder / "release"))}
        for release, environment in releases.items():
            if options.old is not None:
                print(f"{release} release")
            kind = TlsCluster if options.secure else LocalCluster
            with kind(LocalOptions(folder / release, environment=environment)) as cluster:
                time.sleep(RETURN_S)
                asyncio.run(measure(cluster, options))


if __name__ == "__main__":
    main()
