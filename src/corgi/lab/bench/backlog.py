"""Benchmarks of backlog consumption, and of head-of-line blocking by one key.

Throughput is timed from the first message to the last, in one process, in three ways: batches from a plain
subscription, batches from a consumer group that commits, and a handler called for each message.

The blocking benchmark handles the same messages twice in a row, with and without one key whose handler does not return.
Each run measures throughput on a backlog, and then the latency of messages published at a fixed rate, from their due
time to the start of their handler. Messages of the blocked key are not counted, but must all arrive at the end.
"""

import asyncio
import gc
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.corgi import Corgi, connect
from corgi.client.messages import Message
from corgi.client.tasks import start_task
from corgi.lab.bench.audit import audit
from corgi.lab.bench.histogram import Histogram
from corgi.lab.bench.pace import schedule
from corgi.lab.bench.target import Target, check_count, fresh_topic, median_of
from corgi.lab.bench.values import SIZE_MIN, Stamps, read_stamp

PATIENCE_S = 120.0
PUBLISHED_AT_ONCE = 20_000
WAYS = ("stream", "group", "handlers")


@dataclass(frozen=True, slots=True)
class BacklogOptions:
    """``size`` is in bytes per value. ``blocked_s`` and ``rate`` apply only to ``blocked_key``."""

    records: int = 300_000
    size: int = 100
    partitions: int = 8
    keys: int = 10_000
    concurrency: int = 512
    blocked_s: float = 0.0
    rate: float = 1_000.0
    pairs: int = 1

    def check(self) -> None:
        """Raises CorgiError "invalid-argument"."""
        check_count("records", self.records, 10, 100_000_000)
        check_count("size", self.size, SIZE_MIN, 8 << 20)
        check_count("partitions", self.partitions, 1, 10_000)
        check_count("keys", self.keys, 2, 10_000_000)
        check_count("concurrency", self.concurrency, 2, 100_000)
        check_count("blocked", self.blocked_s, 0, 86_400)
        check_count("rate", self.rate, 1, 1_000_000)
        check_count("pairs", self.pairs, 1, 100)


async def backlog(target: Target, options: BacklogOptions) -> dict[str, Any]:
    """Return {"stream_per_s", "group_per_s", "handlers_per_s", "lost", "duplicated"}."""
    options.check()
    async with connect(target.native) as mq:
        topic = fresh_topic()
        await mq.topics.create(topic, partitions=options.partitions)
        try:
            await _fill(mq, topic, options)
            gc.freeze()
            figures: dict[str, Any] = {}
            lost = duplicated = 0
            for way, take in zip(WAYS, (_stream, _group, _handlers), strict=True):
                count = _Count(options)
                async with asyncio.timeout(PATIENCE_S):
                    await take(mq, topic, count, options)
                figures[f"{way}_per_s"] = round(options.records / count.seconds)
                lost += options.records - count.distinct
                duplicated += count.taken - count.distinct
            return {**figures, "lost": lost, "duplicated": duplicated}
        except TimeoutError:
            raise CorgiError("timeout", f"the backlog was not consumed in {PATIENCE_S:.0f} s") from None
        finally:
            gc.unfreeze()
            await mq.topics.delete(topic)


async def blocked_key(target: Target, options: BacklogOptions) -> dict[str, Any]:
    """Run pairs of free and blocked runs.

    Returns "free" and "blocked" (medians of {"records_per_s", "latency"}), "throughput_ratio" and "p50_ratio" (medians
    of blocked / free), "throughput_ratios", "p50_ratios", "lost", "duplicated" and "reordered".
    """
    options.check()
    pairs: list[dict[str, dict[str, Any]]] = []
    for number in range(options.pairs):
        kinds = ("free", "blocked") if number % 2 == 0 else ("blocked", "free")
        pairs.append({kind: await _run(target, options, blocked=kind == "blocked") for kind in kinds})
    throughputs = [_ratio(pair, lambda run: run["records_per_s"]) for pair in pairs]
    p50s = [_ratio(pair, lambda run: run["latency"]["p50_ms"]) for pair in pairs]
    runs = [run for pair in pairs for run in pair.values()]
    return {
        **{kind: median_of([_shown(pair[kind]) for pair in pairs]) for kind in ("free", "blocked")},
        "throughput_ratio": round(statistics.median(throughputs), 3),
        "p50_ratio": round(statistics.median(p50s), 3),
        "throughput_ratios": sorted(throughputs),
        "p50_ratios": sorted(p50s),
        **{key: sum(run[key] for run in runs) for key in ("lost", "duplicated", "reordered")},
    }


