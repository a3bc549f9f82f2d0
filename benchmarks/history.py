"""What a long history of single messages costs a node, at two sizes.

    python benchmarks/history.py --messages 3000000 30000000 --partitions 12
    python benchmarks/history.py --messages 20000 200000 --record 16384
    python benchmarks/history.py --queues

A single node is filled through ``Node.submit``, without a client or network. Each batch has one keyed message, and
BATCHES_PER_COMMAND of them share a command. When the node has merged them into chunks, it is crashed. A new process
restarts it, and measures its memory and the time of seeks. The last lines compare the last size with the first.
"""

import argparse
import asyncio
import os
import random
import statistics
import tempfile
import time
import tracemalloc
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import uvloop

from corgi.base import levels
from corgi.base.command import CommandKind, encode_data
from corgi.base.ids import NodeId
from corgi.base.records import encode_batch
from corgi.broker.options import NodeOptions
from corgi.delivery.reads import gather
from corgi.runtime.drive import Driver
from corgi.runtime.folder import Folder
from corgi.wire.messages import CreateTopic

GROUPS = 8
BATCHES_PER_COMMAND = 16
IN_FLIGHT = 32
KEYS = 10_000
SEEKS = 300
AFTER_S = 2.0  # instead of 30 s, because the history is built that much faster than it would be published
BACKLOG_MAX = 300_000  # the filling waits for the chunks beyond this


async def started(path: Path, *, new: bool) -> tuple[Folder, Driver]:
    folder = Folder.bootstrap(path, bytes(16), NodeId(1), GROUPS) if new else Folder.open(path, NodeId(1), None)
    options = NodeOptions(
        NodeId(1), folder.cluster, folder.incarnation, folder.boot, (NodeId(1),), GROUPS, level=levels.NEWEST,
        chunking_after_s=AFTER_S, chunking_bytes_per_s=2**30, rewrite_bytes_per_s=2**28, scrub_bytes_s=0,
    )  # fmt: skip
    driver = Driver(options, folder.path, recovered=folder.mark_recovered)
    await driver.start()
    await until(lambda: all(group.replica.leading and group.level == levels.NEWEST for group in driver.node.groups))
    return folder, driver


async def until(condition, pause_s: float = 0.001) -> None:
    while not condition():  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(pause_s)


def logs_of(node) -> list:
    topic = node.meta.topics.by_name["history"].topic
    return [(group, log) for group in node.groups for (of, _), log in group.machine.partitions.items() if of == topic]


