"""The cost of single messages and of idle nodes, alone or compared with an older release in the same run.

    python benchmarks/releases.py [corgi_mq-0.4.0-py3-none-any.whl]
    python benchmarks/releases.py OLD --only stream awaited pause failover --rounds 3

The argument is the old release's wheel, or the folder that contains its ``corgi`` package. Three nodes of each release
run at once, and this release's SDK uses them in turns. Only the rows for jobs and transactions use each release's own
SDK, because it does much of that work. Each row shows the medians, and the median and range of the rounds' ratios.
CPU time is that of the three node processes together, with their threads and their kernel time.
"""

import argparse
import asyncio
import os
import signal
import statistics
import sys
import tempfile
import time
import zipfile
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.brokers.cluster import TESTS
from benchmarks.brokers.report import aligned, shown
from benchmarks.brokers.turns import TURN_S, run_worker, wait_until_calm
from confluent_kafka import Producer

import corgi
from corgi.lab.bench.failover import FailoverOptions, Publishes, busiest_leader, failover, publish_load
from corgi.lab.bench.gaps import wait_for_preferred_leaders
from corgi.lab.bench.target import Target, fresh_topic
from corgi.server.local import LocalCluster, LocalOptions

VALUE = bytes(100)
TRICKLE = 100
BULK = 100_000  # messages per round
WARM_UP = 100  # publishes
SETTLE_S = 1.5  # for background work to end before idle nodes are measured
RETURN_S = 7.0  # for leadership to return to a node that has restarted, or was the last to start
PAUSE_S = 1.5
PARTS = (
    "idle", "publish", "queue", "bulk", "stream", "awaited", "steady", "keyed", "keyless", "ordered", "trickle",
    "receiver", "atomic", "results", "pause", "failover", "get", "shares",
)  # fmt: skip
SHARE_ROWS = {"share_jobs": "share consumers, jobs/s", "share_job_cpu": "share consumers, CPU µs"}
STREAM_ROWS = {
    "published_1024": "stream: published/s",
    "read_1024": "stream: read/s",
    "published_cpu_1024": "stream: publish CPU, µs",
    "read_cpu_1024": "stream: read CPU, µs",
}
AWAITED_ROWS = {
    "awaited_p50_ms": "awaited: p50, ms",
    "awaited_p99_ms": "awaited: p99, ms",
    "awaited_p999_ms": "awaited: p99.9, ms",
    "awaited_cpu": "awaited: CPU, µs",
}
STEADY_ROWS = {
    "steady_p50_ms": "steady: p50, ms",
    "steady_p99_ms": "steady: p99, ms",
    "steady_cpu": "steady: CPU, µs",
}

WORKER = """
import asyncio, sys, time, corgi

async def main(servers, topic, way, count):
    left, stop = count, asyncio.Event()

    async def handle(message):
        nonlocal left
        left -= 1
        if not left:
            stop.set()

    async with corgi.connect(servers) as mq:
        began = time.perf_counter()
        if way == "run":
            await mq.run(handle, topic, group="g", concurrency=100, stop=stop)
        else:
            async with mq.receiver(topic, group="g", prefetch=500) as receiver:
                while left:
                    for message in await receiver.receive(100):
                        message.ack()
                        left -= 1
        print(count / (time.perf_counter() - began))

asyncio.run(main(*sys.argv[1:4], int(sys.argv[4])))
"""

TRANSACTOR = """
import asyncio, sys, time, corgi

async def main(servers, source, target, way, count):
    left, stop = count, asyncio.Event()

    async def commit_blocks():
        nonlocal left
        while left > 0:
            left -= 1
            async with mq.atomic() as block:
                block.publish(source, bytes(100), key=str(left))
                block.publish(target, bytes(100), key=str(left))

    async def handle(message):
        nonlocal left
        left -= 1
        if not left:
            stop.set()
        return corgi.Message(topic=target, key=message.key, value=message.value)

    async with corgi.connect(servers) as mq:
        began = time.perf_counter()
        if way == "atomic":
            await asyncio.gather(*[commit_blocks() for _ in range(16)])
        else:
            await mq.run(handle, source, group="g", semantics="exactly_once", start="earliest", stop=stop)
        print(count / (time.perf_counter() - began))

asyncio.run(main(*sys.argv[1:5], int(sys.argv[5])))
"""

