"""Benchmarks of whether one queue's cost depends on the others. Each compares two cases within one run."""

import asyncio
import os
import statistics
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.consume.delivered import Delivered
from corgi.client.corgi import Corgi, connect
from corgi.client.tasks import start_task
from corgi.lab.bench.memory import peak_resident_bytes
from corgi.lab.bench.target import Target, check_count, fresh_topic
from corgi.server.local import LocalCluster
from corgi.server.runtime import platform

GROUP = "bench"
CHUNK = 50_000  # messages generated at a time
SAMPLES = 51
ROUNDS = 5
LIMIT_S = 600.0
SMALL_VALUE = b"x" * 20
SPARSE_RATIO = 100


@dataclass(frozen=True, slots=True)
class IsolationOptions:
    """``backlog`` sets the size of every part; the defaults of the others are derived from it.

    Attributes:
        parts: The measurements to run, in this order. Empty means all.
        backlog: Messages of other keys in the large case of `backlog`. `readers`, `sparse` and `retries` use a tenth.
        readers: Readers of one queue each.
        busy: Busy queues, of 50 messages each, in `fairness`.
    """

    parts: tuple[str, ...] = ()
    backlog: int = 10_000_000
    readers: int = 10_000
    busy: int = 3_000

    def check(self) -> None:
        """Raises CorgiError "invalid-argument"."""
        check_count("backlog", self.backlog, 1_000, 1_000_000_000)
        check_count("readers", self.readers, 1, 50_000)
        check_count("busy", self.busy, 1, 1_000_000)
        for part in self.parts:
            if part not in PARTS:
                raise CorgiError("invalid-argument", f"there is no part {part!r}; choose from {', '.join(PARTS)}")


async def queue_isolation(target: Target, options: IsolationOptions) -> dict[str, Any]:
    """Run once. Return one object per part, each with the peak memory of the largest node so far."""
    options.check()
    local = target.require_local("this benchmark kills nodes and reads their memory")
    found: dict[str, Any] = {}
    for part in options.parts or PARTS:
        async with asyncio.timeout(LIMIT_S), connect(target.native) as mq:
            found[part] = await PARTS[part](mq, local, options)
            found[part]["node_mb"] = round(max(peak_resident_bytes(local)) / 1e6)
            for topic in await mq.topics.list():
                await mq.topics.delete(topic.name)
    return found


async def _topic(mq: Corgi, beside: str = "") -> str:
    name = fresh_topic()
    await mq.topics.create(name, partitions=1, queues=True, colocate_with=beside)
    return name


async def _fill(mq: Corgi, topic: str, count: int, key: Callable[[int], bytes], value: bytes = SMALL_VALUE) -> float:
    """Publish ``count`` messages, wait until they are indexed, and return the seconds spent publishing."""
    seconds = 0.0
    for first in range(0, count, CHUNK):
        items = [(key(number), value) for number in range(first, min(first + CHUNK, count))]
        began = time.perf_counter()
        await mq.publish_many(topic, items)
        seconds += time.perf_counter() - began
    await mq.queues.describe(topic, b"none", group=GROUP)
    return seconds


def _other_key(number: int) -> bytes:
    return b"user-%d" % (number % 99_991)


async def _timed(call: Awaitable[object]) -> float:
    began = time.perf_counter()
    await call
    return time.perf_counter() - began


async def _first_message(mq: Corgi, topic: str, key: bytes) -> float:
    began = time.perf_counter()
    async with mq.queue(topic, key, group=GROUP) as queue:
        message = await anext(queue)
        seconds = time.perf_counter() - began
        message.ack()
    return seconds


def _ms(seconds: list[float]) -> float:
    return round(statistics.median(seconds) * 1000, 2)


async def _leader_changes(mq: Corgi) -> int:
    return round(sum(reply.counters.get("takeovers", 0) for reply in await mq.status()))


