"""Benchmark of publish latency, with one message in flight at a time."""

import time
from dataclasses import dataclass
from typing import Any

from corgi.client.corgi import connect
from corgi.lab.bench.histogram import Histogram
from corgi.lab.bench.target import Target, check_count, fresh_topic
from corgi.lab.bench.values import SIZE_MIN, make_values


@dataclass(frozen=True, slots=True)
class PublishOptions:
    """``size`` is in bytes per value."""

    size: int = 1024
    records: int = 3_000
    partitions: int = 8
    durability: str = "fsync"
    warm_up: int = 300  # maximum number of untimed records at the start

    def check(self) -> None:
        """Raises CorgiError "invalid-argument"."""
        check_count("size", self.size, SIZE_MIN, 8 << 20)
        check_count("records", self.records, 1, 10_000_000)
        check_count("partitions", self.partitions, 1, 10_000)


async def publish_latency(target: Target, options: PublishOptions) -> dict[str, Any]:
    """Run once on a new topic. Return {"records_per_s", "latency"}."""
    options.check()
    latency = Histogram()
    async with connect(target.native) as mq:
        topic = fresh_topic()
        await mq.topics.create(topic, partitions=options.partitions, durability=options.durability)
        try:
            warm_up = min(options.warm_up, options.records)
            values = make_values(warm_up + options.records, options.size)
            for value in values[:warm_up]:
                await mq.publish(topic, value)
            start = time.perf_counter()
            for value in values[warm_up:]:
                began = time.perf_counter()
                await mq.publish(topic, value)
                latency.record(time.perf_counter() - began)
            seconds = time.perf_counter() - start
        finally:
            await mq.topics.delete(topic)
    return {"records_per_s": round(options.records / seconds), "latency": latency.summary()._asdict()}
