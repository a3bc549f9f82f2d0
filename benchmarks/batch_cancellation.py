"""Cancelling the jobs of a large batch while a worker runs them.

    python benchmarks/batch_cancellation.py
    python benchmarks/batch_cancellation.py --jobs 10000 --nodes 3

Each row submits one batch to a topic of the kind "jobs". Its handlers take 100 ms. A second client, which has only the
batch's ID, cancels the jobs. Meanwhile another customer sends requests with a higher priority, one at a time.
"""

import argparse
import asyncio
import logging
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.brokers.report import aligned

import corgi
from corgi.server.local import LocalCluster, LocalOptions

TOPIC = "pages"
PAGE = bytes(100)
HANDLER_S = 0.1
KEYS = {"no keys": None, "one key": "customer"}
COLUMNS = ("jobs with", "cancellation, s", "starts during it", "starts after it", "slowest request, s", "callback, s")


async def slowest_request(mq: corgi.Corgi, until: asyncio.Task[None]) -> float:
    slowest_s = 0.0
    while not until.done():
        began = time.monotonic()
        await mq.request(TOPIC, b"request", key="other", priority=1, timeout="1m")
        slowest_s = max(slowest_s, time.monotonic() - began)
    return slowest_s


async def measure(servers: str, key: str | None, jobs: int) -> list[str]:
    starts: list[float] = []
    ended_at = 0.0

    async def handle(message: corgi.Delivered[bytes]) -> None:
        if message.value == PAGE:
            starts.append(time.monotonic())
            await asyncio.sleep(HANDLER_S)

    async def cancel() -> None:
        nonlocal ended_at
        await other.batch(batch.id).cancel_jobs()
        ended_at = time.monotonic()

    async with corgi.connect(servers) as mq, corgi.connect(servers) as other:
        await mq.topics.create(TOPIC, kind="jobs", results="1d")
        batch = await mq.submit_batch(TOPIC, [(key, PAGE)] * jobs)
        stop = asyncio.Event()
        worker = asyncio.create_task(mq.run(handle, TOPIC, group="workers", results=True, stop=stop))
        await asyncio.sleep(2)
        began = time.monotonic()
        cancelling = asyncio.create_task(cancel())
        slowest_s = await slowest_request(other, cancelling)
        await cancelling
        result = await batch.result("5m")
        callback_s = time.monotonic() - ended_at
        stop.set()
        await worker
    if set(result.failed.values()) != {"cancelled"} or len(result.failed) < jobs - len(starts):
        raise SystemExit(f"{len(starts)} jobs have started, but only {len(result.failed)} are reported as failed")
    during = sum(began <= at < ended_at for at in starts)
    after = sum(at >= ended_at for at in starts)
    return [f"{ended_at - began:.2f}", str(during), str(after), f"{slowest_s:.2f}", f"{callback_s:.2f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--nodes", type=int, default=1)
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)
    rows = [list(COLUMNS)]
    for name, key in KEYS.items():
        with (
            tempfile.TemporaryDirectory() as folder,
            LocalCluster(LocalOptions(Path(folder), nodes=arguments.nodes)) as cluster,
        ):
            rows.append([name, *asyncio.run(measure(cluster.native, key, arguments.jobs))])
    print(aligned(rows))


if __name__ == "__main__":
    main()