def _ratio(pair: dict[str, dict[str, Any]], figure: Callable[[dict[str, Any]], float]) -> float:
    return round(figure(pair["blocked"]) / max(figure(pair["free"]), 0.001), 3)


def _shown(run: dict[str, Any]) -> dict[str, Any]:
    return {key: run[key] for key in ("records_per_s", "latency")}


class _Count:
    """Counts received and distinct messages, timing from the first one."""

    def __init__(self, options: BacklogOptions) -> None:
        self.taken = 0
        self.distinct = 0
        self.all = asyncio.Event()
        self._wanted = options.records
        self._seen: dict[int, set[int]] = {partition: set() for partition in range(options.partitions)}
        self._began = self._ended = 0.0

    @property
    def seconds(self) -> float:
        return max(self._ended - self._began, 1e-9)

    def batch(self, messages: Sequence[Any]) -> None:
        """Count a batch, which comes from one partition."""
        if not self.taken:
            self._began = time.perf_counter()
        seen = self._seen[messages[0].partition]
        before = len(seen)
        seen.update([message.offset for message in messages])
        self._add(len(messages), len(seen) - before)

    def one(self, message: Any) -> None:
        if not self.taken:
            self._began = time.perf_counter()
        seen = self._seen[message.partition]
        before = len(seen)
        seen.add(message.offset)
        self._add(1, len(seen) - before)

    def _add(self, taken: int, distinct: int) -> None:
        self.taken += taken
        self.distinct += distinct
        if self.distinct >= self._wanted:
            self._ended = time.perf_counter()
            self.all.set()


async def _fill(mq: Corgi, topic: str, options: BacklogOptions) -> None:
    stamps = Stamps(options.size)
    for first in range(0, options.records, PUBLISHED_AT_ONCE):
        numbers = range(first, min(first + PUBLISHED_AT_ONCE, options.records))
        await mq.publish_many(topic, [Message(key=_key(n, options), value=stamps.value(n, 0.0)) for n in numbers])


async def _stream(mq: Corgi, topic: str, count: _Count, options: BacklogOptions) -> None:
    async with mq.subscribe(topic, start="earliest") as subscription:
        await _take(subscription.batches(), count)


async def _group(mq: Corgi, topic: str, count: _Count, options: BacklogOptions) -> None:
    async with mq.subscribe(topic, group=f"{topic}-batches", start="earliest") as subscription:
        await _take(subscription.batches(), count, lambda batch: batch.ack())


async def _take(batches: AsyncIterator[Any], count: _Count, settle: Callable[[Any], None] = lambda _: None) -> None:
    async for batch in batches:
        count.batch(batch)
        settle(batch)
        if count.all.is_set():
            return


async def _handlers(mq: Corgi, topic: str, count: _Count, options: BacklogOptions) -> None:
    async def handler(message: Any) -> None:
        count.one(message)

    group, concurrency = f"{topic}-handlers", options.concurrency
    await mq.run(handler, topic, group=group, concurrency=concurrency, start="earliest", stop=count.all)


def _key(number: int, options: BacklogOptions) -> bytes:
    return b"key-%d" % (number % options.keys)


