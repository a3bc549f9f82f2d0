"""An app's functions on three local nodes: against ``mq.run``, with 200 functions, and beside a backlog.

    python benchmarks/functions.py [--only rate,request,many,backlog] [--rounds 5] [--scale 1]

Compared runs alternate, and a ratio is the median of the rounds' ratios. Callers and workers are separate clients in
this process, except for the 200 functions, which ``corgi worker`` runs. --scale multiplies all counts and durations.
"""

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from results import GROUP, PATIENCE_S, Bench, cpu_shares, ratio

import corgi
from corgi.lab.bench.target import Target, TargetOptions, fresh_topic, target
from corgi.server.runtime import platform

JOBS = 20_000
REQUESTS = 300
FUNCTIONS = 200
IDLE_S = 20
BACKLOG = 100_000
BACKLOG_JOB_S = 0.05
MANY = """
import os, corgi
app = corgi.App("many")
async def echo(number: int) -> int:
    return os.getpid()
for number in range({count}):
    app.job(f"function{{number}}")(echo)
"""


@dataclass
class Order:
    customer: str
    pieces: int


@dataclass
class Invoice:
    cents: int


ORDER = Order("customer-7", 3)
Run = Callable[..., Awaitable[corgi.RunStatistics]]


async def bill(order: Order) -> Invoice:
    return Invoice(250 * order.pieces)


async def bill_message(message: corgi.Delivered[Order]) -> Invoice:
    return Invoice(250 * message.value.pieces)


def new_app(bench: Bench) -> corgi.App:
    return corgi.App(fresh_topic().replace(".", "-"), connection=corgi.connect(bench.cluster.native))


async def as_function(bench: Bench) -> tuple[Any, Run]:
    """Return what submits the jobs of a new queue, and what runs them."""
    app = new_app(bench)
    function = app.job()(bill)
    await bench.caller.topics.create(function.topic, kind="tasks")
    return function, lambda stop: twin_of(app).run(bench.worker, stop=stop)


def twin_of(app: corgi.App) -> corgi.App:
    """Return the app as a worker's process has it, so that the caller keeps its own connection."""
    twin = corgi.App(app.name)
    for name, function in app.functions.items():
        twin.job(name)(function.__wrapped__)
    return twin


async def as_topic(bench: Bench) -> tuple[Any, Run]:
    name = (await bench.caller.topics.create(fresh_topic(), kind="tasks")).name
    submitter, worker = (mq.topic(name, Order).returning(Invoice) for mq in (bench.caller, bench.worker))
    return submitter, lambda stop: worker.run(bill_message, group=GROUP, stop=stop)


@asynccontextmanager
async def running(run: Run) -> AsyncIterator[None]:
    stop = asyncio.Event()
    task = asyncio.ensure_future(run(stop))
    try:
        yield
    finally:
        stop.set()
        await task


async def rate(bench: Bench) -> None:
    async def jobs_per_s(make: Callable[[Bench], Awaitable[tuple[Any, Run]]]) -> float:
        submitter, run = await make(bench)
        count = bench.scaled(JOBS)
        for first in range(0, count, 1000):
            jobs = await asyncio.gather(*[submitter.submit(ORDER) for _ in range(min(1000, count - first))])
        began = time.perf_counter()
        async with running(run):
            await jobs[-1].result(PATIENCE_S)
            return count / (time.perf_counter() - began)

    functions, topics = await bench.in_turn(partial(jobs_per_s, as_function), partial(jobs_per_s, as_topic))
    print(f"rate: {median(functions):,.0f} jobs/s, mq.run {median(topics):,.0f}, ratio {ratio(functions, topics)}")


async def request(bench: Bench) -> None:
    async def p50_ms(make: Callable[[Bench], Awaitable[tuple[Any, Run]]]) -> float:
        submitter, run = await make(bench)
        times = []
        async with running(run):
            for _ in range(bench.scaled(REQUESTS)):
                began = time.perf_counter()
                await (await submitter.submit(ORDER)).result(PATIENCE_S)
                times.append(time.perf_counter() - began)
        return median(times) * 1000

    functions, topics = await bench.in_turn(partial(p50_ms, as_function), partial(p50_ms, as_topic))
    print(f"result: p50 {median(functions):.2f} ms, mq.run {median(topics):.2f} ms, ratio {ratio(functions, topics)}")


