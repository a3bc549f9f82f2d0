"""``corgi bench``: benchmarks that use the public SDK."""

from typing import Any, Literal

from cyclopts import App

from corgi.cli.connection import run
from corgi.cli.exit_codes import Exit
from corgi.cli.harnesses.bench.common import (
    ONCE,
    Cluster,
    Durability,
    Folder,
    Partitions,
    Repeat,
    Runs,
    Size,
    check_integrity,
    check_repeat,
    report,
)
from corgi.cli.harnesses.bench.comparisons import semantics, strategies, volume
from corgi.cli.harnesses.bench.consumers import backlog, rebalance
from corgi.cli.harnesses.bench.queues import delays, queue_isolation, queues
from corgi.cli.harnesses.bench.scaling import growth
from corgi.cli.harnesses.bench.storage import reclaim, timer_list
from corgi.cli.harnesses.bench.tls import tls
from corgi.cli.harnesses.bench.traces import traces
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import say
lazy from corgi.lab.bench.echo import EchoOptions
lazy from corgi.lab.bench.echo import echo as measure_echo
lazy from corgi.lab.bench.failover import FailoverOptions
lazy from corgi.lab.bench.failover import failover as measure_failover
lazy from corgi.lab.bench.gaps import GapOptions, describe_cluster, gap_cluster, measure_gap
lazy from corgi.lab.bench.memory import MemoryOptions
lazy from corgi.lab.bench.memory import memory as measure_memory
lazy from corgi.lab.bench.publish import PublishOptions, publish_latency
lazy from corgi.lab.bench.requests import RequestsOptions
lazy from corgi.lab.bench.requests import requests as measure_requests
lazy from corgi.lab.bench.slow import SlowOptions, slow_beside_fast
lazy from corgi.lab.bench.target import median_of
lazy from corgi.lab.bench.throughput import ThroughputOptions
lazy from corgi.lab.bench.throughput import throughput as measure_throughput

app = App(
    name="bench",
    help="Measure throughput, latency, failover and memory.",
    help_epilogue="""Each benchmark starts three local node processes in a temporary folder, unless
--cluster is given. Messages are synced to a majority of disks unless stated
otherwise. With --repeat N, the table shows medians and JSON contains every run.

Examples:

corgi bench throughput --size 100 --records 500000

corgi bench publish

corgi bench echo --rate 2000 --repeat 3

corgi bench failover --suspicion-ms 10000 --repeat 5

corgi bench gaps --faults stop,isolate,chain --repeat 5""",
    help_format="plaintext",
)

for measurement in (
    volume,
    semantics,
    strategies,
    backlog,
    rebalance,
    queues,
    queue_isolation,
    delays,
    timer_list,
    reclaim,
    traces,
    growth,
    tls,
):
    app.command(measurement, help_epilogue="")


@app.command(help_epilogue="")
def throughput(
    *,
    size: Size = 1024,
    records: int = 100_000,
    via: Literal["publish_many", "publish_nowait", "publish"] = "publish_many",
    tasks: int = 1,
    partitions: Partitions = 8,
    how: Runs = ONCE,
) -> int:
    """Measure publish throughput from one process, with quorum acknowledgements.

    Values are generated beforehand. The time includes encoding and all
    acknowledgements.

    Examples:

    corgi bench throughput --via publish_nowait
    corgi bench throughput --via publish --tasks 1000 --records 50000

    JSON: {"bench", "options", "target", "runs": [{"records_per_s", "mb_per_s",
    "seconds", "acknowledgement": {"samples", "mean_ms", "p50_ms", "p90_ms",
    "p99_ms", "p999_ms", "max_ms"}}], "median": {as a run}}

    Parameters
    ----------
    records
        The number of messages.
    via
        The SDK method to publish with.
    tasks
        With --via publish: the number of concurrent tasks.
    """
    options = ThroughputOptions(size=size, records=records, via=via, tasks=tasks, partitions=partitions)
    options.check()
    shown = {"size": size, "records": records, "via": via, "tasks": tasks, "partitions": partitions}
    return report("throughput", shown, lambda target: measure_throughput(target, options), how)


@app.command(help_epilogue="")
def publish(
    *,
    size: Size = 1024,
    records: int = 3_000,
    partitions: Partitions = 8,
    durability: Durability = "fsync",
    how: Runs = ONCE,
) -> int:
    """Measure the latency of one awaited publish on an idle cluster.

    Example: corgi bench publish --repeat 5

    JSON: as for throughput; a run is {"records_per_s", "latency": {…}}

    Parameters
    ----------
    records
        The number of messages, published sequentially.
    """
    options = PublishOptions(size=size, records=records, partitions=partitions, durability=durability)
    options.check()
    shown = {"size": size, "records": records, "partitions": partitions, "durability": durability}
    return report("publish", shown, lambda target: publish_latency(target, options), how)


