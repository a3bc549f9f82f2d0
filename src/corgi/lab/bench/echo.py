"""Benchmark of end-to-end latency to a consumer in another process.

Each value carries its due time on the monotonic clock, which all processes of a machine share. A late publisher
therefore increases the latency instead of omitting samples. With rate 0, one message is in flight at a time.
"""

import asyncio
import contextlib
import json
import sys
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.corgi import Corgi, connect
from corgi.client.publish.receipts import PendingReceipt
from corgi.lab.bench.pace import schedule
from corgi.lab.bench.target import Target, check_count, fresh_topic
from corgi.lab.bench.values import SIZE_MIN, Stamps

CONSUMER = "corgi.lab.bench.consumer"
PATIENCE_S = 60.0


@dataclass(frozen=True, slots=True)
class EchoOptions:
    """``rate`` is per second, or 0 for one message at a time. ``size`` is in bytes per value."""

    rate: float = 2_000.0
    records: int = 20_000
    size: int = 100
    partitions: int = 8
    durability: str = "fsync"
    warm_up_share: float = 0.1  # share of the records excluded at the start
    keys: int = 0  # distinct keys at a fixed rate; 0 publishes without keys

    def check(self) -> None:
        """Raises CorgiError "invalid-argument"."""
        check_count("rate", self.rate, 0, 1_000_000)
        check_count("size", self.size, SIZE_MIN, 8 << 20)
        check_count("records", self.records, 10, 10_000_000)
        check_count("partitions", self.partitions, 1, 10_000)


async def echo(target: Target, options: EchoOptions) -> dict[str, Any]:
    """Run once on a new topic. Return {"published_per_s", "latency", "lost", "duplicated"}."""
    options.check()
    async with connect(target.native) as mq:
        topic = fresh_topic()
        await mq.topics.create(topic, partitions=options.partitions, durability=options.durability)
        try:
            return await echo_on(mq, target, topic, options)
        finally:
            await mq.topics.delete(topic)


async def echo_on(mq: Corgi, target: Target, topic: str, options: EchoOptions) -> dict[str, Any]:
    """Run once on an existing, empty topic."""
    skipped = int(options.records * options.warm_up_share)
    async with consumer_of(target, topic, options.records, skipped, answers=not options.rate) as consumer:
        began = time.monotonic()
        if options.rate:
            await _at_rate(mq, topic, options)
        else:
            await _one_by_one(mq, topic, options, consumer)
        seconds = time.monotonic() - began
        result = await result_of(consumer)
    return {"published_per_s": round(options.records / seconds, 1), **result}


async def _at_rate(mq: Corgi, topic: str, options: EchoOptions) -> None:
    stamps = Stamps(options.size)
    pending: list[PendingReceipt] = []
    async for number, due_s in schedule(options.rate, options.records):
        key = b"%d" % (number % options.keys) if options.keys else None
        pending.append(mq.publish_nowait(topic, stamps.value(number, due_s), key=key))
    for receipt in pending:
        await receipt


async def _one_by_one(mq: Corgi, topic: str, options: EchoOptions, consumer: asyncio.subprocess.Process) -> None:
    """Publish each message after the consumer has confirmed the previous one with a byte."""
    assert consumer.stdout is not None
    stamps = Stamps(options.size)
    for number in range(options.records):
        pending = mq.publish_nowait(topic, stamps.value(number, time.monotonic()))
        async with asyncio.timeout(PATIENCE_S):
            await consumer.stdout.readexactly(1)
        await pending


def consumer_of(
    target: Target, topic: str, records: int, skipped: int, *, answers: bool = False
) -> contextlib.AbstractAsyncContextManager[asyncio.subprocess.Process]:
    """Start a consumer process and wait until it is attached to every partition.

    The first ``skipped`` of ``records`` are not timed. With ``answers``, it writes one byte per message.
    """
    arguments = [target.native, topic, str(records), str(skipped), "1" if answers else "0"]
    return attached_process(CONSUMER, arguments)


@contextlib.asynccontextmanager
async def attached_process(module: str, arguments: list[str]) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a consumer's module in a process, which is killed when the block ends."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", module, *arguments, stdout=asyncio.subprocess.PIPE
    )
    try:
        await line_of(process)  # wait until it is attached
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def result_of(process: asyncio.subprocess.Process) -> dict[str, Any]:
    """Return the consumer's result: {"latency", "lost", "duplicated"}."""
    document: dict[str, Any] = json.loads(await line_of(process))
    return document


async def line_of(process: asyncio.subprocess.Process) -> bytes:
    """Read the next line from a benchmark process. Raises CorgiError "timeout" or "closed"."""
    assert process.stdout is not None
    try:
        async with asyncio.timeout(PATIENCE_S):
            line = await process.stdout.readline()
    except TimeoutError:
        raise CorgiError("timeout", "the consumer did not receive all messages in time") from None
    if not line:
        raise CorgiError("closed", "the consumer process exited")
    return line
