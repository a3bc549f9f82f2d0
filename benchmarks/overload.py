"""A cluster that is offered three times what a link, a disk or a processor can do.

    python benchmarks/overload.py
    python benchmarks/overload.py --only link-1 disk --seconds 20
    python benchmarks/overload.py --sizes

Each row starts three nodes and limits one resource on all of them. Four clients first offer 0.9 of its capacity, then
three times the capacity. They send again what a node refuses or leaves unanswered, and give a message up after 10 s.
Another client keeps publishing single small messages to another topic, on every Paxos group. At the end, the topic is
read to find lost and doubled messages.

Links are TCP proxies, with a limit for each connection and direction. A slow disk delays each write by its size. A slow
processor runs for 10 ms in every 100 ms, and its capacity is measured first. In `catch-up`, one node has been down
while the others stored as much as a link carries in 10 s, and returns when the overload begins.

With --sizes, each row has another message size instead, and links of 2 MB/s. The bytes needed are then two copies of
each stored value, so the framing of records counts as excess.
"""

import argparse
import asyncio
import contextlib
import logging
import math
import os
import statistics
import sys
import tempfile
import time
from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import permutations
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.brokers.report import aligned

import corgi
from corgi.base.limits import KIB, LARGE_BATCH_BYTES_MAX, SUSPICION_S
from corgi.lab.bench.gaps import wait_for_preferred_leaders
from corgi.lab.chaos.cluster import ChaosCluster
from corgi.lab.chaos.lasting_faults import starved_cpu
from corgi.server.local import LocalOptions

MB = 1_000_000
MESSAGE_BYTES = 10_000
GROUPS = 6  # two for each leader
CLIENTS = 4
GIVE_UP = "10s"
STEP_S = 0.02
BELOW, ABOVE = 0.9, 3.0
WARM_UP_S = 3.0
BEHIND_S = 10.0
RECOVERY_MAX_S = 30.0
DRAIN_MAX_S = 120
NORMAL_FACTOR, NORMAL_MARGIN_S = 2.0, 0.05  # of the slowest small message before the load
SECONDS, SIZE_SECONDS = 60.0, 25.0
SIZES = {"100B": 100, "10kB": 10_000, "1MB": MB, "largest": LARGE_BATCH_BYTES_MAX - KIB}
SIZE_COLUMNS = ("message size", "stored, MB", "carried ÷ needed", "leader changes", "lost", "doubled")
QUIET_BYTES_PER_S = 50_000  # on all links together
COLUMNS = (
    "limit", "MB/s below", "MB/s above", "ratio", "carried ÷ needed", "small p50, s", "small max, s", "recovery, s",
    "leader changes", "lost", "doubled", "stored but given up, %", "memory, MB",
)  # fmt: skip


@dataclass(frozen=True)
class Limit:
    """``leaders`` is the number of nodes that lead a partition of the loaded topic."""

    link_bytes_per_s: int = 0
    delay_s: float = 0.0
    disk_bytes_per_s: int = 0
    starved: bool = False
    leaders: int = 3
    catches_up: bool = False

    @property
    def capacity(self) -> int:
        """The bytes a second that the cluster can store, or 0 if that must be measured."""
        return self.disk_bytes_per_s or self.link_bytes_per_s * self.leaders


