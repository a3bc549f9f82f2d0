"""Benchmarks of cluster size: the cost of more nodes, and the client impact of replica moves.

Each benchmark starts its own clusters of local processes, with three replicas per Paxos group. CPU time and memory are
read from /proc. Clusters of different sizes receive the same messages.
"""

import asyncio
import contextlib
import os
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.limits import GROUPS_DEFAULT, MIB
from corgi.client.corgi import Corgi, connect
from corgi.client.tasks import start_task
from corgi.lab.bench.failover import FailoverOptions, Publishes, publish_load, read_back
from corgi.lab.bench.histogram import Histogram
from corgi.lab.bench.memory import resident_bytes
from corgi.lab.bench.pace import schedule
from corgi.lab.bench.target import check_count
from corgi.lab.bench.values import SIZE_MIN, make_values
from corgi.lab.bench.warm_cluster import WarmCluster
from corgi.server.local import LocalCluster, LocalOptions, wait_for_moves
from corgi.server.runtime import platform

REPLICAS = 3
PARTITIONS = GROUPS_DEFAULT  # one per Paxos group
LOAD, DATA = "load", "data"  # topics
BURSTS_PER_S = 25  # light enough for seven nodes on two cores; on a saturated machine all sizes cost the same
FILL_BYTES = 8 * MIB  # published at once
FILL_SIZE = 1024
REST_S = 1.0
HOME_S = 40.0  # time limit for groups to reach their preferred leaders
PATIENCE_S = 600.0
POLL_S = 0.1
REPAIR_POLL_S = 0.5  # each poll costs a write and a plan, which must not disturb the latency that is measured
REPLACE_AFTER_MS = 5_000
STORED_MEGABYTES = 3_000  # large enough to dwarf the segments that every node keeps
MOVED_MEGABYTES = 400

Figures = dict[str, Any]


@dataclass(frozen=True, slots=True)
class GrowthOptions:
    """CPU time is measured for ``seconds`` under ``rate`` messages of ``size`` bytes per second.

    ``megabytes`` is the data stored beforehand where it matters. None selects each benchmark's default.
    """

    folder: Path | None = None
    rate: int = 20_000
    size: int = 100
    seconds: float = 15.0
    megabytes: int | None = None
    move_bytes_per_s: int = 32 * MIB
    publishes: int = 400  # single messages per second while replicas move

    def check(self) -> None:
        """Raises CorgiError "invalid-argument"."""
        check_count("rate", self.rate, BURSTS_PER_S, 1_000_000)
        check_count("publishes", self.publishes, PARTITIONS, 10_000)
        check_count("size", self.size, SIZE_MIN, 65_536)
        check_count("seconds", self.seconds, 0.5, 3_600)
        check_count("megabytes", 1 if self.megabytes is None else self.megabytes, 1, 1_000_000)


