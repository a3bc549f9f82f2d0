"""Job results on three local nodes: request latency, job rate, the cost of waiting callers, and large batches.

    python benchmarks/results.py [--only request,rate,waiting,batch] [--rounds 3] [--scale 1]

Compared runs alternate, and a ratio is the median of the rounds' ratios. Callers and workers are separate clients in
this process. --scale multiplies all counts and durations.
"""

import argparse
import asyncio
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from statistics import median

import corgi
from corgi.lab.bench.target import Target, TargetOptions, fresh_topic, target
from corgi.server.runtime import platform

GROUP = "workers"
VALUE = b"x" * 100
PARTITIONS = 3
CONCURRENCY = 500
PATIENCE_S = 300

REQUESTS = 500
JOBS = 20_000
CALLERS = 10_000
WAIT_S = 60
IDLE_S = 5
BATCHES = (10_000, 100_000)

Handler = Callable[[corgi.Delivered[bytes]], Awaitable[bytes | None]]


@dataclass
class Bench:
    """The cluster, its two clients, and the size of the runs."""

    cluster: Target
    caller: corgi.Corgi
    worker: corgi.Corgi
    rounds: int
    scale: float

    def scaled(self, count: int) -> int:
        return max(round(count * self.scale), 1)

    @asynccontextmanager
    async def topic(self) -> AsyncIterator[str]:
        name = fresh_topic()
        await self.caller.topics.create(name, queues=True, keyless=True, partitions=PARTITIONS, results="1h")
        try:
            yield name
        finally:
            await self.caller.topics.delete(name)

    @asynccontextmanager
    async def working(self, topic: str, handler: Handler, *, results: bool = True) -> AsyncIterator[None]:
        """Run a worker during the block. Its acknowledgements are stored when the block has ended."""
        stop = asyncio.Event()
        run = self.worker.run(handler, topic, group=GROUP, results=results, concurrency=CONCURRENCY, stop=stop)
        task = asyncio.create_task(run)
        try:
            yield
        finally:
            stop.set()
            await task

    async def in_turn(self, *runs: Callable[[], Awaitable[float]]) -> list[list[float]]:
        """Return each run's figures. Every other round reverses the order."""
        figures: list[list[float]] = [[] for _ in runs]
        for number in range(self.rounds):
            for index in sorted(range(len(runs)), reverse=number % 2 == 1):
                figures[index].append(await runs[index]())
        return figures


class Counting:
    """A handler that notes when it has seen ``jobs`` different jobs."""

    def __init__(self, jobs: int) -> None:
        self.finished = asyncio.Event()
        self.finished_at = 0.0
        self._jobs = jobs
        self._seen: set[tuple[int, int]] = set()

    async def handle(self, message: corgi.Delivered[bytes]) -> bytes:
        self._seen.add((message.partition, message.offset))
        if len(self._seen) == self._jobs:
            self.finished_at = time.monotonic()
            self.finished.set()
        return message.value

    async def wait(self) -> None:
        await asyncio.wait_for(self.finished.wait(), PATIENCE_S)


async def echo(message: corgi.Delivered[bytes]) -> bytes:
    return message.value


def ratio(tops: list[float], bottoms: list[float]) -> str:
    ratios = [top / bottom for top, bottom in zip(tops, bottoms, strict=True)]
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


async def request(bench: Bench) -> None:
    async def p50_ms(call: Callable[[], Awaitable[object]]) -> float:
        times = []
        for _ in range(bench.scaled(REQUESTS)):
            began = time.perf_counter()
            await call()
            times.append(time.perf_counter() - began)
        return median(times) * 1000

    async with bench.topic() as plain, bench.topic() as served, bench.working(served, echo):
        await asyncio.gather(*[(await bench.caller.submit(served, VALUE)).result() for _ in range(10 * PARTITIONS)])
        publishes, requests = await bench.in_turn(
            partial(p50_ms, partial(bench.caller.publish, plain, VALUE)),
            partial(p50_ms, partial(bench.caller.request, served, VALUE)),
        )
    print(
        f"request: p50 {median(requests):.2f} ms, publish {median(publishes):.2f} ms,"
        f" ratio {ratio(requests, publishes)}; target at most 4"
    )


