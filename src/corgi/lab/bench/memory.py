"""Benchmark of a node's memory: when idle, with full caches, and per additional million records.

It reads the resident size of local processes from /proc, so it includes the interpreter. Resident size also determines
how quickly the kernel closes a killed node's connections.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from corgi.base.limits import MIB
from corgi.client.corgi import Corgi, connect
from corgi.lab.bench.target import Target, check_count, fresh_topic
from corgi.lab.bench.values import SIZE_MIN, make_values
from corgi.server.local import LocalCluster
from corgi.server.runtime import platform

CHUNK = 50_000  # records generated at a time
SETTLE_S = 0.5


@dataclass(frozen=True, slots=True)
class MemoryOptions:
    """Publish ``fill_bytes`` to fill the caches and buffers, then ``records`` of ``size`` bytes."""

    records: int = 500_000
    size: int = 100
    partitions: int = 8
    fill_bytes: int = 64 * MIB

    def check(self) -> None:
        """Raises CorgiError "invalid-argument"."""
        check_count("records", self.records, 1, 1_000_000_000)
        check_count("size", self.size, SIZE_MIN, 8 << 20)
        check_count("partitions", self.partitions, 1, 10_000)


async def memory(target: Target, options: MemoryOptions) -> dict[str, Any]:
    """Run once. Return {"idle_mb", "filled_mb", "loaded_mb", "bytes_per_million_records"} for the largest node."""
    options.check()
    local = target.require_local("memory can only be measured on local processes")
    await asyncio.sleep(SETTLE_S)
    idle = resident_bytes(local)
    async with connect(target.native) as mq:
        topic = fresh_topic()
        await mq.topics.create(topic, partitions=options.partitions)
        await _publish(mq, topic, max(1, options.fill_bytes // options.size), options.size, seed=1)
        await asyncio.sleep(SETTLE_S)
        filled = resident_bytes(local)
        await _publish(mq, topic, options.records, options.size, seed=2)
        await asyncio.sleep(SETTLE_S)
        loaded = resident_bytes(local)
        await mq.topics.delete(topic)
    grown = max(after - before for before, after in zip(filled, loaded, strict=True))
    return {
        "idle_mb": _mb(max(idle)),
        "filled_mb": _mb(max(filled)),
        "loaded_mb": _mb(max(loaded)),
        "bytes_per_million_records": round(grown / options.records * 1_000_000),
    }


def resident_bytes(local: LocalCluster) -> Sequence[int]:
    """Return the resident memory of each running node."""
    return [_resident(node.pid) for node in local.nodes if node.pid]


def peak_resident_bytes(local: LocalCluster) -> Sequence[int]:
    """Return the highest resident memory of each running node since it started."""
    return [_resident(node.pid, "VmHWM:") for node in local.nodes if node.pid]


async def _publish(mq: Corgi, topic: str, count: int, size: int, *, seed: int) -> None:
    for start in range(0, count, CHUNK):
        values = make_values(min(CHUNK, count - start), size, seed=seed + start)
        await mq.publish_many(topic, values)


def _resident(pid: int, field: str = "VmRSS:") -> int:
    for line in platform.process_file(pid, "status").splitlines():
        if line.startswith(field):
            return int(line.split()[1]) * 1024
    return 0


def _mb(size: int) -> float:
    return round(size / 1e6, 1)