LIMITS = {
    "link-1": Limit(1 * MB, 0.080),
    "link-2.5": Limit(5 * MB // 2, 0.020),
    "link-6": Limit(6 * MB, 0.040, leaders=1),
    "link-12.5": Limit(25 * MB // 2, 0.001, leaders=1),
    "catch-up": Limit(5 * MB // 2, 0.020, leaders=1, catches_up=True),
    "disk": Limit(disk_bytes_per_s=5 * MB),
    "cpu": Limit(starved=True),
}
SIZE_LIMIT = Limit(2 * MB, 0.020, leaders=1)


class Load:
    """Numbered messages to the topic `bulk`. ``acknowledged`` has the numbers of those that were."""

    def __init__(self, servers: str, partitions: list[int], size: int = MESSAGE_BYTES) -> None:
        self._size = size
        self._filler = os.urandom(size - 8)
        self._servers = servers
        self._partitions = partitions
        self._number = 0
        self.ended_at = 0.0
        self.acknowledged: list[int] = []

    async def offer(self, bytes_per_s: float, seconds: float) -> None:
        """Offer this rate, and then close the clients without waiting for the rest."""
        await asyncio.gather(*[self._client(bytes_per_s / CLIENTS, seconds) for _ in range(CLIENTS)])
        self.ended_at = time.monotonic()

    async def _client(self, bytes_per_s: float, seconds: float) -> None:
        mq = await corgi.connect(self._servers, publish_timeout=GIVE_UP)
        await mq.topics.describe("bulk")
        receipts: dict[int, deque[tuple[int, corgi.PendingReceipt]]] = {number: deque() for number in self._partitions}
        began = time.monotonic()
        offered = 0
        while (elapsed_s := time.monotonic() - began) < seconds:
            due = math.ceil(bytes_per_s * elapsed_s / self._size)
            with contextlib.suppress(corgi.CorgiError):  # the client's buffer is full, so the rest is dropped
                for _ in range(due - offered):
                    self._number += 1
                    partition = self._partitions[self._number % len(self._partitions)]
                    value = self._number.to_bytes(8) + self._filler
                    receipts[partition].append((self._number, mq.publish_nowait("bulk", value, partition=partition)))
            offered = due
            await asyncio.sleep(STEP_S)
            for waiting in receipts.values():
                self._collect(waiting)
        await mq._shell.close()  # like a process that ends; `close` would wait for every message

    def _collect(self, waiting: deque[tuple[int, corgi.PendingReceipt]]) -> None:
        while waiting and waiting[0][1].done:
            number, receipt = waiting.popleft()
            with contextlib.suppress(corgi.CorgiError):
                receipt.result()
                self.acknowledged.append(number)


class SmallMessages:
    """One small message after another to each partition. ``waits`` has the start and the duration of each."""

    def __init__(self, mq: corgi.Corgi) -> None:
        self.waits: list[tuple[float, float]] = []
        self._is_stopping = False
        self._tasks = [asyncio.create_task(self._publish(mq, partition)) for partition in range(GROUPS)]

    async def _publish(self, mq: corgi.Corgi, partition: int) -> None:
        while not self._is_stopping:
            began = time.monotonic()
            with contextlib.suppress(corgi.CorgiError):
                await mq.publish("small", b"small", partition=partition)
            self.waits.append((began, time.monotonic() - began))
            await asyncio.sleep(0.2)

    def between(self, start: float, end: float) -> list[float]:
        return [took for began, took in self.waits if start <= began < end]

    async def recovery_s(self, ended: float, normal_s: float) -> float:
        """Return when the last slow message after the load was acknowledged, once three seconds have had none."""
        while True:
            await asyncio.sleep(0.5)
            last = max([ended, *[began + took for began, took in self.waits if took > normal_s]])
            is_steady = len(self.between(last, last + RECOVERY_MAX_S)) >= 5 * GROUPS and time.monotonic() > last + 3
            if is_steady or time.monotonic() > ended + RECOVERY_MAX_S:
                return last - ended

    async def stop(self) -> None:
        self._is_stopping = True
        await asyncio.gather(*self._tasks)


@contextlib.contextmanager
def limited(cluster: ChaosCluster, limit: Limit) -> Iterator[None]:
    nodes = [node.node for node in cluster.nodes]
    for source, target in permutations(nodes, 2):
        cluster.network.throttle(source, target, limit.link_bytes_per_s)
        cluster.network.slow(source, target, limit.delay_s)
    for node in nodes:
        cluster.set_faults(node, disk_bytes_per_s=limit.disk_bytes_per_s)
    with starved_cpu(cluster, *nodes) if limit.starved else contextlib.nullcontext():
        yield
    cluster.network.heal()
    for node in nodes:
        cluster.set_faults(node)


async def totals(mq: corgi.Corgi) -> Counter[str]:
    """Return the sums of the nodes' counters, and the largest memory."""
    replies = await mq.status()
    sums: Counter[str] = Counter()
    for reply in replies:
        sums.update({name: reply.counters.get(name, 0) for name in ("takeovers", "link_sent_bytes")})
    sums["memory"] = max(reply.counters.get("memory_resident_bytes", 0) for reply in replies)
    return sums


async def wait_until_caught_up(mq: corgi.Corgi) -> None:
    deadline = time.monotonic() + RECOVERY_MAX_S
    while time.monotonic() < deadline:
        report = await mq.health()
        if report["healthy"] and not any(node["lag_bytes"] for node in report["nodes"]):
            return
        await asyncio.sleep(0.5)
    print("the cluster has not recovered:", report["problems"], file=sys.stderr)


async def stored_bytes(mq: corgi.Corgi) -> int:
    """Return the size of the chosen values, from the status. A query for offsets would wait behind the load."""
    sizes: dict[int, int] = {}
    for reply in await mq.status():
        for group in reply.groups:
            sizes[group.group] = max(sizes.get(group.group, 0), group.live_bytes)
    return sum(sizes.values())


async def rate(mq: corgi.Corgi, load: Load, bytes_per_s: float, seconds: float) -> float:
    """Offer a rate, and return the bytes a second that were stored after the warm-up."""
    offering = asyncio.create_task(load.offer(bytes_per_s, WARM_UP_S + seconds))
    await asyncio.sleep(WARM_UP_S)
    before = await stored_bytes(mq)
    began = time.monotonic()
    await offering
    stored = await stored_bytes(mq) - before
    return stored / (time.monotonic() - began)


async def measure(cluster: ChaosCluster, name: str, seconds: float) -> list[str]:
    limit = LIMITS[name]
    async with corgi.connect(cluster.direct) as mq:
        await mq.topics.create("small", partitions=GROUPS)
        await mq.topics.create("bulk", partitions=GROUPS)
        await wait_for_preferred_leaders(mq, "bulk")
        partitions = (await mq.topics.describe("bulk")).partitions
        load = Load(cluster.direct, [one.partition for one in partitions if one.leader <= limit.leaders])
        small = SmallMessages(mq)
        with limited(cluster, limit):
            capacity = limit.capacity or await rate(mq, load, 100 * MB, seconds / 6)
            await small.recovery_s(time.monotonic(), 1.0)
            calm = time.monotonic()
            await asyncio.sleep(2)
            normal_s = NORMAL_FACTOR * max(small.between(calm, calm + 2)) + NORMAL_MARGIN_S
            below = await rate(mq, load, BELOW * capacity, seconds / 6)
            await small.recovery_s(time.monotonic(), normal_s)
            missed_bytes = await fall_behind(cluster, mq, load, capacity) if limit.catches_up else 0
            before, stored_before, began = await totals(mq), await stored_bytes(mq), time.monotonic()
            above = await rate(mq, load, ABOVE * capacity, seconds)
            ended, loaded = load.ended_at, await totals(mq)
            recovery_s = await small.recovery_s(ended, normal_s)
            await small.stop()
            await wait_until_caught_up(mq)
            after = await totals(mq)
            needed = 2 * (await stored_bytes(mq) - stored_before) + missed_bytes
        stored = Counter([int.from_bytes(message.value[:8]) async for message in mq.replay("bulk")])
    waits = small.between(began, ended)
    figures = (
        below / MB, above / MB, above / below, (after["link_sent_bytes"] - before["link_sent_bytes"]) / needed,
        statistics.median(waits), max(waits), recovery_s,
    )  # fmt: skip
    counts = (
        loaded["takeovers"] - before["takeovers"], sum(number not in stored for number in load.acknowledged),
        sum(count > 1 for count in stored.values()), 100 - 100 * len(load.acknowledged) / len(stored),
        loaded["memory"] / MB,
    )  # fmt: skip
    return [name, *[f"{figure:.2f}" for figure in figures], *[f"{count:.0f}" for count in counts]]


async def wait_until_quiet(mq: corgi.Corgi) -> None:
    """Wait until the links have carried all that was accepted."""
    before = await totals(mq)
    for _ in range(DRAIN_MAX_S // 2):
        await asyncio.sleep(2)
        after = await totals(mq)
        is_busy = any(reply.counters.get("produce_bytes_in_flight") for reply in await mq.status())
        if not is_busy and after["link_sent_bytes"] - before["link_sent_bytes"] < 2 * QUIET_BYTES_PER_S:
            return
        before = after
    raise RuntimeError(f"the links are still busy: {(await mq.health())['problems']}")


async def measure_size(cluster: ChaosCluster, name: str, seconds: float) -> list[str]:
    async with corgi.connect(cluster.direct) as mq:
        await mq.topics.create("bulk", partitions=GROUPS, max_batch_bytes=LARGE_BATCH_BYTES_MAX)
        await wait_for_preferred_leaders(mq, "bulk")
        partitions = (await mq.topics.describe("bulk")).partitions
        led = [one.partition for one in partitions if one.leader <= SIZE_LIMIT.leaders]
        load = Load(cluster.direct, led, SIZES[name])
        with limited(cluster, SIZE_LIMIT):
            before = await totals(mq)
            await load.offer(ABOVE * SIZE_LIMIT.capacity, seconds)
            await wait_until_quiet(mq)
            await wait_until_caught_up(mq)
            after = await totals(mq)
        stored = Counter([int.from_bytes(message.value[:8]) async for message in mq.replay("bulk")])
    stored_size = len(stored) * SIZES[name]
    carried = after["link_sent_bytes"] - before["link_sent_bytes"]
    counts = (
        after["takeovers"] - before["takeovers"], sum(number not in stored for number in load.acknowledged),
        sum(count > 1 for count in stored.values()),
    )  # fmt: skip
    return [
        name,
        f"{stored_size / MB:.0f}",
        f"{carried / (2 * stored_size):.2f}",
        *[f"{count:.0f}" for count in counts],
    ]


async def fall_behind(cluster: ChaosCluster, mq: corgi.Corgi, load: Load, capacity: float) -> int:
    """Restart the last node, and return the bytes that it has missed."""
    node = cluster.nodes[-1]
    await asyncio.to_thread(cluster.terminate, node.node)
    before = await stored_bytes(mq)
    await load.offer(capacity, BEHIND_S)
    await asyncio.sleep(1)
    await asyncio.to_thread(cluster.start_nodes, [node])
    return await stored_bytes(mq) - before


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    rows_by = parser.add_mutually_exclusive_group()
    rows_by.add_argument("--only", nargs="+", choices=LIMITS, default=list(LIMITS))
    rows_by.add_argument("--sizes", nargs="*", choices=SIZES, help="compare these message sizes, or all")
    parser.add_argument("--seconds", type=float, help="the length of the overload: 60, or 25 with --sizes")
    parser.add_argument("--suspicion-ms", type=int, default=round(SUSPICION_S * 1000), help="of the nodes")
    parser.add_argument("--folder", type=Path, help="keep the nodes' data and logs here")
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)  # the clients report each message that they give up
    if arguments.sizes is None:
        columns, names, run, seconds = list(COLUMNS), arguments.only, measure, SECONDS
    else:
        columns, names, run, seconds = list(SIZE_COLUMNS), arguments.sizes or SIZES, measure_size, SIZE_SECONDS
    rows = [columns]
    for name in names:
        with tempfile.TemporaryDirectory() as temporary:
            folder = (arguments.folder or Path(temporary)) / name
            options = LocalOptions(folder, groups=GROUPS, suspicion_ms=arguments.suspicion_ms)
            if run is measure:  # these nodes can have slow disks, but their segments are too small for large values
                options = replace(options, program=("corgi.lab.chaos.node_process",))
            with ChaosCluster(options) as cluster:
                rows.append(asyncio.run(run(cluster, name, arguments.seconds or seconds)))
        print(*rows[-1], file=sys.stderr)
    print(aligned(rows))


if __name__ == "__main__":
    main()