async def _backlog(mq: Corgi, local: LocalCluster, options: IsolationOptions) -> dict[str, Any]:
    """The first message of a new key after a backlog and after a tenth of it, before and after a leader is killed."""
    small = await _topic(mq)
    large = await _topic(mq, small)
    for topic, count in ((small, options.backlog // 10), (large, options.backlog)):
        await _fill(mq, topic, count, _other_key)
    warm: dict[str, list[float]] = {small: [], large: []}
    cold: dict[str, list[float]] = {small: [], large: []}
    publishes = []
    for number in range(SAMPLES):
        for topic in (small, large):
            publishes.append(await _timed(mq.publish(topic, SMALL_VALUE, key=b"new-%d" % number)))
            warm[topic].append(await _first_message(mq, topic, b"new-%d" % number))
    listings = [await _timed(mq.queues.list(large, group=GROUP)) for _ in range(ROUNDS)]
    estimate = await mq.queues.list(large, group=GROUP)
    began = time.perf_counter()
    total = (await mq.queues.list(large, group=GROUP, exact=True)).total
    exact_s, peak = time.perf_counter() - began, max(peak_resident_bytes(local))
    for number in range(ROUNDS):
        for topic in (small, large):
            await mq.publish(topic, SMALL_VALUE, key=b"cold-%d" % number)
            leader = (await mq.topics.describe(topic)).partitions[0].leader
            local.kill(leader)
            cold[topic].append(await _first_message(mq, topic, b"cold-%d" % number))
            await asyncio.to_thread(local.start_nodes, [node for node in local.nodes if node.node == leader])
            await asyncio.sleep(1)
    return {
        "publish_ms": _ms(publishes),
        "first_message_ms": {"tenth": _ms(warm[small]), "whole": _ms(warm[large])},
        "first_message_ratio": round(_ms(warm[large]) / _ms(warm[small]), 2),
        "first_message_per_publish": round(_ms(warm[large]) / _ms(publishes), 2),
        "after_kill_ms": {"tenth": _ms(cold[small]), "whole": _ms(cold[large])},
        "after_kill_ratio": round(_ms(cold[large]) / _ms(cold[small]), 2),
        "list_ms": _ms(listings),
        "list_total_error": round(abs(estimate.total / total - 1), 4),
        "exact_list_ms": _ms([exact_s]),
        "node_mb_before_kills": round(peak / 1e6),
    }


async def _fairness(mq: Corgi, _local: LocalCluster, options: IsolationOptions) -> dict[str, Any]:
    """How many rounds of the busy queues are handled before a new key's only message."""
    topic = await _topic(mq)
    await _fill(mq, topic, 50 * options.busy, lambda number: b"user-%d" % (number % options.busy))
    handled, stop = 0, asyncio.Event()
    published: dict[bytes, int] = {b"before": 0}
    waited: dict[bytes, int] = {}
    await mq.publish(topic, SMALL_VALUE, key=b"before")

    async def handle(message: Delivered[bytes]) -> None:
        nonlocal handled
        handled += 1
        if handled == 5 * options.busy:
            await mq.publish(topic, SMALL_VALUE, key=b"during")
            published[b"during"] = handled
        if message.key in (b"before", b"during"):
            waited[message.key] = handled - published.get(message.key, handled)
        if len(waited) == 2:
            stop.set()

    await mq.run(handle, topic, group=GROUP, stop=stop)
    return {f"rounds_published_{key.decode()}": round(count / options.busy, 2) for key, count in waited.items()}


async def _readers(mq: Corgi, local: LocalCluster, options: IsolationOptions) -> dict[str, Any]:
    """Attaching many readers to an empty and to a full topic, and publishing to other keys while they are idle."""
    empty = await _topic(mq)
    full, unread = await _topic(mq, empty), await _topic(mq, empty)
    count = options.backlog // 10
    for topic in (full, unread):
        await _fill(mq, topic, count, _other_key)
    changes = await _leader_changes(mq)
    seconds: dict[str, list[float]] = {empty: [], full: []}
    publishing: dict[str, list[float]] = {full: [], unread: []}
    for round_, topic in enumerate([empty, full] * 3):
        async with connect(local.native) as client, AsyncExitStack() as stack:
            readers = [client.queue(topic, b"reader-%d" % n, group=GROUP) for n in range(options.readers)]
            for reader in readers:
                stack.push_async_callback(reader.close)
            seconds[topic].append(await _timed(asyncio.gather(*[reader.ready() for reader in readers])))
            for name in [full, unread] * ROUNDS if round_ == 5 else ():
                publishing[name].append(await _fill(mq, name, count // 10, _other_key))
    return {
        "attach_ms": {"empty": _ms(seconds[empty]), "full": _ms(seconds[full])},
        "attach_ratio": round(_ms(seconds[full]) / _ms(seconds[empty]), 2),
        "leader_changes": await _leader_changes(mq) - changes,
        "publish_ratio": round(_ms(publishing[full]) / _ms(publishing[unread]), 2),
    }


async def _sparse(mq: Corgi, local: LocalCluster, options: IsolationOptions) -> dict[str, Any]:
    """Reading a queue of 1 KiB messages that has its partition to itself, and one that is 1 % of its partition."""
    dense = await _topic(mq)
    sparse = await _topic(mq, dense)
    length, value = max(options.backlog // 10 // SPARSE_RATIO, 1), os.urandom(1024)
    await _fill(mq, dense, length, lambda _: b"hot", value)
    await _fill(mq, sparse, length * SPARSE_RATIO, lambda n: _other_key(n) if n % SPARSE_RATIO else b"hot", value)

    async def read(topic: str, group: str) -> None:
        async with mq.queue(topic, b"hot", group=group) as queue:
            for _ in range(length):
                (await anext(queue)).ack()

    found: dict[str, Any] = {}
    for cache, rounds in (("first", 1), ("warm", ROUNDS), ("cold", ROUNDS)):
        seconds: dict[str, list[float]] = {dense: [], sparse: []}
        for number in range(rounds):
            for topic in (dense, sparse):
                if cache == "cold":
                    await asyncio.to_thread(_evict_page_cache, local)
                seconds[topic].append(await _timed(read(topic, f"{cache}-{number}")))
        found[f"{cache}_dense_per_s"] = round(length / statistics.median(seconds[dense]))
        found[f"{cache}_ratio"] = round(_ms(seconds[dense]) / _ms(seconds[sparse]), 2)
    return found


def _evict_page_cache(local: LocalCluster) -> None:
    for path in local.options.folder.rglob("*"):
        with suppress(OSError), path.open("rb") as file:
            platform.sync_data(file.fileno())
            platform.advise(file.fileno(), 0, 0, "DONTNEED")


async def _retries(mq: Corgi, local: LocalCluster, options: IsolationOptions) -> dict[str, Any]:
    """How soon a healthy key is served while a tenth of the backlog waits for a retry, also under a new leader."""
    topic, count = await _topic(mq), options.backlog // 10
    await _fill(mq, topic, count, lambda number: b"failing-%d" % number)
    failures, stop, changes = 0, asyncio.Event(), await _leader_changes(mq)
    served: asyncio.Queue[None] = asyncio.Queue()

    async def handle(message: Delivered[bytes]) -> None:
        nonlocal failures
        if message.key != b"healthy":
            failures += 1
            message.retry(after="1h")
        if message.key == b"healthy" or failures == count:
            served.put_nowait(None)

    async def serve_one() -> None:
        await mq.publish(topic, SMALL_VALUE, key=b"healthy")
        await served.get()

    worker = start_task(mq.run(handle, topic, group=GROUP, concurrency=500, stop=stop))
    try:
        failing_s = await _timed(served.get())
        healthy = [await _timed(serve_one()) for _ in range(SAMPLES)]
        changes, peak = await _leader_changes(mq) - changes, max(peak_resident_bytes(local))
        leader = (await mq.topics.describe(topic)).partitions[0].leader
        local.kill(leader)
        after_kill = await _timed(serve_one())
        await asyncio.to_thread(local.start_nodes, [node for node in local.nodes if node.node == leader])
    finally:
        stop.set()
        await worker
    return {
        "failed_per_s": round(count / failing_s),
        "healthy_ms": _ms(healthy),
        "after_kill_ms": _ms([after_kill]),
        "retried_early": failures - count,
        "leader_changes": changes,
        "node_mb_before_kills": round(peak / 1e6),
    }


PARTS: dict[str, Callable[[Corgi, LocalCluster, IsolationOptions], Awaitable[dict[str, Any]]]] = {
    "fairness": _fairness,
    "readers": _readers,
    "sparse": _sparse,
    "backlog": _backlog,
    "retries": _retries,
}
