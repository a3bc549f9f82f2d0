"""Benchmark of ``timers.list``: the time to its first page with few and with many pending timers."""

import asyncio
import random
import statistics
import time
from dataclasses import dataclass
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.corgi import Corgi, connect
from corgi.lab.bench.memory import resident_bytes
from corgi.lab.bench.target import Target, check_count, fresh_topic

SMALL_SHARE = 100  # the first measurement has one timer in this many
CONCURRENCY = 500  # publishes in flight
HEADER_CHUNK = 1_000  # a batch may have at most 2,000 different due times
SAMPLES = 9
PAGE = 100
DAY_MS = 86_400_000


@dataclass(frozen=True, slots=True)
class TimerListOptions:
    """With ``headers`` the timers are created by delay headers, which is faster but needs less memory per timer."""

    timers: int = 2_000_000
    partitions: int = 8
    headers: bool = False

    def check(self) -> None:
        """Raises CorgiError "invalid-argument"."""
        check_count("timers", self.timers, SMALL_SHARE, 10_000_000)
        check_count("partitions", self.partitions, 1, 10_000)


async def timer_list(target: Target, options: TimerListOptions) -> dict[str, Any]:
    """Run once. Return the median times in ms, their ratio and, for a local cluster, the largest node's memory."""
    options.check()
    chance, few = random.Random(1), options.timers // SMALL_SHARE
    async with connect(target.native, request_timeout="60s") as mq:
        topic, other = fresh_topic(), fresh_topic()
        await mq.topics.create(topic, partitions=options.partitions, delays=True)
        await mq.topics.create(other, partitions=options.partitions)
        for partition in range(options.partitions):
            await mq.publish(other, b"x", partition=partition, delay="60d")  # after all timers of the large topic
        await _store(mq, topic, few, chance, headers=options.headers)
        few_ms = await _first_page_ms(mq, topic, few)
        began = time.perf_counter()
        await _store(mq, topic, options.timers - few, chance, headers=options.headers)
        stored_per_s = round((options.timers - few) / (time.perf_counter() - began))
        many_ms = await _first_page_ms(mq, topic, options.timers)
        result = {
            "stored_per_s": stored_per_s,
            "few_ms": few_ms,
            "many_ms": many_ms,
            "ratio": round(many_ms / few_ms, 1),
            "other_topic_ms": await _first_page_ms(mq, other, options.partitions),
        }
        if target.local is not None:
            result["node_mb"] = round(max(resident_bytes(target.local)) / 1e6, 1)
        await mq.topics.delete(topic)
        await mq.topics.delete(other)
    return result


async def _store(mq: Corgi, topic: str, count: int, chance: random.Random, *, headers: bool) -> None:
    """Create ``count`` timers that are due at random times, 1 to 30 days from now."""
    now_ms = int(time.time() * 1000)
    # The times in a chunk differ, because the messages of one batch with the same time would share a timer.
    times = (now_ms + chance.randrange(DAY_MS, 30 * DAY_MS, HEADER_CHUNK) + n % HEADER_CHUNK for n in range(count))
    if headers:
        receipts = []
        for number, due_ms in enumerate(times, 1):
            receipts.append(mq.publish_nowait(topic, b"x", headers={"corgi-deliver-at": b"%d" % due_ms}))
            if number == count or not number % HEADER_CHUNK:
                while receipts:
                    await receipts.pop()
        return

    async def publish() -> None:
        for due_ms in times:
            await mq.publish(topic, b"x", deliver_at=due_ms)

    await asyncio.gather(*[publish() for _ in range(CONCURRENCY)])


async def _first_page_ms(mq: Corgi, topic: str, expected: int) -> float:
    samples = []
    for _ in range(SAMPLES):
        began = time.perf_counter()
        page = await mq.timers.list(topic, limit=PAGE)
        samples.append(time.perf_counter() - began)
        times = [timer.due for timer in page.next]
        if (page.total, len(times), times) != (expected, min(PAGE, expected), sorted(times)):
            raise CorgiError(
                "invariant-failed", f"a wrong page: {len(times)} of {page.total} timers, not of {expected}"
            )
    return round(statistics.median(samples) * 1000, 2)