Figures = dict[str, float]
Measure = Callable[[LocalCluster], Awaitable[Figures]]


def cpu_s(cluster: LocalCluster) -> float:
    """Return the nodes' CPU time from Linux's process clocks (clock_getcpuclockid). /proc is too coarse."""
    return sum(time.clock_gettime(~node.pid << 3 | 2) for node in cluster.nodes)


async def publish(cluster: LocalCluster, count: int, *, queues: bool) -> Figures:
    """Publish one message at a time."""
    async with corgi.connect(cluster.native) as mq:
        topic = fresh_topic()
        await mq.topics.create(topic, partitions=1, queues=queues)
        for _ in range(WARM_UP):
            await mq.publish(topic, VALUE, key="key")
        before, waits = cpu_s(cluster), []
        for _ in range(count):
            began = time.perf_counter()
            await mq.publish(topic, VALUE, key="key")
            waits.append(time.perf_counter() - began)
        used = cpu_s(cluster) - before
    name = "publish to a queue" if queues else "publish"
    return {f"{name}: CPU, ms": used / count * 1000, f"{name}: p50, ms": statistics.median(waits) * 1000}


async def get(cluster: LocalCluster, count: int) -> Figures:
    """Read the newest message of a key, one read at a time."""
    async with corgi.connect(cluster.native) as mq:
        topic = fresh_topic()
        await mq.topics.create(topic, partitions=1, cleanup="compact")
        await mq.publish(topic, VALUE, key="key")
        for _ in range(WARM_UP):
            await mq.get(topic, "key")
        before, waits = cpu_s(cluster), []
        for _ in range(count):
            began = time.perf_counter()
            await mq.get(topic, "key")
            waits.append(time.perf_counter() - began)
        used = cpu_s(cluster) - before
    return {"get: CPU, ms": used / count * 1000, "get: p50, ms": statistics.median(waits) * 1000}


async def bulk(cluster: LocalCluster) -> Figures:
    """Publish messages of 1 KiB as fast as librdkafka can."""
    async with corgi.connect(cluster.native) as mq:
        topic, value = fresh_topic(), os.urandom(1024)
        await mq.topics.create(topic, partitions=3)
        settings = {"enable.idempotence": True, "queue.buffering.max.messages": BULK, "log_level": 0}
        producer = Producer({"bootstrap.servers": cluster.kafka, **settings})
        for count in (WARM_UP, BULK):
            before, began = cpu_s(cluster), time.perf_counter()
            for number in range(count):
                producer.produce(topic, value, partition=number % 3)
            producer.flush(60)
        took_s, used_s = time.perf_counter() - began, cpu_s(cluster) - before
        stored = sum((await mq.topics.offsets(topic)).values()) - WARM_UP
        await mq.topics.delete(topic)
    return {"bulk publish: messages/s": stored / took_s, "bulk publish: CPU, µs": used_s / stored * 1e6}


async def jobs(cluster: LocalCluster, count: int, keys: int, way: str) -> Figures:
    """Drain a backlog with one worker process, which acknowledges each job."""
    async with corgi.connect(cluster.native) as mq:
        topic = fresh_topic()
        await mq.topics.create(topic, partitions=8, queues=True, keyless=True)
        await mq.publish_many(topic, [(f"key-{n % keys}" if keys else None, VALUE) for n in range(count)])
        command = (sys.executable, "-c", WORKER, cluster.native, topic, way, str(count))
        worker = await asyncio.create_subprocess_exec(
            *command, stdout=asyncio.subprocess.PIPE, env=cluster.options.environment or None
        )
        before = cpu_s(cluster)
        output, _ = await worker.communicate()
        used = cpu_s(cluster) - before
        await mq.topics.delete(topic)
    name = f"mq.{way}, " + ("1 key" if keys == 1 else f"{keys:,} keys")
    return {f"{name}: jobs/s": float(output), f"{name}: CPU, µs": used / count * 1e6}