async def publish(driver: Driver, arguments: argparse.Namespace, count: int) -> None:
    node, loop = driver.node, asyncio.get_running_loop()
    logs, value = logs_of(node), os.urandom(arguments.record)
    by_group = {group.id: [log for of, log in logs if of is group] for group, _ in logs}
    per_value = max(1, min(BATCHES_PER_COMMAND, 2**20 // arguments.record))

    def submit(first: int, now_ms: int, done: asyncio.Future) -> None:
        group = logs[first // per_value % len(logs)][0].id
        batches = []
        for number in range(first, first + per_value):
            log = random.choice(by_group[group])
            batches.append((log.topic, log.partition, encode_batch([(b"%d" % (number % KEYS), value, (), now_ms)])))
        node.submit(group, CommandKind.DATA, encode_data(batches), done.set_result, timeout_s=60.0)

    commands = range(0, count, per_value)
    for at in range(0, len(commands), IN_FLIGHT):
        waiting = [(first, loop.create_future()) for first in commands[at : at + IN_FLIGHT]]
        now_ms = int(time.time() * 1000)
        driver._deliver(lambda waiting=waiting, now_ms=now_ms: [submit(first, now_ms, done) for first, done in waiting])
        for _, done in waiting:
            assert not (await done).error
        await until(lambda: node.services.chunking.gauges()["chunk_backlog"] < BACKLOG_MAX, 0.01)


async def rest(node) -> None:
    """Wait until no chunk has been written and no value has been moved for a while."""
    before, after = None, ()
    while before != after:
        await asyncio.sleep(2 * AFTER_S + 2)
        before, after = after, (node.counters.get("chunks_written"), node.counters.get("values_moved"))


def disk_bytes(path: Path) -> int:
    return sum(file.stat().st_size for file in path.rglob("*") if file.is_file())


async def fill(path: Path, arguments: argparse.Namespace, count: int) -> dict[str, float]:
    _, driver = await started(path, new=True)
    node, created = driver.node, asyncio.get_running_loop().create_future()
    request = CreateTopic("history", arguments.partitions, {"queues": "true"} if arguments.queues else {})
    driver._deliver(node.services.administration.create, request, lambda *answer: created.set_result(answer))
    await created
    await publish(driver, arguments, count)
    await rest(node)
    written, stored = driver.disk.synced_position, sum(log.bytes for _, log in logs_of(node))
    driver.disk.abort()
    return {
        "stored_mb": stored / 1e6,
        "disk_per_stored": disk_bytes(path) / stored,
        "written_per_message": (written + node.counters.get("snapshot_bytes", 0)) / count,
        "snapshots_mb": node.counters.get("snapshot_bytes", 0) / 1e6,
    }


class Reader(asyncio.Event):
    """A client, and the waiter for its values."""

    value_ready = asyncio.Event.set


async def read_at(node, group, log, offset: int) -> None:
    reader, values = Reader(), node.services.delivering.values
    while not gather(
        log, group.id, offset, bytes_max=1, batches_max=1, values=values, waiter=reader, urgent=False
    ).size:
        await reader.wait()
        reader.clear()


async def restart(path: Path, _arguments: argparse.Namespace, _count: int) -> dict[str, float]:
    began = time.perf_counter()
    _, driver = await started(path, new=False)
    serve_s, node = time.perf_counter() - began, driver.node
    await until(lambda: not node.values.counting)
    by_offset, by_time, logs = [], [], logs_of(node)
    for _ in range(SEEKS):
        group, log = random.choice(logs)
        began = time.perf_counter()
        await read_at(node, group, log, random.randrange(log.end))
        by_offset.append(time.perf_counter() - began)
        found = asyncio.get_running_loop().create_future()
        lookup = (Reader(), group.id, log, log.timestamp_near(random.randrange(log.end)), node.clock.now() + 10)
        began = time.perf_counter()
        driver._deliver(node.services.time_lookups.find, *lookup, found.set_result)
        assert not (await found).error
        by_time.append(time.perf_counter() - began)
    driver.disk.abort()
    return {
        "serve_s": serve_s,
        "seek_offset_ms": statistics.median(by_offset) * 1000,
        "seek_time_ms": statistics.median(by_time) * 1000,
    }


async def memory(path: Path, _arguments: argparse.Namespace, _count: int) -> dict[str, float]:
    """Measure what a restarted node allocates, without its caches of values, which have fixed limits."""
    tracemalloc.start()
    _, driver = await started(path, new=False)
    node = driver.node
    await rest(node)
    for group in node.groups:
        node.values.tail.drop(group.id)
    allocated = tracemalloc.get_traced_memory()[0] - node.services.delivering.values.bytes_held
    driver.disk.abort()
    return {"memory_mb": allocated / 1e6, "entries": sum(log.count for _, log in logs_of(node))}


def run(phase, *arguments) -> dict[str, float]:
    return uvloop.run(phase(*arguments))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--messages", type=int, nargs="+", default=[300_000, 3_000_000])
    parser.add_argument("--partitions", type=int, default=12)
    parser.add_argument("--record", type=int, default=200)
    parser.add_argument("--queues", action="store_true")
    arguments = parser.parse_args()
    results = []
    for count in arguments.messages:
        result: dict[str, float] = {}
        with tempfile.TemporaryDirectory() as folder:
            for phase in (fill, restart, memory):
                with ProcessPoolExecutor(1, get_context("spawn")) as process:
                    result |= process.submit(run, phase, Path(folder) / "node", arguments, count).result()
        print(f"{count:,} messages:", ", ".join(f"{name} {value:,.2f}" for name, value in result.items()), flush=True)
        results.append(result)
    first, last = results[0], results[-1]
    if first is not last:
        more_mb = last["memory_mb"] - first["memory_mb"]
        print(
            f"memory per further message: {more_mb * 1e6 / (arguments.messages[-1] - arguments.messages[0]):.3f} bytes"
        )
        print(f"memory per further terabyte: {more_mb * 1e6 / (last['stored_mb'] - first['stored_mb']):,.0f} MB")
        names = ("serve_s", "seek_offset_ms", "seek_time_ms", "written_per_message")
        print("ratios:", ", ".join(f"{name} {last[name] / first[name]:.2f}" for name in names))


if __name__ == "__main__":
    main()
