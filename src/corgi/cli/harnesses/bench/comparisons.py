"""Benchmarks that interleave several variants and can chart the results."""

from typing import Any

from corgi.cli.harnesses.bench.common import Chart, Cluster, Figure, Folder, Partitions, Repeat, Size, compare, rate_of
from corgi.cli.output import OutputOption
lazy from corgi.lab.bench.echo import EchoOptions
lazy from corgi.lab.bench.echo import echo as measure_echo
lazy from corgi.lab.bench.semantics import SEMANTICS, SemanticsOptions
lazy from corgi.lab.bench.semantics import semantics as measure_semantics
lazy from corgi.lab.bench.strategies import STRATEGIES, StrategyOptions
lazy from corgi.lab.bench.strategies import strategy as measure_strategy
lazy from corgi.lab.bench.target import Target


def volume(
    *,
    rates: str = "500,1000,2000,5000,10000",
    seconds: float = 4.0,
    size: Size = 100,
    partitions: Partitions = 8,
    repeat: Repeat = 3,
    chart: Chart = None,
    cluster: Cluster = None,
    dir: Folder = None,
    output: OutputOption = "table",
) -> int:
    """Measure end-to-end latency at several message rates.

    The rates are interleaved, so that background load affects them equally.

    Example: corgi bench volume --rates 1000,10000 --chart volume.svg

    JSON: {"bench", "options", "target", "runs": [{"rate", "latency": {…},
    "lost", "duplicated"}], "medians": [as a run, one per rate]}

    Parameters
    ----------
    rates
        Comma-separated rates in messages per second.
    seconds
        The duration of each run.
    """
    wanted = [rate_of(text) for text in rates.split(",")]
    every = {
        rate: EchoOptions(rate=rate, records=max(int(rate * seconds), 10), size=size, partitions=partitions)
        for rate in wanted
    }
    for options in every.values():
        options.check()

    async def one(target: Target, name: str) -> dict[str, Any]:
        return await measure_echo(target, every[float(name)])

    return compare(
        "volume", "rate", [f"{rate:g}" for rate in wanted], one, repeat, cluster, dir, output, chart,
        x_title="messages per second", shown={"seconds": seconds, "size": size, "partitions": partitions},
    )  # fmt: skip


def semantics(
    *,
    backlog: int = 20_000,
    records: int = 4_000,
    rate: float = 1_000.0,
    size: Size = 100,
    partitions: Partitions = 8,
    repeat: Repeat = 3,
    chart: Chart = None,
    cluster: Cluster = None,
    dir: Folder = None,
    output: OutputOption = "table",
) -> int:
    """Compare at-most-once, at-least-once and exactly-once processing.

    A consumer group publishes one result per message. The benchmark reports
    results per second from a backlog, and the latency from a message's scheduled
    time until its result is read.

    Example: corgi bench semantics --chart semantics.svg

    JSON: {"bench", "options", "target", "runs": [{"semantics", "records_per_s",
    "latency": {…}, "lost", "duplicated"}], "medians": [as a run, one per mode]}

    Parameters
    ----------
    backlog
        Messages stored before the consumer group starts.
    records
        Messages in the latency phase.
    rate
        Messages per second in the latency phase.
    """
    options = SemanticsOptions(backlog, records, rate, size, partitions)
    options.check()
    kinds = {name: name for name in SEMANTICS}

    async def one(target: Target, name: str) -> dict[str, Any]:
        return await measure_semantics(target, kinds[name], options)  # type: ignore[index]

    return compare(
        "semantics", "semantics", list(SEMANTICS), one, repeat, cluster, dir, output, chart,
        x_title="semantics", shown={"backlog": backlog, "rate": rate, "size": size, "partitions": partitions},
        lines=False,
    )  # fmt: skip


def strategies(
    *,
    rate: float = 1_000.0,
    records: int = 3_000,
    size: Size = 100,
    partitions: Partitions = 8,
    repeat: Repeat = 3,
    chart: Chart = None,
    cluster: Cluster = None,
    dir: Folder = None,
    output: OutputOption = "table",
) -> int:
    """Compare the acks modes on topics with durability fsync and memory.

    Two latencies are measured from each message's scheduled time: until it is
    acknowledged, and until a consumer in another process receives it.

    Example: corgi bench strategies --chart strategies.svg

    JSON: {"bench", "options", "target", "runs": [{"strategy", "acknowledged":
    {…}, "latency": {…}, "lost", "duplicated"}], "medians": [as a run, one per
    strategy]}

    Parameters
    ----------
    rate
        Messages per second.
    records
        Messages per run. The first tenth is a warm-up.
    """
    options = StrategyOptions(rate, records, size, partitions)
    options.check()

    async def one(target: Target, name: str) -> dict[str, Any]:
        return await measure_strategy(target, STRATEGIES[name], options)

    return compare(
        "strategies", "strategy", list(STRATEGIES), one, repeat, cluster, dir, output, chart,
        x_title="acknowledged by, durability", shown={"rate": rate, "size": size, "partitions": partitions},
        lines=False, title="Latency by replication strategy",
        figures=(
            Figure("acknowledged p50", "acknowledged", "p50_ms"),
            Figure("acknowledged p99", "acknowledged", "p99_ms", drawn=False),
            Figure("echo p50", "latency", "p50_ms"),
            Figure("echo p99", "latency", "p99_ms"),
        ),
    )  # fmt: skip
