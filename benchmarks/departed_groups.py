"""A node's memory after many consumer groups have come and been deleted, against the same after ten.

    python benchmarks/departed_groups.py
    python benchmarks/departed_groups.py --only queues failed --groups 200

Each row starts one node, whose topic has 20,000 messages with a key each. A worker joins under a new consumer group,
handles a few messages and leaves. All consumer groups are deleted only after the last one has left, because Python
seldom returns the memory of such a peak. In `failed`, 200 jobs of each group fail. In `results`, the topic's results
group also keeps returning, stores results, and is deleted.
"""

import argparse
import asyncio
import logging
import sys
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.brokers.report import aligned

import corgi
from corgi.base.limits import MIB
from corgi.lab.bench.memory import peak_resident_bytes, resident_bytes
from corgi.server.local import LocalCluster, LocalOptions

TOPIC = "events"
RESULTS_GROUP = "workers"
KEYS = 20_000
FEW_GROUPS = 10
AT_ONCE = 5  # consumer groups with a worker
SETTLE_S = 12.0  # five seconds until a dispatcher is freed, and five until the estimate by use is renewed
CACHES = ("value_caches", "trace_indexes")  # any traffic fills them, up to their limits
COLUMNS = ("topic", "few groups, MiB", "many groups", "growth", "without caches", "peak", "uses that grew")


@dataclass(frozen=True)
class Case:
    """Each worker handles at least ``jobs`` messages of a topic with these ``settings``."""

    settings: dict[str, Any] = field(default_factory=dict)
    jobs: int = 1
    fails: bool = False

    @property
    def has_results(self) -> bool:
        return "results" in self.settings


CASES = {
    "plain": Case(),
    "queues": Case({"queues": True}),
    "failed": Case({"queues": True}, jobs=200, fails=True),
    "priorities": Case({"queues": True, "priorities": 3}),
    "results": Case({"queues": True, "results": "1h"}),
}


async def visit(mq: corgi.Corgi, case: Case, group: str) -> None:
    stop = asyncio.Event()
    handled = 0
    results = group == RESULTS_GROUP

    async def handle(_: corgi.Delivered[bytes]) -> bytes | None:
        nonlocal handled
        handled += 1
        if handled >= case.jobs:
            stop.set()
        if case.fails:
            raise RuntimeError("this job fails")
        return b"done" if results else None

    concurrency = min(case.jobs, 50)
    await mq.run(handle, TOPIC, group=group, start="earliest", concurrency=concurrency, results=results, stop=stop)


async def fill(mq: corgi.Corgi, case: Case) -> None:
    await mq.topics.create(TOPIC, partitions=1, **case.settings)
    keys = [f"user-{number}" for number in range(KEYS)]
    if case.has_results:
        await asyncio.gather(*[mq.submit(TOPIC, bytes(100), key=key) for key in keys])
    else:
        (await mq.publish_many(TOPIC, [(key, bytes(100)) for key in keys])).raise_first()


async def come_and_go(mq: corgi.Corgi, case: Case, numbers: range) -> dict[str, int]:
    """Let these consumer groups come and be deleted, and return the node's estimate of its memory by use."""
    names = [f"host-{number}" for number in numbers]
    rounds = [names[first : first + AT_ONCE] for first in range(0, len(names), AT_ONCE)]
    returning = [RESULTS_GROUP] if case.has_results else []
    for groups in rounds:
        await asyncio.gather(*[visit(mq, case, group) for group in groups + returning])
    for groups in [*rounds, returning]:
        await asyncio.gather(*[mq.groups.delete(group, timeout="30s") for group in groups])
    await asyncio.sleep(SETTLE_S)
    [node] = (await mq.health())["nodes"]
    return dict(node["memory"]["uses"])


async def measure(cluster: LocalCluster, name: str, groups: int) -> list[str]:
    case = CASES[name]
    async with corgi.connect(cluster.native) as mq:
        await fill(mq, case)
        uses_before = await come_and_go(mq, case, range(FEW_GROUPS))
        [before] = resident_bytes(cluster)
        uses = await come_and_go(mq, case, range(FEW_GROUPS, groups))
        [after] = resident_bytes(cluster)
    [peak] = peak_resident_bytes(cluster)
    growth = {use: (size - uses_before.get(use, 0)) / MIB for use, size in uses.items()}
    grown = ", ".join(f"{use} {size:.1f}" for use, size in growth.items() if size >= 0.5)
    cached = sum(uses.get(use, 0) - uses_before.get(use, 0) for use in CACHES)
    sizes = (before, after, after - before, after - before - cached, peak)
    return [name, *[f"{size / MIB:.1f}" for size in sizes], grown]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--groups", type=int, default=1_000, help="the number of consumer groups")
    arguments = parser.parse_args()
    logging.disable()  # the workers report each failed job
    rows: list[list[str]] = [list(COLUMNS)]
    for name in arguments.only:
        with tempfile.TemporaryDirectory() as folder, LocalCluster(LocalOptions(Path(folder), nodes=1)) as cluster:
            rows.append(asyncio.run(measure(cluster, name, arguments.groups)))
        print(*rows[-1], file=sys.stderr)
    print(aligned(rows))


if __name__ == "__main__":
    main()
