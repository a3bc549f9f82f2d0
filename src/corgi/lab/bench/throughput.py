"""Benchmark of one process's publish throughput, with quorum acknowledgement.

Values are distinct, incompressible and generated before timing starts. Encoding, sending, replication and all
acknowledgements are timed. It uses the public SDK call selected by ``via``.
"""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

from corgi.base.errors import CorgiError
from corgi.client.corgi import Corgi, connect
from corgi.client.publish.receipts import PendingReceipt
from corgi.client.tasks import start_task
from corgi.lab.bench.histogram import Histogram
from corgi.lab.bench.target import Target, check_count, fresh_topic
from corgi.lab.bench.values import SIZE_MIN, make_values

Via = Literal["publish_nowait", "publish_many", "publish"]
RECORDS_MAX = 100_000_000
MEMORY_MAX = 4 << 30  # limit on the total size of the generated values
LATENCY_EVERY = 100  # with publish_nowait, one in this many acknowledgements is timed


@dataclass(frozen=True, slots=True)
class ThroughputOptions:
    """``size`` is in bytes per value. ``tasks`` applies only to ``publish``."""

    size: int = 1024
    records: int = 100_000
    via: Via = "publish_many"
    tasks: int = 1
    partitions: int = 8
    warm_up: int = 2_000  # untimed records at the start

    def check(self) -> None:
        """Raises CorgiError "invalid-argument"."""
        check_count("size", self.size, SIZE_MIN, 8 << 20)
        check_count("records", self.records, 1, RECORDS_MAX)
        check_count("tasks", self.tasks, 1, 100_000)
        check_count("partitions", self.partitions, 1, 10_000)
        if self.size * self.records > MEMORY_MAX:
            raise CorgiError("invalid-argument", f"{self.records} values of {self.size} bytes do not fit in memory")


async def throughput(target: Target, options: ThroughputOptions) -> dict[str, Any]:
    """Run once on a new topic. Return {"records_per_s", "mb_per_s", "seconds"}.

    Except with ``publish_many``, "acknowledgement" holds the latency.
    """
    options.check()
    async with connect(target.native) as mq:
        topic = fresh_topic()
        await mq.topics.create(topic, partitions=options.partitions)
        try:
            await _publish(mq, topic, make_values(options.warm_up, options.size, seed=0), options, Histogram())
            values = make_values(options.records, options.size)
            latency = Histogram()
            began = time.perf_counter()
            await _publish(mq, topic, values, options, latency)
            seconds = time.perf_counter() - began
            await _check_all_stored(mq, topic, options)
        finally:
            await mq.topics.delete(topic)
    figures = {
        "records_per_s": round(options.records / seconds),
        "mb_per_s": round(options.records * options.size / seconds / 1e6, 2),
        "seconds": round(seconds, 3),
    }
    return figures | ({"acknowledgement": latency.summary()._asdict()} if latency.count else {})


async def _publish(
    mq: Corgi, topic: str, values: Sequence[bytes], options: ThroughputOptions, latency: Histogram
) -> None:
    if options.via == "publish_many":
        outcomes = await mq.publish_many(topic, values, return_errors=True)
        outcomes.raise_first()
        assert len(outcomes) == len(values)
    elif options.via == "publish_nowait":
        await _nowait(mq, topic, values, latency)
    else:
        await _awaited(mq, topic, values, options.tasks, latency)


async def _nowait(mq: Corgi, topic: str, values: Sequence[bytes], latency: Histogram) -> None:
    """Publish as fast as the client accepts. Every receipt is awaited, and a sample is timed."""
    pending: list[PendingReceipt] = []
    timed: list[asyncio.Task[None]] = []
    for number, value in enumerate(values):
        try:
            receipt = mq.publish_nowait(topic, value)
        except CorgiError as error:
            if error.code != "overloaded":
                raise
            await mq.ready()
            receipt = mq.publish_nowait(topic, value)
        pending.append(receipt)
        if number % LATENCY_EVERY == 0:
            timed.append(start_task(_time(receipt, latency)))
            await asyncio.sleep(0)
    for receipt in pending:
        await receipt
    await asyncio.gather(*timed)


async def _time(receipt: PendingReceipt, latency: Histogram) -> None:
    began = time.perf_counter()
    await receipt
    latency.record(time.perf_counter() - began)


async def _awaited(mq: Corgi, topic: str, values: Sequence[bytes], tasks: int, latency: Histogram) -> None:
    """Publish from ``tasks`` tasks, each with one record in flight."""
    rest = iter(values)

    async def work() -> None:
        for value in rest:
            began = time.perf_counter()
            await mq.publish(topic, value)
            latency.record(time.perf_counter() - began)

    async with asyncio.TaskGroup() as group:
        for _ in range(tasks):
            group.create_task(work())


async def _check_all_stored(mq: Corgi, topic: str, options: ThroughputOptions) -> None:
    ends = await mq.topics.offsets(topic, "latest")
    stored = sum(ends.values())
    if stored != options.records + options.warm_up:
        raise CorgiError(
            "invariant-failed", f"{options.records + options.warm_up} records were sent, but {stored} are stored"
        )
