"""Benchmark of a topic with very many queues.

It measures publish throughput, memory per queue, time to a queue's first message, recovery after all nodes are killed,
and the effect of always-failing queues and of one very long queue on the others.
"""

import asyncio
import logging
import random
import sys
import time
from dataclasses import dataclass, replace
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.consume.delivered import Delivered
from corgi.client.corgi import Corgi, connect
from corgi.client.tasks import start_task
from corgi.lab.bench.echo import line_of
from corgi.lab.bench.histogram import Histogram
from corgi.lab.bench.memory import resident_bytes
from corgi.lab.bench.target import Target, check_count, fresh_topic
from corgi.lab.bench.values import SIZE_MIN, make_values

GROUP = "bench"
STAR_READER = "corgi.lab.bench.star_reader"
CHUNK = 100_000  # records held in memory at once
ATTACHES_UNTIMED = 20  # warm-up reads, excluded from the latency
FAILING = b"failing-"
LIMIT_S = 300.0


@dataclass(frozen=True, slots=True)
class QueuesOptions:
    """Options of the queues benchmark.

    ``queues`` queues get one message of ``size`` bytes each, and ``attaches`` of them are read sequentially. Handlers
    process ``handled`` messages, with and without ``failing`` queues that always fail. The hot queue has ``star``
    messages, interleaved with ten times as many for other queues.
    """

    queues: int = 1_000_000
    size: int = 100
    partitions: int = 8
    attaches: int = 500
    handled: int = 100_000
    failing: int = 1_000
    star: int = 100_000

    def check(self) -> None:
        """Raises CorgiError "invalid-argument"."""
        check_count("queues", self.queues, 1, 100_000_000)
        check_count("size", self.size, SIZE_MIN, 1 << 20)
        check_count("partitions", self.partitions, 1, 10_000)
        check_count("attaches", self.attaches, 1, min(self.queues, 1_000_000))
        check_count("handled", self.handled, 1, 10_000_000)
        check_count("failing", self.failing, 1, 100_000)
        check_count("star", self.star, 1, 10_000_000)


async def queues(target: Target, options: QueuesOptions) -> dict[str, Any]:
    """Run the benchmark once and return its results.

    The keys are "ordinary_per_s", "published_per_s", "ratio", "first_message", "handled_per_s", "beside_failing" and
    "star". With a local cluster, there are also "bytes_per_queue", "serves_after_s" and "all_after_s".
    """
    options.check()
    local = target.local
    found: dict[str, Any] = {}
    async with connect(target.native) as mq:
        found["ordinary_per_s"] = await _publish(mq, await _topic(mq, options, queues=False), options)
        before = resident_bytes(local) if local is not None else ()
        topic = await _topic(mq, options, queues=True)
        found["published_per_s"] = await _publish(mq, topic, options)
        found["ratio"] = round(found["published_per_s"] / found["ordinary_per_s"], 2)
        found["first_message"] = (await _attach(mq, topic, options)).summary()._asdict()
        if local is not None:
            grown = [after - then for after, then in zip(resident_bytes(local), before, strict=True)]
            found["bytes_per_queue"] = round(max(grown) / options.queues)
    if local is not None:
        for node in local.nodes:
            local.kill(node.node)
        began = time.perf_counter()
        await asyncio.to_thread(local.start_nodes, local.nodes)
        async with connect(target.native) as mq:
            await _first(mq, topic, _key(options.queues - 1))
            found["serves_after_s"] = round(time.perf_counter() - began, 2)
            await _all(mq, topic, options.queues - options.attaches - 1)
            found["all_after_s"] = round(time.perf_counter() - began, 2)
    async with connect(target.native) as mq:
        alone = await _handle(mq, options, failing=0)
        found["handled_per_s"] = round(alone)
        found["beside_failing"] = round(await _handle(mq, options, failing=options.failing) / alone, 2)
        found["star"] = await _star(mq, target.native, options)
    return found


def _key(number: int) -> bytes:
    return b"user-%d" % number


async def _topic(mq: Corgi, options: QueuesOptions, *, queues: bool) -> str:
    name = fresh_topic()
    await mq.topics.create(name, partitions=options.partitions, queues=queues)
    return name