async def rate(bench: Bench) -> None:
    jobs = bench.scaled(JOBS)

    async def send(topic: str, *, results: bool) -> list[object]:
        call = bench.caller.submit if results else bench.caller.publish
        sent: list[object] = []
        for first in range(0, jobs, CONCURRENCY):
            sent += await asyncio.gather(*[call(topic, VALUE) for _ in range(min(CONCURRENCY, jobs - first))])
        return sent

    async def drain(*, results: bool) -> float:
        counting = Counting(jobs)
        async with bench.topic() as topic:
            await send(topic, results=results)
            began = time.monotonic()
            async with bench.working(topic, counting.handle, results=results):
                await counting.wait()
            return jobs / (time.monotonic() - began)

    async def end_to_end(*, results: bool) -> float:
        counting = Counting(jobs)
        async with bench.topic() as topic:
            began = time.monotonic()
            async with bench.working(topic, counting.handle, results=results):
                sent = await send(topic, results=results)
                await asyncio.gather(*[job.result(PATIENCE_S) for job in sent if isinstance(job, corgi.SubmittedJob)])
                await counting.wait()
            return jobs / (time.monotonic() - began)

    for name, run in (("draining a backlog", drain), ("sending, running and collecting", end_to_end)):
        without, with_results = await bench.in_turn(partial(run, results=False), partial(run, results=True))
        print(
            f"rate, {name}: {median(with_results):,.0f} jobs/s with results, {median(without):,.0f} without,"
            f" ratio {ratio(with_results, without)}; target at least 0.5"
        )


async def waiting(bench: Bench) -> None:
    callers = bench.scaled(CALLERS)
    async with bench.topic() as topic:
        jobs = await asyncio.gather(*[bench.caller.submit(topic, VALUE) for _ in range(callers)])
        idle = await cpu_shares(bench.cluster, IDLE_S * bench.scale)
        results = asyncio.gather(*[job.result(None) for job in jobs])
        busy = await cpu_shares(bench.cluster, WAIT_S * bench.scale)
        async with bench.working(topic, echo):
            assert await asyncio.wait_for(results, PATIENCE_S) == [VALUE] * callers
    print(
        f"waiting: {callers:,} callers cost the nodes {', '.join(f'{share:.1%}' for share in busy)} of a core"
        f" ({', '.join(f'{share:.1%}' for share in idle)} without callers); target under 5%"
    )


async def cpu_shares(cluster: Target, seconds: float) -> list[float]:
    """Return the share of a core that each node uses in the next seconds."""

    def used_s() -> list[float]:
        assert cluster.local is not None
        stats = [platform.process_file(node.pid, "stat").rpartition(")")[2].split() for node in cluster.local.nodes]
        return [(int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK") for stat in stats]

    began, before = time.monotonic(), used_s()
    await asyncio.sleep(seconds)
    return [(now - then) / (time.monotonic() - began) for now, then in zip(used_s(), before, strict=True)]


async def batch(bench: Bench) -> None:
    sizes = [bench.scaled(size) for size in BATCHES]
    delays: dict[int, list[float]] = {size: [] for size in sizes}

    async def seconds_per_job(jobs: int) -> float:
        counting, callback = Counting(jobs), Counting(1)
        async with (
            bench.topic() as topic,
            bench.topic() as done,
            bench.working(topic, counting.handle),
            bench.working(done, callback.handle, results=False),
        ):
            began = time.monotonic()
            await bench.caller.submit_batch(topic, [VALUE] * jobs, then=corgi.Message(topic=done, value=b"done"))
            await callback.wait()
        delays[jobs].append(callback.finished_at - counting.finished_at)
        return (callback.finished_at - began) / jobs

    small, large = await bench.in_turn(*[partial(seconds_per_job, size) for size in sizes])
    for size, figures in zip(sizes, (small, large), strict=True):
        print(
            f"batch of {size:,}: {median(figures) * size:.2f} s; the callback arrives {median(delays[size]):.2f} s"
            f" after the last handler (at most {max(delays[size]):.2f} s); target within 2 s"
        )
    print(f"batch: time for each job, large against small: {ratio(large, small)}; linear is at most 1")


MEASUREMENTS = {"request": request, "rate": rate, "waiting": waiting, "batch": batch}


async def main(cluster: Target, names: list[str], rounds: int, scale: float) -> None:
    async with corgi.connect(cluster.native) as caller, corgi.connect(cluster.native) as worker:
        for name in names:
            await MEASUREMENTS[name](Bench(cluster, caller, worker, rounds, scale))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default=",".join(MEASUREMENTS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0)
    arguments = parser.parse_args()
    if unknown := set(arguments.only.split(",")) - set(MEASUREMENTS):
        parser.error(f"--only takes {', '.join(MEASUREMENTS)}, not {', '.join(sorted(unknown))}")
    with target(TargetOptions()) as running:
        print(running.describe())
        asyncio.run(main(running, arguments.only.split(","), arguments.rounds, arguments.scale))
