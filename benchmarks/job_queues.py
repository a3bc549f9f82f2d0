"""Job queues: the accuracy of rate limits, fairness beside a large tenant, and the drain rate without keys.

    python benchmarks/job_queues.py [--cluster HOST:PORT] [--jobs 1000000] [--seconds 10]

Without --cluster, a single node runs in this process. A round is as many jobs as all workers prefetch together.
"""

from __future__ import annotations

import argparse
import asyncio
import time
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import corgi
from corgi.client.consume.leases.prefetch import prefetch_limit

GROUP = "bench"
RATE = 200
WORKERS = 4


@asynccontextmanager
async def topic(mq: corgi.Corgi, partitions: int = 1) -> AsyncIterator[str]:
    name = f"bench-jobs-{uuid.uuid4().hex[:8]}"
    await mq.topics.create(name, queues=True, keyless=True, partitions=partitions)
    try:
        yield name
    finally:
        await mq.topics.delete(name)


async def work(mq: corgi.Corgi, name: str, finished: Callable[[Any], bool], workers: int, concurrency: int) -> None:
    """Run workers until ``finished`` returns True for a message."""
    stop = asyncio.Event()

    async def handle(message: corgi.Delivered[bytes]) -> None:
        if finished(message):
            stop.set()

    await asyncio.gather(
        *[mq.run(handle, name, group=GROUP, concurrency=concurrency, stop=stop) for _ in range(workers)]
    )


async def measured_rate(mq: corgi.Corgi, seconds: float, partitions: int, limit: Any) -> float:
    """Return the starts per second of one key's backlog, which is in one of the partitions."""
    starts: list[float] = []

    def finished(_message: Any) -> bool:
        starts.append(time.monotonic())
        return starts[-1] - starts[0] >= seconds

    async with topic(mq, partitions) as name:
        await mq.queues.configure(name, group=GROUP, **limit)
        await mq.publish_many(name, [(b"tenant", b"job")] * int(3 * RATE * seconds))
        await work(mq, name, finished, WORKERS, 16)
    return sum(at - starts[0] < seconds for at in starts) / seconds


async def jobs_ahead(mq: corgi.Corgi, jobs: int, workers: int, key_concurrency: int) -> int:
    """Return how many of a large tenant's jobs start between the receipt for another tenant's job and its start."""
    started, running = [0], asyncio.Event()

    def finished(message: Any) -> bool:
        running.set()
        started[0] += 1
        if message.key == b"small":
            started.append(started[0])
        return message.key == b"small"

    async with topic(mq) as name:
        await mq.queues.configure(name, group=GROUP, key_concurrency=key_concurrency)
        await mq.publish_many(name, [(b"large", b"job")] * jobs)
        await mq.queues.describe(name, "large", group=GROUP)  # returns when the backlog is indexed
        worker = asyncio.create_task(work(mq, name, finished, workers, 1))
        await running.wait()
        await mq.publish(name, b"job", key="small")
        before = started[0]
        await worker
    return max(started[1] - before - 1, 0)


async def drain_rate(mq: corgi.Corgi, jobs: int, *, keyed: bool) -> float:
    offsets = set[int]()

    def finished(message: Any) -> bool:
        offsets.add(message.offset)
        return len(offsets) == jobs

    async with topic(mq) as name:
        await mq.publish_many(name, [(b"%d" % i if keyed else None, b"job") for i in range(jobs)])
        began = time.monotonic()
        await work(mq, name, finished, 1, 500)
        return jobs / (time.monotonic() - began)


async def main(arguments: argparse.Namespace) -> None:
    async with corgi.connect(arguments.cluster) if arguments.cluster else corgi.embedded() as mq:
        for partitions, limit in ((1, "rate"), (8, "rate"), (1, "key_rate")):
            rate = await measured_rate(mq, arguments.seconds, partitions, {limit: f"{RATE}/s"})
            print(
                f"{limit}={RATE}/s, {partitions} partitions, {WORKERS} workers: {rate:.1f}/s ({rate / RATE - 1:+.1%})"
            )
        for workers, key_concurrency in ((1, 1), (WORKERS, 100)):
            ahead = await jobs_ahead(mq, arguments.jobs, workers, key_concurrency)
            print(
                f"beside {arguments.jobs:,} jobs of one tenant, {workers} workers, key_concurrency={key_concurrency}:"
                f" another's starts after {ahead} jobs ({ahead / (workers * prefetch_limit(1)):.1f} rounds)"
            )
        keyless, keyed = [await drain_rate(mq, arguments.jobs // 20, keyed=keyed) for keyed in (False, True)]
        print(f"drain: {keyless:,.0f}/s without keys, {keyed:,.0f}/s with a key each")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cluster")
    parser.add_argument("--jobs", type=int, default=1_000_000)
    parser.add_argument("--seconds", type=float, default=10.0)
    asyncio.run(main(parser.parse_args()))
