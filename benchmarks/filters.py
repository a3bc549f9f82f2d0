"""Filters on a topic with queues, against workers that receive everything and filter by hand.

    python benchmarks/filters.py [--messages 20000] [--runs 3] [--only bytes cpu backlog latency]

Three local nodes run it. Each figure is the median ratio of runs that alternate between the two ways.

    bytes    what a worker's connections receive, if it wants 1 % of the messages. The target is at most 0.015.
    cpu      the CPU time of all nodes, for publishing to 20 consumer groups that want 5 % each. At most 0.25.
    backlog  the same, if the workers start after the last publish, so that their deliveries are larger.
    latency  the p50 from publish to handler that a filter adds, in rounds: the p50 of a publish. At most 1.
"""

import argparse
import asyncio
import os
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial

import corgi
from corgi.base import levels
from corgi.client.transport.connection import Connection
from corgi.lab.bench.growth import _cpu_s
from corgi.lab.bench.target import Target, TargetOptions, fresh_topic, target

FIGURES = ("bytes", "cpu", "backlog", "latency")
GROUPS = 20
KEYS = 997  # a prime, so that each key has messages of every kind
VALUE_BYTES = 1_024
BATCH_MESSAGES = 500
PROBES = 200


def group_of(topic: str, kind: int) -> str:
    return f"{topic}-{kind}"


@asynccontextmanager
async def topic_for(mq: corgi.Corgi, groups: int, *, filtered: bool) -> AsyncIterator[str]:
    """Provide a topic in which consumer group i wants the messages of kind i."""
    topic = fresh_topic()
    await mq.topics.create(topic, queues=True, partitions=1)
    try:
        for kind in range(groups if filtered else 0):
            await mq.groups.set_filter(group_of(topic, kind), topic, {"kind": str(kind)})
        yield topic
    finally:
        await mq.topics.delete(topic)


async def publish(mq: corgi.Corgi, topic: str, messages: int, kinds: int) -> None:
    for number in range(messages):
        headers = {"kind": b"%d" % (number % kinds)}
        receipt = mq.publish_nowait(topic, os.urandom(VALUE_BYTES), key=b"%d" % (number % KEYS), headers=headers)
        if (number + 1) % BATCH_MESSAGES == 0:
            await receipt
    await mq.flush()


async def work(mq: corgi.Corgi, topic: str, kind: int, deliveries: int) -> None:
    """Handle this many messages for the consumer group of one kind."""
    stop, offsets = asyncio.Event(), set[int]()

    async def handle(message: corgi.Delivered[bytes]) -> None:
        offsets.add(message.offset)
        if len(offsets) == deliveries:
            stop.set()

    await mq.run(handle, topic, group=group_of(topic, kind), concurrency=100, stop=stop)


async def received_bytes(cluster: Target, messages: int, *, filtered: bool) -> float:
    """Return the bytes that a new client receives until its worker has handled a backlog."""
    received = 0
    buffer_updated = Connection.buffer_updated

    def counting(connection: Connection, nbytes: int) -> None:
        nonlocal received
        received += nbytes
        buffer_updated(connection, nbytes)

    async with corgi.connect(cluster.native) as mq, topic_for(mq, 1, filtered=filtered) as topic:
        await publish(mq, topic, messages, 100)
        Connection.buffer_updated = counting  # type: ignore[assignment]
        try:
            async with corgi.connect(cluster.native) as worker:
                await work(worker, topic, 0, len(range(0, messages, 100)) if filtered else messages)
        finally:
            Connection.buffer_updated = buffer_updated  # type: ignore[method-assign]
    return received


async def cpu_s(cluster: Target, messages: int, *, filtered: bool, backlog: bool = False) -> float:
    """Return the CPU time of the nodes, while the messages are published and all consumer groups handle them."""
    assert cluster.local is not None
    async with corgi.connect(cluster.native) as mq, topic_for(mq, GROUPS, filtered=filtered) as topic:
        counts = [len(range(kind, messages, GROUPS)) if filtered else messages for kind in range(GROUPS)]
        workers = [work(mq, topic, kind, count) for kind, count in enumerate(counts)]
        before = _cpu_s(cluster.local)
        publishing = asyncio.create_task(publish(mq, topic, messages, GROUPS))
        if backlog:
            await publishing
        await asyncio.gather(*workers, publishing)
        return _cpu_s(cluster.local) - before


async def latencies_s(cluster: Target, *, filtered: bool) -> tuple[float, float]:
    """Return the p50 from publish to handler and that of a publish, for one message at a time."""
    started: asyncio.Queue[float] = asyncio.Queue()
    to_handler, to_receipt = [], []

    async def handle(_message: corgi.Delivered[bytes]) -> None:
        started.put_nowait(time.perf_counter())

    async with corgi.connect(cluster.native) as mq, topic_for(mq, 1, filtered=filtered) as topic:
        worker = asyncio.create_task(mq.run(handle, topic, group=group_of(topic, 0)))
        for number in range(PROBES):
            began = time.perf_counter()
            await mq.publish(topic, b"probe", key=b"%d" % number, headers={"kind": b"0"})
            to_receipt.append(time.perf_counter() - began)
            to_handler.append(await started.get() - began)
            await asyncio.sleep(0.01)
        worker.cancel()
        with suppress(asyncio.CancelledError):
            await worker
    return statistics.median(to_handler), statistics.median(to_receipt)


async def report_ratio(name: str, measure: Callable[..., Awaitable[float]], runs: int) -> None:
    pairs = [(await measure(filtered=True), await measure(filtered=False)) for _ in range(runs)]
    ratio = statistics.median([filtered / by_hand for filtered, by_hand in pairs])
    print(f"{name}: {ratio:.4f} ({', '.join(f'{filtered:.6g} / {by_hand:.6g}' for filtered, by_hand in pairs)})")


async def report_latency(cluster: Target, runs: int) -> None:
    rounds, details = [], []
    for _ in range(runs):
        filtered_s, _ = await latencies_s(cluster, filtered=True)
        plain_s, round_s = await latencies_s(cluster, filtered=False)
        rounds.append((filtered_s - plain_s) / round_s)
        details.append(f"({filtered_s * 1e3:.2f} - {plain_s * 1e3:.2f}) / {round_s * 1e3:.2f} ms")
    print(f"latency: {statistics.median(rounds):.2f} rounds ({', '.join(details)})")


async def main(cluster: Target, figures: Sequence[str], messages: int, runs: int) -> None:
    async with corgi.connect(cluster.native) as mq:
        if min([node.counters["feature_level"] for node in await mq.status()]) < levels.FILTERS:
            await mq.raise_level()
    if "bytes" in figures:
        await report_ratio("bytes", partial(received_bytes, cluster, messages), runs)
    if "cpu" in figures:
        await report_ratio("cpu", partial(cpu_s, cluster, messages), runs)
    if "backlog" in figures:
        await report_ratio("backlog", partial(cpu_s, cluster, messages, backlog=True), runs)
    if "latency" in figures:
        await report_latency(cluster, runs)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--messages", type=int, default=20_000)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=FIGURES, default=FIGURES)
    arguments = parser.parse_args()
    with target(TargetOptions()) as local:
        asyncio.run(main(local, arguments.only, arguments.messages, arguments.runs))