async def _publish(mq: Corgi, topic: str, options: QueuesOptions) -> int:
    """Publish one message to each queue, in random order. Return messages per second."""
    numbers = list(range(options.queues))
    random.Random(1).shuffle(numbers)
    seconds = 0.0
    for first in range(0, len(numbers), CHUNK):
        some = numbers[first : first + CHUNK]
        items = list(zip(map(_key, some), make_values(len(some), options.size, seed=first), strict=True))
        began = time.perf_counter()
        await mq.publish_many(topic, items)
        seconds += time.perf_counter() - began
    return round(options.queues / seconds)


async def _attach(mq: Corgi, topic: str, options: QueuesOptions) -> Histogram:
    """Measure the latency from opening a queue to its first message."""
    latency = Histogram()
    for number in range(min(ATTACHES_UNTIMED, options.attaches)):
        await _first(mq, topic, _key(number))
    for number in range(ATTACHES_UNTIMED, options.attaches):
        latency.record(await _first(mq, topic, _key(number)))
    return latency


async def _first(mq: Corgi, topic: str, key: bytes) -> float:
    began = time.perf_counter()
    async with asyncio.timeout(LIMIT_S), mq.queue(topic, key, group=GROUP) as queue:
        message = await anext(queue)
        seconds = time.perf_counter() - began
        message.ack()
    return seconds


async def _all(mq: Corgi, topic: str, expected: int) -> None:
    """Wait for an exact count of the queues. Raises "invariant-failed" if it is not ``expected``."""
    total = (await mq.queues.list(topic, group=GROUP, limit=1, exact=True)).total
    if total != expected:
        raise CorgiError("invariant-failed", f"{total} queues have a message, expected {expected}")


async def _handle(mq: Corgi, options: QueuesOptions, failing: int) -> float:
    """Return the handler throughput of the healthy queues, in messages per second."""
    topic = await _topic(mq, options, queues=True)
    items = [(FAILING + b"%d" % number, b"x") for number in range(failing)]
    items += [(_key(number % 10_000), b"x" * options.size) for number in range(options.handled)]
    await mq.publish_many(topic, items)
    left, stop = options.handled, asyncio.Event()
    logging.getLogger("corgi.client").addFilter(lambda record: not record.exc_info)  # the failures are deliberate

    async def handle(message: Delivered[bytes]) -> None:
        nonlocal left
        if message.key is not None and message.key.startswith(FAILING):
            raise ValueError("as always")
        left -= 1
        if not left:
            stop.set()

    began = time.perf_counter()
    async with asyncio.timeout(LIMIT_S):
        await mq.run(handle, topic, group=GROUP, concurrency=500, attempts=1_000, stop=stop)
    return options.handled / (time.perf_counter() - began)


async def _star(mq: Corgi, servers: str, options: QueuesOptions) -> dict[str, Any]:
    """Measure the read rate of one hot queue, and the first-message latency of others with and without that reader."""
    topic = await _topic(mq, options, queues=True)
    others = min(options.star, options.queues)
    for first in range(0, options.star, CHUNK // 10):
        values = make_values(min(CHUNK // 10, options.star - first), options.size, seed=first)
        items = [
            item
            for at, value in enumerate(values, first)
            for item in ((b"star", value), *[(_key((at * 10 + other) % others), value) for other in range(10)])
        ]
        await mq.publish_many(topic, items)
    options = replace(options, attaches=min(options.attaches, others))
    alone = await _attach(mq, topic, options)
    words = (servers, topic, "star", GROUP, str(options.star))
    reader = await asyncio.create_subprocess_exec(
        sys.executable, "-m", STAR_READER, *words, stdout=asyncio.subprocess.PIPE
    )
    await line_of(reader)  # the reader has received its first message
    reading = start_task(line_of(reader))
    beside = Histogram()
    while not reading.done():
        beside.record(await _first(mq, topic, _key(random.Random(beside.count).randrange(others))))
    seconds = float(await reading)
    await reader.wait()
    return {
        "read_per_s": round(options.star / seconds),
        "first_message_alone": alone.summary()._asdict(),
        "first_message_beside": beside.summary()._asdict(),
    }