async def transactions(cluster: LocalCluster, count: int, way: str) -> Figures:
    """Commit atomic blocks over two plain topics, or the results of an exactly-once handler."""
    async with corgi.connect(cluster.native) as mq:
        source, target = fresh_topic(), fresh_topic()
        await mq.topics.create(source, partitions=8)
        await mq.topics.create(target, partitions=8, colocate_with=source)
        if way == "results":
            await mq.publish_many(source, [(f"key-{number}", VALUE) for number in range(count)])
        command = (sys.executable, "-c", TRANSACTOR, cluster.native, source, target, way, str(count))
        worker = await asyncio.create_subprocess_exec(
            *command, stdout=asyncio.subprocess.PIPE, env=cluster.options.environment or None
        )
        before = cpu_s(cluster)
        output, _ = await worker.communicate()
        used = cpu_s(cluster) - before
        await mq.topics.delete(target)
        await mq.topics.delete(source)
    return {f"{way}: per second": float(output), f"{way}: CPU, µs": used / count * 1e6}


async def trickle(cluster: LocalCluster, seconds: float) -> Figures:
    """Publish TRICKLE jobs per second to a waiting worker."""
    count = round(seconds * TRICKLE)
    async with corgi.connect(cluster.native) as mq:
        topic = fresh_topic()
        await mq.topics.create(topic, partitions=3, queues=True)
        command = (sys.executable, "-c", WORKER, cluster.native, topic, "run", str(count))
        worker = await asyncio.create_subprocess_exec(
            *command, stdout=asyncio.subprocess.DEVNULL, env=cluster.options.environment or None
        )
        await asyncio.sleep(SETTLE_S)
        before, began = cpu_s(cluster), time.perf_counter()
        for number in range(count):
            await mq.publish(topic, VALUE, key=f"key-{number}")
            await asyncio.sleep(began + (number + 1) / TRICKLE - time.perf_counter())
        used = cpu_s(cluster) - before
        await worker.wait()
        await mq.topics.delete(topic)
    return {"trickle: CPU per job, ms": used / count * 1000}


async def idle(cluster: LocalCluster, seconds: float) -> Figures:
    await asyncio.sleep(SETTLE_S)
    before, began = cpu_s(cluster), time.perf_counter()
    await asyncio.sleep(seconds)
    return {"idle: % of a core": (cpu_s(cluster) - before) / (time.perf_counter() - began) * 100}


async def kill(cluster: LocalCluster) -> Figures:
    """Kill the busiest leader under load, and restart it."""
    result = await failover(Target(cluster.native, cluster), FailoverOptions(before_s=1.0, after_s=1.0))
    await asyncio.sleep(RETURN_S)
    return {"write gap after kill -9, ms": result["gap_ms"]}


async def pause(cluster: LocalCluster) -> Figures:
    """Stop the busiest leader under load with SIGSTOP, and continue it after PAUSE_S."""
    options = FailoverOptions(before_s=1.0, after_s=PAUSE_S + 0.5)
    published = Publishes()
    async with corgi.connect(cluster.native) as mq:
        topic = fresh_topic()
        await mq.topics.create(topic, partitions=options.partitions)
        await wait_for_preferred_leaders(mq, topic)
        load = asyncio.create_task(publish_load(mq, topic, options, published))
        await asyncio.sleep(options.before_s)
        victim, _ = busiest_leader(await mq.topics.describe(topic))
        paused = time.monotonic()
        os.kill(cluster.node(victim).pid, signal.SIGSTOP)
        try:
            await asyncio.sleep(PAUSE_S)
        finally:
            os.kill(cluster.node(victim).pid, signal.SIGCONT)
        await load
        await mq.topics.delete(topic)
    return {"write gap after a pause, ms": 1000 * max(published.pauses_s(paused).values())}


async def workload(cluster: LocalCluster, test: str, seconds: float, rows: dict[str, str]) -> Figures:
    """Run a workload of the comparison with Kafka through librdkafka. ``rows`` names the figures to keep."""
    nodes = {node.kafka: node.pid for node in cluster.nodes}
    task = {"client": "rdkafka", "test": test, "addresses": list(nodes), "nodes": nodes, "seconds": seconds}
    wait_until_calm(set(nodes.values()))
    figures = run_worker({**task, "size": TESTS[test].size}, TURN_S + seconds)
    return {title: figures[key] for key, title in rows.items()}