def cpu_s(pid: int) -> float:
    stat = platform.process_file(pid, "stat").rpartition(")")[2].split()
    return (int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK")


async def idle_shares(bench: Bench, pid: int) -> str:
    """Describe the share of a core that a worker and each node use in the next seconds."""
    seconds, before = IDLE_S * bench.scale, cpu_s(pid)
    nodes = ", ".join(f"{share:.1%}" for share in await cpu_shares(bench.cluster, seconds))
    return f"the worker {(cpu_s(pid) - before) / seconds:.1%}, the nodes {nodes}"


@asynccontextmanager
async def worker_process(bench: Bench, source: str) -> AsyncIterator[None]:
    """Run ``corgi worker`` for the app in a module's source."""
    with tempfile.TemporaryDirectory() as folder:
        await asyncio.to_thread(Path(folder, "jobs.py").write_text, source)
        words = ["-m", "corgi", "worker", "jobs:app", "--cluster", bench.cluster.native, "--log-level", "error"]
        process = await asyncio.create_subprocess_exec(sys.executable, *words, cwd=folder, stdin=subprocess.DEVNULL)
        try:
            yield
        finally:
            process.terminate()
            await process.wait()


async def many(bench: Bench) -> None:
    """A start lasts from the command until the last function has returned a result."""
    count = bench.scaled(FUNCTIONS)
    last = corgi.App("many", connection=corgi.connect(bench.cluster.native)).job(f"function{count - 1}")(number_of)
    for start in ("first", "later", "later"):
        job = await last.submit(0)
        began = time.perf_counter()
        async with worker_process(bench, MANY.format(count=count)):
            pid = await job.result(PATIENCE_S)
            print(f"{count} functions: {start} start {time.perf_counter() - began:.1f} s", end="; idle: ")
            await asyncio.sleep(IDLE_S * bench.scale / 2)
            print(await idle_shares(bench, pid))


async def number_of(number: int) -> int:
    return number


async def backlog(bench: Bench) -> None:
    app = new_app(bench)

    @app.job()
    async def bulk(slow: bool) -> None:
        if slow:
            await asyncio.sleep(BACKLOG_JOB_S)

    @app.job()
    async def urgent() -> float:
        return time.perf_counter()

    await bench.caller.topics.create(urgent.topic, kind="tasks")
    for slow in (False, True):
        await bulk.submit_batch([slow] * bench.scaled(BACKLOG))
        delays = []
        async with running(lambda stop: twin_of(app).run(bench.worker, stop=stop)):
            await asyncio.sleep(0.5)
            for _ in range(10):
                began = time.perf_counter()
                delays.append(await (await urgent.submit()).result(PATIENCE_S) - began)
                await asyncio.sleep(0.1)
        left = await bench.caller.queues.purge_all(bulk.topic, group=GROUP)
        kind = f"{BACKLOG_JOB_S * 1000:.0f} ms" if slow else "no time"
        print(f"backlog of jobs that take {kind} ({left:,} left): another starts within {max(delays) * 1000:.0f} ms")


MEASUREMENTS = {"many": many, "rate": rate, "request": request, "backlog": backlog}


async def main(cluster: Target, names: list[str], rounds: int, scale: float) -> None:
    async with corgi.connect(cluster.native) as caller, corgi.connect(cluster.native) as worker:
        for name in names:
            await MEASUREMENTS[name](Bench(cluster, caller, worker, rounds, scale))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default=",".join(MEASUREMENTS))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--scale", type=float, default=1.0)
    arguments = parser.parse_args()
    if unknown := set(arguments.only.split(",")) - set(MEASUREMENTS):
        parser.error(f"--only takes {', '.join(MEASUREMENTS)}, not {', '.join(sorted(unknown))}")
    with target(TargetOptions()) as running_cluster:
        print(running_cluster.describe())
        asyncio.run(main(running_cluster, arguments.only.split(","), arguments.rounds, arguments.scale))
