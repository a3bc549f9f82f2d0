"""27,004 real flights as a job queue: one queue per aircraft, with failures, delayed retries and two kills.

`make demo` runs it after flights.py. It publishes the flights to a three-node cluster and starts two worker processes.
5 % of the attempts fail and are retried after a delay; cancelled flights go to the dead-letter topic. One worker and
the busiest leader are killed with SIGKILL on the way. The demo then verifies that every flight was handled in order or
dead-lettered, that its trace says so, and that the disk space came back. It exits with 1 otherwise.
"""

import argparse
import asyncio
import json
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from pathlib import Path

import uvloop
from demo_client import TIMEOUT_S, connect
from demo_cluster import DemoCluster
from job_audit import DiskUsage, Job, Position, Run
from job_worker import FAILED, GROUP, TOPIC, Attempt
from journey import Flight, read_flights
from rich.console import Console
from rich.panel import Panel
from rich.table import Table

import corgi
from corgi.lab.bench.failover import busiest_leader
from corgi.server.local import LocalOptions

PARTITIONS = 4
WORKERS = 2
# The server with 2 MiB log segments. Space is freed in whole segments, and one of the usual 64 MiB holds all jobs.
NODE_PROGRAM = ("corgi.lab.chaos.node_process",)
PUBLISH_CHUNK_BYTES = 1_000_000
TRACES_AT_ONCE = 64
POLL_S = 0.02
DISK_POLL_S = 0.25
MEGABYTE = 1_000_000