@app.command(help_epilogue="")
def requests(
    *,
    size: Size = 100,
    requests: int = 50_000,
    connections: int = 100,
    how: Runs = ONCE,
) -> int:
    """Measure a leader's rate of single-message requests, and CPU time per request.

    Example: corgi bench requests --repeat 5

    JSON: as for throughput; a run is {"requests_per_s", "latency": {…},
    "cpu_us_per_request": {"leader", "others"}}. CPU time is omitted with --cluster.

    Parameters
    ----------
    requests
        The number of requests.
    connections
        The number of connections, each with one request in flight.
    """
    options = RequestsOptions(size=size, requests=requests, connections=connections)
    options.check()
    shown = {"size": size, "requests": requests, "connections": connections}
    return report("requests", shown, lambda target: measure_requests(target, options), how)


@app.command(help_epilogue="")
def echo(
    *,
    rate: float = 2_000.0,
    records: int = 20_000,
    size: Size = 100,
    partitions: Partitions = 8,
    durability: Durability = "fsync",
    how: Runs = ONCE,
) -> int:
    """Measure end-to-end latency to a consumer in another process.

    Latency is measured from the time at which a message was scheduled.

    Example: corgi bench echo --rate 0 --records 3000

    JSON: as for throughput; a run is {"published_per_s", "latency": {…}, "lost",
    "duplicated"}

    Parameters
    ----------
    rate
        Messages per second. 0 sends each message when the previous one has arrived.
    records
        The number of messages. The first tenth is a warm-up.
    """
    options = EchoOptions(rate=rate, records=records, size=size, partitions=partitions, durability=durability)
    options.check()
    shown = {"rate": rate, "records": records, "size": size, "partitions": partitions, "durability": durability}
    return report("echo", shown, lambda target: measure_echo(target, options), how)


@app.command(help_epilogue="")
def slow(
    *,
    rate: float = 1_000.0,
    records: int = 4_000,
    size: Size = 100,
    factor: float = 100.0,
    pairs: int = 7,
    cluster: Cluster = None,
    dir: Folder = None,
    output: OutputOption = "table",
) -> int:
    """Measure how a slow consumer affects a fast one on the same partition.

    Each pair of runs compares the fast consumer's end-to-end latency with and
    without the slow one.

    Example: corgi bench slow --pairs 7

    JSON: as for throughput; the run is {"pairs": [{"alone": {…}, "beside": {…}}],
    "p50_ratio", "p99_ratio": medians, "p50_ratios", "p99_ratios": per pair}

    Parameters
    ----------
    rate
        Messages per second.
    records
        Messages per run. The first tenth is a warm-up.
    factor
        How many times slower than the publish rate the slow consumer is.
    pairs
        The number of pairs. The order within a pair alternates.
    """
    options = SlowOptions(rate=rate, records=records, size=size, factor=factor, pairs=pairs)
    options.check()
    shown = {"rate": rate, "records": records, "size": size, "factor": factor}
    how = Runs(cluster=cluster, dir=dir, output=output)
    return report("slow", shown, lambda target: slow_beside_fast(target, options), how)


@app.command(help_epilogue="")
def failover(
    *,
    rate: float = 50.0,
    partitions: Partitions = 8,
    suspicion_ms: int = 150,
    before: float = 2.0,
    after: float = 2.0,
    size: Size = 100,
    repeat: Repeat = 1,
    dir: Folder = None,
    output: OutputOption = "table",
) -> int:
    """Measure the write gap when the node that leads most groups is killed (-9).

    A partition's gap is the longest time from a publish's scheduled time to its
    acknowledgement. The maximum over all partitions is reported. Afterwards the
    node is restarted, and all messages are read back and compared.

    terms_ms holds the times from the kill to each failover step of the slowest
    Paxos group: a peer saw the connection close, Prepare was sent, a majority
    promised, the first accept was durable, and the client was acknowledged.

    Example: corgi bench failover --suspicion-ms 10000 --repeat 5

    JSON: as for throughput; a run is {"gap_ms", "gap_before_ms", "terms_ms":
    {"connection_closed", "prepare", "promises", "first_accept",
    "client_acknowledged"}, "victim", "groups_led", "slowest_partition",
    "publishes", "errors", "lost", "duplicated", "reordered", "strange"}

    The exit code is 1 if a message was lost, duplicated or reordered.

    Parameters
    ----------
    rate
        Publishes per second to each partition. Below 50, gaps are measured coarsely.
    suspicion_ms
        The failure detection timeout. A killed process is detected without it.
    before
        Seconds of load before the kill.
    after
        Seconds of load after the kill.
    """
    options = FailoverOptions(rate=rate, partitions=partitions, size=size, before_s=before, after_s=after)
    options.check()
    shown = {"rate": rate, "partitions": partitions, "suspicion_ms": suspicion_ms, "before_s": before, "after_s": after}
    work = lambda target: measure_failover(target, options)  # noqa: E731 - as in the other commands
    return report("failover", shown, work, Runs(repeat=repeat, dir=dir, output=output), suspicion_ms=suspicion_ms)


