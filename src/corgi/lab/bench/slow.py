"""Benchmark of a slow consumer's effect on a fast one.

It measures the echo latency on one partition with and without a second consumer that reads a hundredth of the rate.
Runs come in back-to-back pairs of alternating order, so that machine noise affects both alike. The result is the median
of the pairs' ratios.
"""

import contextlib
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from corgi.client.corgi import connect
from corgi.lab.bench.echo import EchoOptions, attached_process, echo_on
from corgi.lab.bench.target import Target, check_count, fresh_topic

SLOW = "corgi.lab.bench.slow_consumer"


@dataclass(frozen=True, slots=True)
class SlowOptions:
    """``rate`` is per second, and the slow consumer reads ``rate`` / ``factor``. ``size`` is in bytes per value."""

    rate: float = 1_000.0
    records: int = 4_000
    size: int = 100
    factor: float = 100.0
    pairs: int = 7

    def check(self) -> None:
        """Raises CorgiError "invalid-argument"."""
        check_count("factor", self.factor, 1, 1_000_000)
        check_count("pairs", self.pairs, 1, 100)
        check_count("rate", self.rate, 1, 1_000_000)
        self.echo.check()

    @property
    def echo(self) -> EchoOptions:
        return EchoOptions(rate=self.rate, records=self.records, size=self.size, partitions=1)


async def slow_beside_fast(target: Target, options: SlowOptions) -> dict[str, Any]:
    """Return {"pairs": [{"alone", "beside"}], "p50_ratio", "p99_ratio" (medians), "p50_ratios", "p99_ratios"}."""
    options.check()
    pairs: list[dict[str, Any]] = []
    for number in range(options.pairs):
        pair: dict[str, Any] = {}
        for kind in ("alone", "beside") if number % 2 == 0 else ("beside", "alone"):
            pair[kind] = (await _run(target, options, slow=kind == "beside"))["latency"]
        pairs.append(pair)
    p50s, p99s = ([_ratio(pair, figure) for pair in pairs] for figure in ("p50_ms", "p99_ms"))
    return {
        "pairs": pairs,
        "p50_ratio": round(statistics.median(p50s), 3),
        "p99_ratio": round(statistics.median(p99s), 3),
        "p50_ratios": _spread(p50s),
        "p99_ratios": _spread(p99s),
    }


def _ratio(pair: dict[str, Any], figure: str) -> float:
    return float(pair["beside"][figure]) / max(float(pair["alone"][figure]), 0.001)


def _spread(ratios: Sequence[float]) -> list[float]:
    return [round(ratio, 3) for ratio in sorted(ratios)]


async def _run(target: Target, options: SlowOptions, *, slow: bool) -> dict[str, Any]:
    async with connect(target.native) as mq:
        topic = fresh_topic()
        await mq.topics.create(topic, partitions=1)
        try:
            arguments = [target.native, topic, str(options.factor / options.rate)]
            async with attached_process(SLOW, arguments) if slow else contextlib.nullcontext():
                return await echo_on(mq, target, topic, options.echo)
        finally:
            await mq.topics.delete(topic)
