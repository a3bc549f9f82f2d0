"""Benchmark of ``cleanup=settled``: the disk space left when all messages but one are acknowledged."""

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from corgi.base.limits import SEGMENT_BYTES
from corgi.client.consume.delivered import Delivered
from corgi.client.corgi import Corgi, connect
from corgi.lab.bench.memory import resident_bytes
from corgi.lab.bench.target import Target, check_count, fresh_topic
from corgi.lab.bench.values import SIZE_MIN, make_values
from corgi.server.local import LocalCluster

CHUNK = 20_000  # messages generated at a time
KEYS = 1_000
GROUP = "bench"
STUCK = b"stuck"
PREALLOCATED_BYTES = 2 * SEGMENT_BYTES  # the segment that is being written, and the next one
POLL_S = 0.5


@dataclass(frozen=True, slots=True)
class ReclaimOptions:
    """The final measurement is taken when no node has freed anything for ``quiet_s``."""

    messages: int = 10_000_000
    size: int = 100
    partitions: int = 1
    quiet_s: float = 10.0

    def check(self) -> None:
        """Raises CorgiError "invalid-argument"."""
        check_count("messages", self.messages, 1, 1_000_000_000)
        check_count("size", self.size, SIZE_MIN, 1 << 19)
        check_count("partitions", self.partitions, 1, 10_000)
        check_count("quiet", self.quiet_s, POLL_S, 3_600)


async def reclaim(target: Target, options: ReclaimOptions) -> dict[str, Any]:
    """Run once. Sizes are those of the fullest node's data folder, without the preallocated segments."""
    options.check()
    local = target.require_local("disk space is read from local data folders")
    async with connect(target.native, request_timeout="60s") as mq:
        topic = fresh_topic()
        await mq.topics.create(
            topic, partitions=options.partitions, queues=True, cleanup="settled", cleanup_groups=[GROUP]
        )
        await mq.publish(topic, STUCK, key=STUCK)
        for first in range(0, options.messages, CHUNK):
            values = make_values(min(CHUNK, options.messages - first), options.size, seed=first)
            items = [(b"key-%d" % (number % KEYS), value) for number, value in enumerate(values, first)]
            await mq.publish_many(topic, items)
        peak = _used_bytes(local)
        began = time.perf_counter()
        await _acknowledge(mq, topic, options.messages)
        settled_per_s = round(options.messages / (time.perf_counter() - began))
        left, freed_after_s = await _wait_until_quiet(local, options.quiet_s)
        kept = [message.value for message in await mq.queues.peek(topic, STUCK, group=GROUP)]
        result = {
            "settled_per_s": settled_per_s,
            "peak_mb": round(peak / 1e6, 1),
            "left_mb": round(left / 1e6, 1),
            "left_percent": round(100 * left / max(peak, 1), 2),
            "freed_after_s": round(freed_after_s, 1),
            "node_mb": round(max(resident_bytes(local)) / 1e6, 1),
            "lost": int(kept != [STUCK]),
        }
        await mq.topics.delete(topic)
    return result


async def _acknowledge(mq: Corgi, topic: str, count: int) -> None:
    """Handle every message. The stuck one fails, and its retry is a day away."""
    stop = asyncio.Event()

    async def handle(message: Delivered[bytes]) -> None:
        nonlocal count
        if message.key == STUCK:
            message.retry(after="1d")
            return
        count -= 1
        if not count:
            stop.set()

    await mq.run(handle, topic, group=GROUP, concurrency=KEYS, stop=stop)


async def _wait_until_quiet(local: LocalCluster, quiet_s: float) -> tuple[int, float]:
    """Return the space in use when it has stopped falling, and how long it took to get there."""
    began = fell_at = time.perf_counter()
    used = _used_bytes(local)
    while time.perf_counter() - fell_at < quiet_s:
        await asyncio.sleep(POLL_S)
        before, used = used, _used_bytes(local)
        if used < before:
            fell_at = time.perf_counter()
    return used, fell_at - began


def _used_bytes(local: LocalCluster) -> int:
    return max(0, max(_folder_bytes(node.folder) for node in local.nodes) - PREALLOCATED_BYTES)


def _folder_bytes(folder: Path) -> int:
    size = 0
    with suppress(FileNotFoundError):  # a subfolder may vanish too
        for path in folder.rglob("*"):
            with suppress(FileNotFoundError):
                size += path.stat().st_size if path.is_file() else 0
    return size