@app.command(help_epilogue="")
def gaps(
    *,
    faults: str = "kill,stop,isolate,mute,deaf,restart,stall,chain",
    hold: float = 2.0,
    rate: float = 50.0,
    partitions: Partitions = 8,
    suspicion_ms: int = 150,
    repeat: Repeat = 1,
    dir: Folder = None,
    output: OutputOption = "table",
) -> int:
    """Measure write gaps and leader changes under several kinds of fault.

    Each fault affects the node that leads most Paxos groups:

    kill     killed with SIGKILL
    stop     paused with SIGSTOP
    isolate  cut off from the other nodes
    mute     cannot send to them
    deaf     cannot receive from them
    restart  restarted gracefully
    stall    paused for 300 ms
    chain    cut off from one of the two other nodes

    Gaps are defined as in corgi bench failover. Leader changes after the fault are
    counted for all Paxos groups (changes), for those that the node did not lead
    (changes_elsewhere), and for the one that changed most often (changes_most).

    Example: corgi bench gaps --faults chain --hold 60

    JSON: {"bench", "options", "target", "runs": [{"fault", "gap_ms",
    "gap_before_ms", "changes", "changes_elsewhere", "changes_most",
    "groups_led", "publishes", "errors", "lost", "duplicated", "reordered",
    "strange"}], "medians": [as a run, one per fault]}

    The exit code is 1 if a message was lost, duplicated or reordered.

    Parameters
    ----------
    faults
        Comma-separated faults, in the order to run them.
    hold
        The duration of each fault in seconds.
    rate
        Publishes per second to each partition.
    suspicion_ms
        The failure detection timeout.
    """
    check_repeat(repeat)
    wanted = [name.strip() for name in faults.split(",") if name.strip()]
    every = [GapOptions(name, hold_s=hold, rate=rate, partitions=partitions) for name in wanted]
    for options in every:
        options.check()
    runs: list[dict[str, Any]] = []
    with gap_cluster(dir, suspicion_ms) as cluster:
        described = describe_cluster(cluster)
        for number in range(repeat):
            for options in every:
                runs.append(run(measure_gap(cluster, options)))
                say(f"{options.fault} {number + 1} of {repeat}: {runs[-1]['gap_ms']:,} ms")
    medians = [median_of([run_ for run_ in runs if run_["fault"] == options.fault]) for options in every]
    if output == "json":
        shown = {"hold_s": hold, "rate": rate, "partitions": partitions, "suspicion_ms": suspicion_ms}
        print_json({"bench": "gaps", "options": shown, "target": described, "runs": runs, "medians": medians})
    else:
        columns = ("fault", ">write gap ms", ">before", ">changes", ">elsewhere", ">max per group")
        keys = ("fault", "gap_ms", "gap_before_ms", "changes", "changes_elsewhere", "changes_most")
        print_table(columns, [[f"{row[key]:,}" if key != "fault" else row[key] for key in keys] for row in medians])
    check_integrity(runs)
    return Exit.OK


@app.command(help_epilogue="")
def memory(
    *,
    records: int = 500_000,
    size: Size = 100,
    partitions: Partitions = 8,
    repeat: Repeat = 1,
    dir: Folder = None,
    output: OutputOption = "table",
) -> int:
    """Measure the largest node's resident memory: idle, warm, and as data grows.

    Example: corgi bench memory --records 2000000

    JSON: as for throughput; a run is {"idle_mb", "filled_mb", "loaded_mb",
    "bytes_per_million_records"}

    Parameters
    ----------
    records
        Messages to publish after the caches are full.
    """
    options = MemoryOptions(records=records, size=size, partitions=partitions)
    options.check()
    shown = {"records": records, "size": size, "partitions": partitions}
    return report(
        "memory", shown, lambda target: measure_memory(target, options), Runs(repeat=repeat, dir=dir, output=output)
    )