async def _run(target: Target, options: BacklogOptions, *, blocked: bool) -> dict[str, Any]:
    async with connect(target.native) as mq:
        topic = fresh_topic()
        await mq.topics.create(topic, partitions=options.partitions)
        try:
            await _fill(mq, topic, options)
            return await Handled(mq, topic, options, blocked=blocked).measure()
        finally:
            await mq.topics.delete(topic)


class Handled:
    """One run of handlers, in which one key may be blocked until ``measure`` releases it."""

    def __init__(self, mq: Corgi, topic: str, options: BacklogOptions, *, blocked: bool) -> None:
        self._mq = mq
        self._topic = topic
        self._options = options
        self._slow = _key(0, options)  # excluded from the figures of both kinds of run
        self._go = asyncio.Event()
        self._stop = asyncio.Event()
        self._reached = asyncio.Event()
        self._came: list[tuple[bytes, int]] = []  # key and number, in arrival order
        self._known: set[int] = set()
        self._others = self._mine = 0
        self._enough: Callable[[], bool] = lambda: False
        self._latency: Histogram | None = None
        self._began = 0.0
        if not blocked:
            self._go.set()

    async def measure(self) -> dict[str, Any]:
        options = self._options
        paced = int(options.rate * options.blocked_s)
        total = options.records + paced
        running = start_task(self._work())
        try:
            await self._until(lambda: self._others >= self._counted(options.records), running)
            seconds = time.perf_counter() - self._began
            self._latency = latency = Histogram()
            stamps, pending = Stamps(options.size), []
            async for number, due_s in schedule(options.rate, paced):
                n = options.records + number
                value = stamps.value(n, due_s)
                pending.append(self._mq.publish_nowait(self._topic, value, key=_key(n, options)))
            for receipt in pending:
                await receipt
            await self._until(lambda: self._others >= self._counted(total), running)
            self._latency = None
            self._go.set()
            await self._until(lambda: self._others + self._mine >= total, running)
        finally:
            self._stop.set()
            await asyncio.wait((running,), timeout=PATIENCE_S)
        verdict = audit(((_key(number, options), number) for number in range(total)), self._came)
        return {
            "records_per_s": round(self._counted(options.records) / seconds),
            "latency": latency.summary()._asdict(),
            "lost": verdict.lost,
            "duplicated": verdict.duplicated,
            "reordered": verdict.reordered,
        }

    def _counted(self, total: int) -> int:
        """Return how many of the first ``total`` messages have other keys."""
        return total - (total + self._options.keys - 1) // self._options.keys

    async def _work(self) -> None:
        handler: Callable[[Any], Awaitable[None]] = self._handle
        options = self._options
        await self._mq.run(
            handler, self._topic, group=self._topic, concurrency=options.concurrency, start="earliest", stop=self._stop
        )

    async def _handle(self, message: Any) -> None:
        now = time.monotonic()
        if not self._began:
            self._began = time.perf_counter()
        key: bytes = message.key
        number, due_s = read_stamp(message.value)
        if key == self._slow:
            await self._go.wait()
            self._mine += self._first_time(key, number)
        else:
            self._others += self._first_time(key, number)
            if self._latency is not None and due_s:
                self._latency.record(now - due_s)
        if self._enough():
            self._reached.set()

    def _first_time(self, key: bytes, number: int) -> int:
        """Record a message. Return 1 if it is new, or 0 for a duplicate."""
        self._came.append((key, number))
        known = len(self._known)
        self._known.add(number)
        return len(self._known) - known

    async def _until(self, enough: Callable[[], bool], running: asyncio.Task[None]) -> None:
        """Wait until ``enough`` returns true. Raises CorgiError "timeout"."""
        self._enough = enough
        self._reached.clear()
        if enough():
            return
        waiting = start_task(self._reached.wait())
        done, _ = await asyncio.wait((waiting, running), timeout=PATIENCE_S, return_when=asyncio.FIRST_COMPLETED)
        if waiting not in done:
            waiting.cancel()
            if running in done:
                running.result()
            raise CorgiError("timeout", f"the messages were not all handled within {PATIENCE_S:.0f} s")
