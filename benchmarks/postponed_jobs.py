"""The time until a new job starts, beside many jobs that keep postponing themselves.

    python benchmarks/postponed_jobs.py
    python benchmarks/postponed_jobs.py --only keyless --postponed 1000

Each row starts one node and one worker. The handler of an old job takes 10 ms and postpones it by a second, so far more
of them are due than the worker can run. Once each has run, new jobs are published one at a time. The target is 2 s.
"""

import argparse
import asyncio
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.brokers.report import aligned

import corgi
from corgi.server.local import LocalCluster, LocalOptions

TOPIC = "hooks"
GROUP = "workers"
CONCURRENCY = 8
HANDLER_S = 0.010
APART_S = 0.2  # between two new jobs
PATIENCE_S = 300.0
COLUMNS = ("old jobs", "their runs per second", "new job starts, median ms", "slowest")


@dataclass(frozen=True)
class Case:
    """All jobs have this ``key``, in a topic with these ``settings``."""

    settings: dict[str, Any] = field(default_factory=dict)
    key: str | None = None


CASES = {
    "keyless": Case({"keyless": True}),
    "priorities": Case({"priorities": 3}),
    "key_concurrency": Case(key="customer"),
}


class Handler:
    """Postpones the old jobs, and reports the start of a new one."""

    def __init__(self, postponed: int) -> None:
        self.runs = 0
        self.all_have_run = asyncio.Event()
        self.starts: asyncio.Queue[float] = asyncio.Queue()
        self._postponed = postponed
        self._seen: set[tuple[int, int]] = set()

    async def handle(self, job: corgi.Delivered[bytes]) -> None:
        if job.value == b"new":
            self.starts.put_nowait(time.monotonic())
            return
        self.runs += 1
        self._seen.add((job.partition, job.offset))
        if len(self._seen) == self._postponed:
            self.all_have_run.set()
        await asyncio.sleep(HANDLER_S)
        job.postpone("1s")


async def measure(cluster: LocalCluster, name: str, postponed: int, samples: int) -> list[str]:
    case = CASES[name]
    handler = Handler(postponed)
    stop = asyncio.Event()
    waits_ms = []
    async with corgi.connect(cluster.native) as mq, asyncio.timeout(PATIENCE_S):
        await mq.topics.create(TOPIC, queues=True, **case.settings)
        if case.key is not None:
            await mq.queues.configure(TOPIC, group=GROUP, key_concurrency=CONCURRENCY)
        (await mq.publish_many(TOPIC, [(case.key, b"old")] * postponed)).raise_first()
        worker = asyncio.create_task(mq.run(handler.handle, TOPIC, group=GROUP, concurrency=CONCURRENCY, stop=stop))
        await handler.all_have_run.wait()
        runs_before = handler.runs
        began = time.monotonic()
        for _ in range(samples):
            await asyncio.sleep(APART_S)
            published_at = time.monotonic()
            await mq.publish(TOPIC, b"new", key=case.key)
            waits_ms.append((await handler.starts.get() - published_at) * 1000)
        rate = (handler.runs - runs_before) / (time.monotonic() - began)
        stop.set()
        await worker
    return [name, *[f"{figure:,.0f}" for figure in (rate, statistics.median(waits_ms), max(waits_ms))]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--postponed", type=int, default=10_000, help="the number of old jobs")
    parser.add_argument("--samples", type=int, default=20, help="the number of new jobs")
    arguments = parser.parse_args()
    rows: list[list[str]] = [list(COLUMNS)]
    for name in arguments.only:
        with tempfile.TemporaryDirectory() as folder, LocalCluster(LocalOptions(Path(folder), nodes=1)) as cluster:
            rows.append(asyncio.run(measure(cluster, name, arguments.postponed, arguments.samples)))
        print(*rows[-1], file=sys.stderr)
    print(aligned(rows))


if __name__ == "__main__":
    main()