def medians_table(cluster: LocalCluster, measures: Iterable[Measure], rounds: int) -> str:
    """Measure one cluster, and return a Markdown table with a row for each figure."""
    rows = [["", "Median"]]
    for measure in measures:
        runs = [asyncio.run(measure(cluster)) for _ in range(rounds)]
        rows += [[name, shown(statistics.median(run[name] for run in runs))] for name in runs[0]]
    return aligned(rows)


def compare(old: LocalCluster, new: LocalCluster, measure: Measure, rounds: int) -> None:
    """Measure both clusters in alternating order, and print a row for each figure."""
    runs: dict[LocalCluster, list[Figures]] = {old: [], new: []}
    for number in range(rounds):
        for cluster in (new, old) if number % 2 else (old, new):
            runs[cluster].append(asyncio.run(measure(cluster)))
    for name in runs[old][0]:
        before, after = ([run[name] for run in runs[cluster]] for cluster in (old, new))
        ratios = [one / other for one, other in zip(after, before, strict=True)]
        medians = f"{statistics.median(before):8.2f} {statistics.median(after):8.2f}"
        spread = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(f"{name:<30} {medians}   {spread}", flush=True)


def unpacked(release: Path, folder: Path) -> Path:
    """Return a folder with the release's package. Modules in a wheel would be compiled again by every process."""
    if release.is_dir():
        return release
    with zipfile.ZipFile(release) as wheel:
        wheel.extractall(folder)
    return folder


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=Path, nargs="?", help="the wheel or source folder of the old release")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--messages", type=int, default=1000, help="publishes per round")
    parser.add_argument("--jobs", type=int, default=60_000, help="jobs per round")
    parser.add_argument("--idle-seconds", type=float, default=3.0)
    parser.add_argument("--only", nargs="+", choices=PARTS)
    options = parser.parse_args()
    if options.old is not None and not options.old.exists():
        parser.error(f"{options.old} does not exist")
    parts = {
        "idle": partial(idle, seconds=options.idle_seconds),
        "publish": partial(publish, count=options.messages, queues=False),
        "queue": partial(publish, count=options.messages, queues=True),
        "get": partial(get, count=options.messages),
        "bulk": bulk,
        "stream": partial(workload, test="throughput", seconds=2.0, rows=STREAM_ROWS),
        "awaited": partial(workload, test="awaited", seconds=8.0, rows=AWAITED_ROWS),
        "steady": partial(workload, test="steady", seconds=3.0, rows=STEADY_ROWS),
        "shares": partial(workload, test="shares", seconds=3.0, rows=SHARE_ROWS),
        "keyed": partial(jobs, count=options.jobs, keys=10_000, way="run"),
        "keyless": partial(jobs, count=options.jobs, keys=0, way="run"),
        "ordered": partial(jobs, count=options.jobs // 6, keys=1, way="run"),
        "trickle": partial(trickle, seconds=options.idle_seconds),
        "receiver": partial(jobs, count=options.jobs, keys=10_000, way="receiver"),
        "atomic": partial(transactions, count=options.jobs // 20, way="atomic"),
        "results": partial(transactions, count=options.jobs // 3, way="results"),
        "pause": pause,
        "failover": kill,
    }
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corgi-releases-")))
        new = stack.enter_context(LocalCluster(LocalOptions(folder / "new", kafka_port=0)))
        if options.old is None:
            time.sleep(RETURN_S)
            print(medians_table(new, [parts[name] for name in options.only or parts], options.rounds))
            return
        environment = {**os.environ, "PYTHONPATH": str(unpacked(options.old.resolve(), folder / "release"))}
        old = stack.enter_context(LocalCluster(LocalOptions(folder / "old", kafka_port=0, environment=environment)))
        time.sleep(RETURN_S)
        print(f"{'':<30} {'old':>8} {'new':>8}   new / old")
        for name in options.only or parts:
            compare(old, new, parts[name], options.rounds)


if __name__ == "__main__":
    main()
