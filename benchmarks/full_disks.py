"""Workers drain a backlog from full disks, and from disks with space.

    sudo python benchmarks/full_disks.py
    sudo python benchmarks/full_disks.py --job-bytes 200 --rounds 3

Each run starts three nodes, each on an in-memory file system of its own, and publishes jobs to a queue with
``cleanup=settled`` until the disks are full. Every second run then enlarges them. One worker handles the backlog,
while a publisher tries a message on another topic ten times a second.

The rate is that of the first third of the backlog, which is less than one segment.
"""

import argparse
import asyncio
import contextlib
import logging
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.brokers.report import aligned

import corgi
from corgi.base.limits import MIB
from corgi.server.local import LocalCluster, LocalOptions

NODES = (1, 2, 3)
SMALL_MIB, LARGE_MIB = 290, 1000  # the small disk holds two segments of jobs, and the reserve
POLL_S = 0.1
PATIENCE_S = 600.0
COLUMNS = ("job bytes", "jobs", "jobs/s when full", "with space", "ratio", "freed segment to publish, s")


class Run(NamedTuple):
    """The times are seconds since the first job started."""

    handled_at: list[float]
    freed_at: float  # when a majority had freed a segment
    accepted_at: float


def mount(folder: Path, options: str) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "-o", options, "corgi-benchmark", str(folder)], check=True)


@contextlib.contextmanager
def small_disks() -> Iterator[tuple[LocalCluster, list[Path]]]:
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corgi-full-")))
        disks = [folder / f"node-{node}" for node in NODES]
        for disk in disks:
            disk.mkdir()
            mount(disk, f"size={SMALL_MIB}m,mode=700")
            stack.callback(subprocess.run, ["umount", str(disk)], check=True)
        yield stack.enter_context(LocalCluster(LocalOptions(folder, nodes=len(NODES)))), disks


async def is_accepted(mq: corgi.Corgi, topic: str, value: bytes) -> bool:
    try:
        await mq.publish(topic, value)
    except corgi.CorgiError as error:
        if error.code not in ("disk-full", "timeout"):
            raise
        return False
    return True


async def fill(mq: corgi.Corgi, job_bytes: int) -> None:
    value = os.urandom(job_bytes)
    at_once = max(1, MIB // job_bytes)
    while all(await asyncio.gather(*[is_accepted(mq, "jobs", value) for _ in range(at_once)])):
        pass


async def segments_freed(mq: corgi.Corgi) -> list[float]:
    return [reply.counters.get("segments_freed", 0) for reply in await mq.status()]


async def wait_for_freed_segment(mq: corgi.Corgi, before: list[float]) -> float:
    while True:
        pairs = zip(await segments_freed(mq), before, strict=True)
        if sum(now > then for now, then in pairs) > len(NODES) / 2:
            return time.monotonic()
        await asyncio.sleep(POLL_S)


async def wait_for_publish(mq: corgi.Corgi) -> float:
    while not await is_accepted(mq, "probe", b"again"):  # noqa: ASYNC110 - nothing announces free space
        await asyncio.sleep(POLL_S)
    return time.monotonic()


async def drain(address: str, disks: list[Path], job_bytes: int, *, enlarges: bool) -> Run:
    handled_at: list[float] = []

    async def handle(_: corgi.Message) -> None:
        handled_at.append(time.monotonic())

    async with await corgi.connect(address, publish_timeout="1s") as mq:
        await mq.topics.create("jobs", queues=True, keyless=True, cleanup="settled", cleanup_groups=["workers"])
        await mq.topics.create("probe", partitions=1)
        await fill(mq, job_bytes)
        await asyncio.sleep(2)
        if enlarges:
            for disk in disks:
                mount(disk, f"remount,size={LARGE_MIB}m")
            await wait_for_publish(mq)
        freeing = wait_for_freed_segment(mq, await segments_freed(mq))
        draining = mq.run(handle, "jobs", group="workers", concurrency=32, until_idle=True)
        freed_at, accepted_at, _ = await asyncio.gather(freeing, wait_for_publish(mq), draining)
    began = handled_at[0]
    return Run([at - began for at in handled_at], freed_at - began, accepted_at - began)


def run(job_bytes: int, *, enlarges: bool) -> Run:
    with small_disks() as (cluster, disks):
        return asyncio.run(asyncio.wait_for(drain(cluster.native, disks, job_bytes, enlarges=enlarges), PATIENCE_S))


def compare(job_bytes: int) -> list[float]:
    """Return the figures of one pair of runs, in the order of COLUMNS."""
    full, spacious = run(job_bytes, enlarges=False), run(job_bytes, enlarges=True)
    count = len(full.handled_at) // 3
    full_rate, rate = count / full.handled_at[count - 1], count / spacious.handled_at[count - 1]
    return [job_bytes, len(full.handled_at), full_rate, rate, full_rate / rate, full.accepted_at - full.freed_at]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--job-bytes", type=int, nargs="+", default=[1_000, 100_000])
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    logging.disable()
    rows = []
    for job_bytes in options.job_bytes:
        rounds = [compare(job_bytes) for _ in range(options.rounds)]
        medians = [statistics.median(column) for column in zip(*rounds, strict=True)]
        rows.append([f"{median:,.0f}" if median >= 100 else f"{median:.2f}" for median in medians])
    print(aligned([COLUMNS, *rows]))


if __name__ == "__main__":
    main()
