"""Benchmark of delayed messages: their lateness, and whether any is early, duplicated or lost."""

import asyncio
import time
from collections import Counter
from dataclasses import dataclass
from typing import Any

from corgi.client.corgi import Corgi, connect
from corgi.client.tasks import start_task
from corgi.lab.bench.histogram import Histogram
from corgi.lab.bench.memory import resident_bytes
from corgi.lab.bench.target import Target, check_count, fresh_topic

CONCURRENCY = 500  # concurrent publishes
LIMIT_S = 60.0  # how long to wait after the last due time


@dataclass(frozen=True, slots=True)
class DelaysOptions:
    """``timers`` become due at ``rate`` per second, starting ``ahead_s`` after the first is stored.

    With ``kill``, a leader is killed halfway through.
    """

    timers: int = 10_000
    rate: float = 1_000.0
    ahead_s: float = 15.0
    partitions: int = 8
    kill: bool = False

    def check(self) -> None:
        """Raises CorgiError "invalid-argument"."""
        check_count("timers", self.timers, 1, 10_000_000)
        check_count("rate", self.rate, 1, 10_000_000)
        check_count("ahead", self.ahead_s, 0.1, 86_400)
        check_count("partitions", self.partitions, 1, 10_000)


async def delays(target: Target, options: DelaysOptions) -> dict[str, Any]:
    """Run once. Return "stored_per_s", "late", "early", "lost", "doubled" and, if local, "bytes_per_timer"."""
    options.check()
    found: dict[str, Any] = {}
    async with connect(target.native) as mq, connect(target.native) as reader:
        topic = fresh_topic()
        await mq.topics.create(topic, partitions=options.partitions)
        before = resident_bytes(target.local) if target.local is not None else ()
        began = time.time()
        due_ms = [int((began + options.ahead_s + n / options.rate) * 1000) for n in range(options.timers)]
        await _store(mq, topic, due_ms)
        found["stored_per_s"] = round(options.timers / (time.time() - began))
        if target.local is not None:
            grown = [after - then for after, then in zip(resident_bytes(target.local), before, strict=True)]
            found["bytes_per_timer"] = round(max(grown) / options.timers)
        late, seen = Histogram(), Counter[int]()
        reading = start_task(_read(reader, topic, due_ms, late, seen))
        killed = []
        if options.kill and target.local is not None:
            await asyncio.sleep(max(0.0, (due_ms[0] + due_ms[-1]) / 2000 - time.time()))
            leader = (await mq.topics.describe(topic)).partitions[0].leader
            await asyncio.to_thread(target.local.kill, leader)
            killed.append(target.local.node(leader))
        await asyncio.wait((reading,), timeout=max(0.0, due_ms[-1] / 1000 - time.time()) + LIMIT_S)
        reading.cancel()
        if target.local is not None:
            await asyncio.to_thread(target.local.start_nodes, killed)
    found["late"] = late.summary()._asdict()
    found["early"] = seen[-1]
    del seen[-1]
    found["lost"] = options.timers - len(seen)
    found["doubled"] = sum(count > 1 for count in seen.values())
    return found


async def _store(mq: Corgi, topic: str, due_ms: list[int]) -> None:
    numbers = iter(enumerate(due_ms))

    async def some() -> None:
        for number, when_ms in numbers:
            await mq.publish(topic, b"%d" % number, key=b"%d" % number, deliver_at=when_ms)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(CONCURRENCY):
            tasks.create_task(some())


async def _read(mq: Corgi, topic: str, due_ms: list[int], late: Histogram, seen: Counter[int]) -> None:
    """Read until every message has arrived. ``seen[-1]`` counts the early ones."""
    async for message in mq.subscribe(topic, start="earliest"):
        now_ms = time.time() * 1000
        number = int(message.value or b"0")
        seen[number] += 1
        seen[-1] += now_ms < due_ms[number]
        late.record((now_ms - due_ms[number]) / 1000)
        if len(seen) > len(due_ms):
            return
