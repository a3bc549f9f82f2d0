"""Checks that messages accepted during a minute without a quorum are all stored afterwards, once and in order.

    python benchmarks/availability.py [--seconds 60] [--rate 5000]

Two of three nodes are killed. One client publishes throughout, and another connects during the outage. The third node
is killed and restarted in the middle of the outage, and again when the others return. Exits with 1 if the check fails.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from corgi.client.corgi import connect
from corgi.client.messages import Receipt
from corgi.server.local import LocalCluster, LocalOptions

TOPIC = "readings"
TICK_S = 0.02
CALM_S = 2.0
DRAIN_S = 120.0
VALUE_BYTES = 100


@dataclass
class Publisher:
    """``receipts`` is keyed by value. ``waits`` holds the duration in seconds of each call that was spooled."""

    name: bytes
    receipts: dict[bytes, Receipt] = field(default_factory=dict)
    waits: list[float] = field(default_factory=list)
    failed: int = 0

    async def run(self, address: str, rate: float, stop: asyncio.Event) -> None:
        each, made = max(1, round(rate * TICK_S)), 0
        async with connect(address) as mq:
            while not stop.is_set():
                values = [(b"%s%012d" % (self.name, made + i)).ljust(VALUE_BYTES) for i in range(each)]
                made += each
                began = time.monotonic()
                outcomes = await mq.publish_many(TOPIC, values)
                took_s = time.monotonic() - began
                told = {value: one for value, one in zip(values, outcomes, strict=True) if isinstance(one, Receipt)}
                self.receipts |= told
                self.failed += each - len(told)
                if any(receipt.spooled_on for receipt in told.values()):
                    self.waits.append(took_s)
                await asyncio.sleep(TICK_S - took_s)


async def measure(cluster: LocalCluster, seconds: float, rate: int) -> bool:
    async def start(*numbers: int) -> None:
        await asyncio.to_thread(cluster.start_nodes, [cluster.node(number) for number in numbers])

    early, late, stop = Publisher(b"a"), Publisher(b"b"), asyncio.Event()
    async with connect(cluster.native) as mq:
        await mq.topics.create(TOPIC, partitions=8, availability="available")
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(early.run(cluster.native, rate / 2, stop))
            await asyncio.sleep(CALM_S)
            cluster.kill(2)
            cluster.kill(3)
            tasks.create_task(late.run(cluster.native, rate / 2, stop))
            await asyncio.sleep(seconds / 2)
            cluster.kill(1)
            await start(1)
            await asyncio.sleep(seconds / 2)
            await start(2, 3)
            back = time.monotonic()
            async with asyncio.timeout(DRAIN_S):
                while not any(one.counters.get("spool_drained_messages") for one in await mq.status()):  # noqa: ASYNC110
                    await asyncio.sleep(0.001)
                cluster.kill(1)
                await start(1)
                while [one.counters["spool_bytes"] for one in await mq.status()] != [0, 0, 0]:  # noqa: ASYNC110
                    await asyncio.sleep(TICK_S)
            print(f"spools are empty {time.monotonic() - back:.1f} s after the majority is back, one restart included")
            await asyncio.sleep(CALM_S)
            stop.set()
        return report([early, late], [message.value async for message in mq.replay(TOPIC)])


def report(publishers: list[Publisher], found: list[bytes]) -> bool:
    receipts = {value: receipt for one in publishers for value, receipt in one.receipts.items()}
    times = Counter(found)
    lost, doubled, reordered = len(receipts.keys() - times.keys()), len(found) - len(times), 0
    last: dict[tuple[int, int, int], bytes] = {}
    for value in found:
        if (receipt := receipts.get(value)) is not None:
            way = (value[0], receipt.partition, receipt.spooled_on)
            reordered += value < last.get(way, b"")
            last[way] = value
    spooled = sum(bool(receipt.spooled_on) for receipt in receipts.values())
    failed = sum(one.failed for one in publishers)
    print(f"accepted {len(receipts)}, spooled {spooled}, failed {failed}")
    for one in publishers:
        first_s, median_s = one.waits[0], sorted(one.waits)[len(one.waits) // 2]
        print(f"client {one.name.decode()}: first spooled in {first_s:.2f} s, median {median_s * 1000:.1f} ms")
    print(f"lost {lost}, doubled {doubled}, reordered {reordered}")
    return not (lost or doubled or reordered or failed)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=60.0, help="duration of the outage; at least 5")
    parser.add_argument("--rate", type=int, default=5000, help="messages per second")
    arguments = parser.parse_args()
    logging.getLogger("corgi.client").setLevel(logging.ERROR)  # unreachable nodes are expected
    with tempfile.TemporaryDirectory() as folder, LocalCluster(LocalOptions(Path(folder))) as cluster:
        return 0 if asyncio.run(measure(cluster, max(arguments.seconds, 5.0), arguments.rate)) else 1


if __name__ == "__main__":
    raise SystemExit(main())