def main() -> int:
    """Run the demo and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--flights", type=int, default=0, help="number of flights (default: all)")
    parser.add_argument("--megabytes", type=int, default=60, help="pad the jobs to this total size (default: 60)")
    parser.add_argument("--output", choices=("table", "json"), default="table")
    given = parser.parse_args()
    if not (given.flights == 0 or given.flights >= 500) or not 40 <= given.megabytes <= 200:
        parser.error("--flights must be at least 500, and --megabytes between 40 and 200")
    flights = list(read_flights())[: given.flights or None]
    console = Console(stderr=True, highlight=False, markup=False)
    console.print(f"Running {len(flights):,} flights as a job queue on 3 nodes and {WORKERS} workers …")
    try:
        with (
            tempfile.TemporaryDirectory(prefix="corgi-demo-") as folder,
            DemoCluster(LocalOptions(folder=Path(folder, "nodes"), groups=PARTITIONS, program=NODE_PROGRAM)) as cluster,
            closing(Workers(cluster.native, Path(folder))) as workers,
            asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
        ):
            demo = Demo(cluster, workers, Path(folder, "nodes"), console)
            run = runner.run(demo.run(flights, given.megabytes * MEGABYTE // len(flights)))
    except corgi.CorgiError as error:
        console.print(f"error: {error.message} [{error.code}]\nhint: {error.hint}")
        return 1
    if given.output == "json":
        print(json.dumps(run.document()))
    else:
        show(run)
    return 1 if run.problems() else 0


class Workers:
    """The worker processes, and the attempts that they have logged."""

    def __init__(self, servers: str, folder: Path) -> None:
        self.attempts: list[Attempt] = []
        self.finished: set[Position] = set()
        self.processes: list[subprocess.Popen[bytes]] = []
        self._servers = servers
        self._folder = folder
        self._read_to: dict[Path, int] = {}

    def start_one(self) -> None:
        log = self._folder / f"worker-{len(self.processes)}.log"
        log.touch()
        self._read_to[log] = 0
        command = [sys.executable, str(Path(__file__).with_name("job_worker.py")), self._servers, str(log)]
        with log.with_suffix(".err").open("wb") as errors:  # the SDK logs every failed attempt
            self.processes.append(subprocess.Popen(command, stdin=subprocess.PIPE, stderr=errors))

    def poll(self) -> int:
        """Read new log lines. Return the number of jobs that were handled or rejected."""
        for log, position in self._read_to.items():
            with log.open("rb") as file:
                file.seek(position)
                lines = file.read().rpartition(b"\n")[0]
            self._read_to[log] += len(lines) + bool(lines)
            for attempt in map(Attempt.parse, lines.decode().splitlines()):
                self.attempts.append(attempt)
                if attempt.outcome != FAILED:
                    self.finished.add((attempt.partition, attempt.offset))
        return len(self.finished)

    def close(self) -> None:
        """Stop the workers gracefully, by closing their standard input."""
        for process in self.processes:
            try:
                process.communicate(timeout=TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


class Demo:
    """The steps of the demo, on a running cluster."""

    def __init__(self, cluster: DemoCluster, workers: Workers, folder: Path, console: Console) -> None:
        self._cluster = cluster
        self._workers = workers
        self._folder = folder
        self._console = console
        self._run = Run(attempts=workers.attempts)

    async def run(self, flights: list[Flight], job_bytes: int) -> Run:
        run = self._run
        async with connect(self._cluster.native) as mq:
            await mq.topics.create(TOPIC, partitions=PARTITIONS, queues=True, cleanup="settled", cleanup_groups=[GROUP])
            empty = self._disk_usage()
            await self._publish(mq, flights, job_bytes)
            peak = self._disk_usage()
            self._console.print(f"  published; the nodes use {peak / MEGABYTE:.0f} MB of disk")
            await self._work(mq)
            run.disk = await self._wait_for_disk_space(empty, peak)
            self._workers.poll()
            await self._read_dead_letters(mq)
            self._console.print("  reading the trace of every flight")
            await self._read_traces(mq)
            if run.disk.reclaimed:  # more segments have been deleted since
                run.disk = await self._wait_for_disk_space(empty, peak)
        return run

    async def _publish(self, mq: corgi.Corgi, flights: list[Flight], job_bytes: int) -> None:
        """Publish each flight with its aircraft as the key. Random padding stands in for a real job's payload."""
        padding = random.Random(0)
        step = max(1, PUBLISH_CHUNK_BYTES // job_bytes)
        for first in range(0, len(flights), step):
            chunk = flights[first : first + step]
            pending = [
                mq.publish_nowait(TOPIC, line + b"\n" + padding.randbytes(job_bytes), key=aircraft)
                for aircraft, line in chunk
            ]
            for (aircraft, line), receipt in zip(chunk, [await one for one in pending], strict=True):
                self._run.jobs.append(Job(aircraft, line, (receipt.partition, receipt.offset)))

    async def _work(self, mq: corgi.Corgi) -> None:
        """Work off the jobs. Kill a worker after a quarter of them, and a leader after half."""
        run, workers, total = self._run, self._workers, len(self._run.jobs)
        began = time.monotonic()
        for _ in range(WORKERS):
            workers.start_one()
        await wait_until(lambda: workers.poll() >= total / 4, workers.poll)
        workers.processes[0].kill()
        run.killed_worker = workers.processes[0].pid
        self._console.print(f"  kill -9 a worker after {workers.poll():,} flights; another one starts")
        workers.start_one()

        leader, _ = busiest_leader(await mq.topics.describe(TOPIC))
        await wait_until(lambda: workers.poll() >= total / 2, workers.poll)
        await asyncio.to_thread(self._cluster.kill, leader)
        run.killed_node = leader
        self._console.print(f"  kill -9 node {leader}, the busiest leader, after {workers.poll():,} flights")
        await wait_until(lambda: workers.poll() >= total * 3 / 4, workers.poll)
        await asyncio.to_thread(self._cluster.start_nodes, [self._cluster.node(leader)])
        self._console.print(f"  node {leader} is back")

        await wait_until(lambda: workers.poll() >= total, workers.poll)
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                while (await mq.queues.list(TOPIC, group=GROUP)).total:  # noqa: ASYNC110 - the cluster has to be polled
                    await asyncio.sleep(POLL_S)
        run.seconds = time.monotonic() - began

    async def _read_dead_letters(self, mq: corgi.Corgi) -> None:
        name = f"{TOPIC}.dead.{GROUP}"
        if name in [topic.name for topic in await mq.topics.list()]:
            async for letter in mq.replay(name):
                self._run.dead_letters[(letter.value or b"").partition(b"\n")[0]] += 1

    async def _read_traces(self, mq: corgi.Corgi) -> None:
        """Traces outlive their messages, which have been deleted by now."""

        async def read(jobs: Iterable[Job]) -> None:
            for job in jobs:
                [trace] = await mq.trace(TOPIC, at=job.position, include_deleted=True)
                self._run.traces[job.position] = [event.kind for event in trace.events if event.group == GROUP]

        remaining = iter(self._run.jobs)
        await asyncio.gather(*[read(remaining) for _ in range(TRACES_AT_ONCE)])

    async def _wait_for_disk_space(self, empty: int, peak: int) -> DiskUsage:
        """Return the disk usage once the backlog's space is free, or after TIMEOUT_S."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            usage = DiskUsage(empty, peak, self._disk_usage())
            if usage.reclaimed or time.monotonic() > deadline:
                return usage
            await asyncio.sleep(DISK_POLL_S)

    def _disk_usage(self) -> int:
        total = 0
        for path in self._folder.rglob("*"):
            with suppress(FileNotFoundError):  # the nodes delete files meanwhile
                total += path.stat().st_blocks * 512
        return total


async def wait_until(done: Callable[[], bool], progress: Callable[[], int]) -> None:
    """Poll until ``done``, or until ``progress`` has returned no new value for TIMEOUT_S."""
    seen: set[int] = set()
    deadline = float("inf")
    while not done() and time.monotonic() < deadline:
        if (value := progress()) not in seen:
            seen.add(value)
            deadline = time.monotonic() + TIMEOUT_S
        await asyncio.sleep(POLL_S)


def show(run: Run) -> None:
    """Print the result as a table."""
    facts = run.document()
    table = Table(box=None, show_header=False, pad_edge=False)
    table.add_column(style="dim")
    table.add_column(justify="right", style="bold")
    table.add_column(style="dim")
    table.add_row(
        "jobs", f"{facts['flights']:,}", f"in {facts['aircraft']:,} queues, worked off in {run.seconds:.1f} s"
    )
    table.add_row("failed attempts", f"{facts['failed_attempts']:,}", "each retried after a delay")
    table.add_row("dead letters", f"{facts['dead_letters']:,}", "cancelled flights")
    table.add_row("redelivered", f"{facts['redelivered']:,}", "handled again after a kill (at least once)")
    table.add_row("traces", f"{facts['traces']:,}", "compared with the workers' logs")
    empty, peak, final = (f"{size / MEGABYTE:.0f}" for size in run.disk)
    table.add_row("disk space", final, f"MB on all nodes; {peak} MB with the backlog, {empty} MB when empty")
    title = "[bold green]Every flight was handled in order or dead-lettered" if facts["fine"] else "[bold red]Failed"
    Console(highlight=False).print(Panel(table, title=title, title_align="left", expand=False, padding=(1, 2)))
    for problem in facts["problems"]:
        Console(stderr=True, highlight=False).print(f"problem: {problem}", markup=False)


if __name__ == "__main__":
    sys.exit(main())
