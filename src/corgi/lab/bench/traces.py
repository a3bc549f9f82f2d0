"""The latency of traces when the history is full."""

import asyncio
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.settlements import Cause
from corgi.client.corgi import Corgi, connect
from corgi.client.transport.requests import ask_for
from corgi.lab.bench.histogram import Histogram
from corgi.lab.bench.target import Target, check_count, fresh_topic
from corgi.lab.bench.values import make_values
from corgi.wire.queue_messages import SettleMessages, SettleMessagesReply

GROUP = "bench"
MESSAGES_PER_KEY = 5
CHUNK = 50_000  # messages published at a time
SETTLED_AT_ONCE = 500


@dataclass(frozen=True, slots=True)
class TracesOptions:
    """Of ``messages``, ``settlements`` are acknowledged one by one. The default overfills a history of 16 MiB."""

    messages: int = 1_000_000
    settlements: int = 160_000
    size: int = 100
    traces: int = 100

    def check(self) -> None:
        """Raise CorgiError "invalid-argument" if an option is out of range."""
        check_count("messages", self.messages, MESSAGES_PER_KEY, 100_000_000)
        check_count("settlements", self.settlements, 1, self.messages)
        check_count("size", self.size, 1, 100_000)
        check_count("traces", self.traces, 1, 100_000)


async def traces(target: Target, options: TracesOptions) -> dict[str, Any]:
    """Run the benchmark once, and return the figures that ``corgi bench traces`` documents."""
    options.check()
    chance = random.Random(0)
    settled = chance.sample(range(options.messages), options.settlements)  # scattered, as fair dispatch leaves them
    sample = chance.choices(settled[len(settled) // 2 :], k=options.traces)  # their records are still in the history
    async with connect(target.native) as mq:
        topic, plain = fresh_topic(), fresh_topic()
        for name in (topic, plain):
            await mq.topics.create(name, partitions=1, queues=name == topic)
            await _publish(mq, name, options)
        found: dict[str, Any] = {"without_history": await _measure(mq, topic, sample, options, expected="published")}
        await _settle(mq, topic, settled)
        found["history_full"] = bool((await mq.trace(topic, at=(0, 0)))[0].history_start_ms)
        found |= await _measure(mq, topic, sample, options)
        found["ratio"] = round(found["by_offset"]["p50_ms"] / found["without_history"]["by_offset"]["p50_ms"], 2)
        began = time.perf_counter()
        await mq.trace(plain, key=_key(0, options), since="30d")
        found["plain_scan_per_s"] = round(options.messages / (time.perf_counter() - began))
        if target.local is not None:
            leader = (await mq.topics.describe(topic)).partitions[0].leader
            await asyncio.to_thread(target.local.kill, leader)
            await mq.publish(topic, b"", key="wait for the next leader")
            found["after_failover"] = await _measure(mq, topic, sample, options)
            await asyncio.to_thread(target.local.start_nodes, [target.local.node(leader)])
    return found


def _key(offset: int, options: TracesOptions) -> bytes:
    return b"key-%09d" % (offset % (options.messages // MESSAGES_PER_KEY))


async def _publish(mq: Corgi, topic: str, options: TracesOptions) -> None:
    for first in range(0, options.messages, CHUNK):
        values = make_values(min(CHUNK, options.messages - first), options.size, seed=first)
        items = [(_key(offset, options), value) for offset, value in enumerate(values, first)]
        await mq.publish_many(topic, items)


async def _settle(mq: Corgi, topic: str, offsets: Sequence[int]) -> None:
    """Write one settlement per message. A consumer would batch them, and would take far longer to fill the history."""
    described, remaining = await mq.topics.describe(topic), iter(offsets)

    async def some() -> None:
        for offset in remaining:
            request = SettleMessages(
                TopicId(described.id), 0, GROUP, (Offset(offset),), worker="bench-worker", cause=Cause.CONSUMER
            )
            await ask_for(mq._shell, request, SettleMessagesReply, group=described.partitions[0].group)

    await asyncio.gather(*[some() for _ in range(SETTLED_AT_ONCE)])


async def _measure(
    mq: Corgi, topic: str, offsets: Sequence[int], options: TracesOptions, expected: str = "done"
) -> dict[str, Any]:
    latencies = {"by_offset": Histogram(), "by_key": Histogram()}
    for offset in offsets:
        for name, histogram in latencies.items():
            search: dict[str, Any] = {"at": (0, offset)} if name == "by_offset" else {"key": _key(offset, options)}
            began = time.perf_counter()
            found = await mq.trace(topic, since="30d", **search)
            histogram.record(time.perf_counter() - began)
            kinds = [event.kind for trace in found if trace.message.offset == offset for event in trace.events]
            if expected not in kinds:
                text = f"the trace of offset {offset} has {kinds}, but no {expected!r}"
                raise CorgiError("invalid-argument", text, hint="use fewer --settlements, or raise trace_bytes")
    return {name: histogram.summary()._asdict() for name, histogram in latencies.items()}