async def cpu(options: GrowthOptions) -> Figures:
    """Measure the CPU seconds of all nodes per million messages, with 3, 5 and 7 nodes."""
    values = make_values(options.rate // BURSTS_PER_S, options.size)
    spent, rates, cores = {}, {}, {}
    for nodes in (3, 5, 7):
        async with _cluster(options, nodes) as (local, mq):
            await _bursts(mq, values, REST_S)
            before, began = _cpu_s(local), time.monotonic()
            count = await _bursts(mq, values, options.seconds)
            spent[nodes] = (_cpu_s(local) - before) / count * 1e6
            rates[f"{nodes} nodes"] = round(count / (time.monotonic() - began))
            cores[f"{nodes} nodes"] = round(spent[nodes] * rates[f"{nodes} nodes"] / 1e6, 2)
    return {"cpu_s_per_million": _compared(spent), "records_per_s": rates, "cores": cores}


async def flood(options: GrowthOptions) -> Figures:
    """Like ``cpu``, with one client publishing 1 KiB messages as fast as possible."""
    spent, rates = {}, {}
    for nodes in (3, 5, 7):
        async with _cluster(options, nodes) as (local, mq):
            before, began = _cpu_s(local), time.monotonic()
            count = await _fill(mq, options.megabytes or MOVED_MEGABYTES)
            spent[nodes] = (_cpu_s(local) - before) / count * 1e6
            rates[f"{nodes} nodes"] = round(count / (time.monotonic() - began))
    return {"cpu_s_per_million": _compared(spent), "records_per_s": rates}


async def idle(options: GrowthOptions) -> Figures:
    """Measure the idle CPU use per node, with 3 nodes and after growing to 9."""

    async def percent() -> float:
        await asyncio.sleep(REST_S)
        before, began = _cpu_s(local), time.monotonic()
        await asyncio.sleep(options.seconds)
        return 100 * (_cpu_s(local) - before) / (time.monotonic() - began) / len(local.nodes)

    async with _cluster(options, 3) as (local, mq):
        few = await percent()
        await asyncio.to_thread(local.grow, 6)
        await _wait_for_preferred_leaders(mq)
        return {"cpu_percent": _compared({3: few, 9: await percent()})}


async def room(options: GrowthOptions) -> Figures:
    """Measure the mean memory and disk use per node for the same data on 3 and 9 nodes, in total and as growth."""
    found: dict[str, dict[int, float]] = {}
    for nodes in (3, 9):
        async with _cluster(options, nodes) as (local, mq):
            empty = sum(resident_bytes(local)), _disk_bytes(local)
            await _fill(mq, options.megabytes or STORED_MEGABYTES)
            await asyncio.sleep(REST_S)
            filled = sum(resident_bytes(local)), _disk_bytes(local)
            for name, before, after in zip(("memory", "disk"), empty, filled, strict=True):
                found.setdefault(f"{name}_mb", {})[nodes] = after / nodes / 1e6
                found.setdefault(f"{name}_added_mb", {})[nodes] = (after - before) / nodes / 1e6
    return {name: _compared(by_nodes) for name, by_nodes in found.items()}


async def resize(options: GrowthOptions) -> Figures:
    """Grow from 3 to 6 nodes and remove the first 3 under load, killing a moving group's leader in each phase."""
    async with _cluster(options, 3) as (local, mq):
        stored = await _fill(mq, options.megabytes or MOVED_MEGABYTES)
        await asyncio.to_thread(local.warm, 3 + 2)  # three joins and two restarts
        async with _load(mq, options) as published:
            await asyncio.sleep(3 * REST_S)
            began = time.monotonic()
            await mq.nodes.pause()  # so that no move finishes before the new processes have started
            await asyncio.to_thread(local.grow, 3, wait=False)
            moving = time.monotonic()
            await mq.nodes.resume()
            kills = await _kill_a_moving_leader(local, mq)
            await wait_for_moves(mq, PATIENCE_S)
            grown = time.monotonic()
            for node in (1, 2, 3):
                await mq.nodes.drain(node)
            kills += await _kill_a_moving_leader(local, mq)
            await wait_for_moves(mq, PATIENCE_S)
            for node in (1, 2, 3):
                await mq.nodes.remove(node)  # keep its folder: deleting it would stall every sync on this disk
            shrunk = time.monotonic()
        spans = {
            "before": (0, began),
            "starting": (began, moving),
            "growing": (moving, grown),
            "shrinking": (grown, shrunk),
        }
        waits = {name: _waits(published, *span) for name, span in spans.items()}
        return {
            "longest_wait_ms": _waits(published, began, shrunk)["max_ms"],
            "grown_s": round(grown - began, 1),
            "shrunk_s": round(shrunk - grown, 1),
            "leaders_killed": kills,
            **waits,
            **await _audited(mq, published, stored),
        }


async def repair(options: GrowthOptions) -> Figures:
    """Kill one of 4 nodes permanently under load. Measure the time to re-replicate, and the publish latency.

    "degraded" is the latency without the node, before copying starts: a write then needs both remaining replicas.
    """
    async with _cluster(options, 4, f"replace_after_ms = {REPLACE_AFTER_MS}") as (local, mq):
        stored = await _fill(mq, options.megabytes or MOVED_MEGABYTES)
        async with _load(mq, options) as published:
            await asyncio.sleep(options.seconds)
            plan = await mq.nodes.plan(drain=[4])
            killed = await asyncio.to_thread(local.kill, 4)
            given_up = killed + REPLACE_AFTER_MS / 1000
            await asyncio.sleep(REPLACE_AFTER_MS / 1000)
            while any(one.node == 4 and one.groups for one in await mq.nodes.list()):
                if time.monotonic() > killed + PATIENCE_S:
                    raise CorgiError("timeout", "the replicas of the dead node were not replaced")
                await asyncio.sleep(REPAIR_POLL_S)
            whole = time.monotonic()
        before, meanwhile = _waits(published, 0, killed), _waits(published, given_up, whole)
        takers = len({move.target for move in plan.moves})
        return {
            "whole_after_s": round(whole - killed, 1),
            "copying_s": round(whole - given_up, 1),
            "planned_s": plan.seconds,
            "copied_mb": round(plan.bytes / 1e6, 1),
            "bytes_per_s_of_a_node": round(plan.bytes / takers / max(whole - given_up, POLL_S)),
            "before": before,
            "degraded": _waits(published, killed + REST_S, given_up),
            "meanwhile": meanwhile,
            "p99_ratio": round(meanwhile["p99_ms"] / before["p99_ms"], 2),
            **await _audited(mq, published, stored),
        }


ROWS: dict[str, Callable[[GrowthOptions], Coroutine[Any, Any, Figures]]] = {
    row.__name__: row for row in (cpu, flood, idle, room, resize, repair)
}


@contextlib.asynccontextmanager
async def _cluster(options: GrowthOptions, nodes: int, more: str = "") -> AsyncIterator[tuple[WarmCluster, Corgi]]:
    configuration = f"move_bytes_per_s = {options.move_bytes_per_s}\n{more}"
    with tempfile.TemporaryDirectory(prefix="corgi-bench-", dir=options.folder) as folder:
        local = WarmCluster(LocalOptions(Path(folder), nodes, configuration=configuration, replicas=REPLICAS))
        try:
            await asyncio.to_thread(local.start)
            async with connect(local.native) as mq:
                for topic in (LOAD, DATA):
                    await mq.topics.create(topic, partitions=PARTITIONS)
                await _wait_for_preferred_leaders(mq)
                yield local, mq
        finally:
            local.stop(grace_s=0.0)


async def _wait_for_preferred_leaders(mq: Corgi) -> None:
    deadline = time.monotonic() + HOME_S
    homes = {(group.goal[0], group.group) for group in (await mq.nodes.plan()).groups}
    while time.monotonic() < deadline:
        if homes == {
            (one.node, group.group) for one in await mq.status() for group in one.groups if group.role == "leader"
        }:
            return
        await asyncio.sleep(REST_S / 2)


async def _bursts(mq: Corgi, values: list[bytes], seconds: float) -> int:
    """Publish ``values`` in repeated bursts, and return the number of messages stored."""
    count = round(seconds * BURSTS_PER_S)
    async with asyncio.TaskGroup() as tasks:
        async for _ in schedule(BURSTS_PER_S, count):
            tasks.create_task(_publish(mq, LOAD, values))
    return count * len(values)


async def _fill(mq: Corgi, megabytes: int) -> int:
    """Store ``megabytes`` of data, and return the number of messages."""
    values, count = make_values(FILL_BYTES // FILL_SIZE, FILL_SIZE), megabytes * 10**6 // FILL_SIZE
    for done in range(0, count, len(values)):
        await _publish(mq, DATA, values[: count - done])
    return count


async def _publish(mq: Corgi, topic: str, values: list[bytes]) -> None:
    """Publish ``values`` round-robin to all partitions."""
    for receipt in [mq.publish_nowait(topic, value, partition=at % PARTITIONS) for at, value in enumerate(values)]:
        await receipt


@contextlib.asynccontextmanager
async def _load(mq: Corgi, options: GrowthOptions) -> AsyncIterator[Publishes]:
    """Publish single messages at a fixed rate to every partition, recording them for timing and audit."""
    published, over = Publishes(), asyncio.Event()
    pace = FailoverOptions(
        rate=options.publishes // PARTITIONS,
        partitions=PARTITIONS,
        size=options.size,
        before_s=options.seconds,
        after_s=3 * PATIENCE_S,
    )
    await asyncio.sleep(REST_S)
    load = start_task(publish_load(mq, LOAD, pace, published, over.is_set))
    try:
        yield published
    finally:
        over.set()
        await load


async def _kill_a_moving_leader(local: LocalCluster, mq: Corgi) -> int:
    """Kill the leader of a moving group and restart it shortly after. Return 1, or 0 if no move was in progress."""
    deadline = time.monotonic() + PATIENCE_S
    while (moves := (await mq.nodes.plan()).moves) and time.monotonic() < deadline:
        moving = {move.group for move in moves if move.begun}
        for reply in await mq.status():
            if any(group.role == "leader" and group.group in moving for group in reply.groups):
                await asyncio.to_thread(local.kill, reply.node)
                await asyncio.sleep(REST_S)
                await asyncio.to_thread(local.start_nodes, [local.node(reply.node)])
                return 1
        await asyncio.sleep(POLL_S)
    return 0


async def _audited(mq: Corgi, published: Publishes, stored: int) -> Figures:
    """Audit the load message by message, and count the data that was stored beforehand."""
    verdict = await read_back(mq, LOAD, published)
    async for _ in mq.replay(DATA):
        stored -= 1
    verdict = verdict._replace(lost=verdict.lost + max(stored, 0), duplicated=verdict.duplicated + max(-stored, 0))
    return {"publishes": len(published.waits), "errors": dict(published.errors), **verdict._asdict()}


def _waits(published: Publishes, since: float, until: float) -> dict[str, float]:
    waits = Histogram()
    waits.record_all(acknowledged - due for _, due, acknowledged in published.waits if since <= due < until)
    summary = waits.summary()
    return {"p99_ms": summary.p99_ms, "max_ms": summary.max_ms}


def _compared(by_nodes: Mapping[int, float]) -> dict[str, float]:
    """Return each figure and its ratio to the figure for three nodes."""
    base = by_nodes[3]
    ratios = {f"{nodes} to 3": round(value / base, 2) for nodes, value in by_nodes.items() if nodes != 3 and base}
    return {f"{nodes} nodes": round(value, 2) for nodes, value in by_nodes.items()} | ratios


def _cpu_s(local: LocalCluster) -> float:
    """Return the user plus system CPU time of all nodes."""
    stats = [platform.process_file(node.pid, "stat").rpartition(")")[2].split() for node in local.nodes]
    return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")


def _disk_bytes(local: LocalCluster) -> int:
    total = 0
    for node in local.nodes:
        for path in node.folder.rglob("*"):
            with contextlib.suppress(FileNotFoundError):  # deleted since the listing
                total += path.stat().st_blocks * 512
    return total
