"""Consumer benchmarks: backlog throughput, a blocked key, and rebalancing."""

from corgi.cli.harnesses.bench.common import ONCE, Partitions, Runs, Size, report
lazy from corgi.lab.bench.backlog import BacklogOptions, blocked_key
lazy from corgi.lab.bench.backlog import backlog as measure_backlog
lazy from corgi.lab.bench.rebalance import RebalanceOptions
lazy from corgi.lab.bench.rebalance import rebalance as measure_rebalance


def backlog(
    *,
    records: int = 300_000,
    size: Size = 100,
    partitions: Partitions = 8,
    concurrency: int = 512,
    blocked: float = 0.0,
    rate: float = 1_000.0,
    pairs: int = 3,
    how: Runs = ONCE,
) -> int:
    """Measure how fast one process consumes stored messages.

    Three modes are timed from the first message to the last: subscription batches,
    acknowledged consumer group batches, and one handler call per message.

    With --blocked, the handler of one of 10,000 keys hangs. Pairs of runs with and
    without it compare the throughput and handler start latency of the other keys.

    Examples:

    corgi bench backlog
    corgi bench backlog --blocked 60 --records 100000

    JSON: as for throughput; a run is {"stream_per_s", "group_per_s",
    "handlers_per_s", "lost", "duplicated"}; with --blocked, {"free":
    {"records_per_s", "latency"}, "blocked": the same, "throughput_ratio",
    "p50_ratio", "throughput_ratios", "p50_ratios", "lost", "duplicated",
    "reordered"}

    The exit code is 1 if a message was lost, duplicated or reordered within a key.

    Parameters
    ----------
    records
        The size of the backlog.
    concurrency
        The number of concurrent handlers.
    blocked
        Seconds for which one key is blocked. 0 disables this mode.
    rate
        With --blocked: messages per second in the latency phase.
    pairs
        With --blocked: the number of pairs of runs. Medians are shown.
    """
    options = BacklogOptions(
        records, size, partitions, concurrency=concurrency, blocked_s=blocked, rate=rate, pairs=pairs
    )
    options.check()
    shown: dict[str, float] = {"records": records, "size": size, "partitions": partitions, "concurrency": concurrency}
    if blocked:
        shown |= {"blocked_s": blocked, "rate": rate, "pairs": pairs}
    work = blocked_key if blocked else measure_backlog
    return report("backlog", shown, lambda target: work(target, options), how)


def rebalance(
    *,
    members: int = 50,
    processes: int = 2,
    partitions: Partitions = 100,
    rate: float = 10.0,
    step: int = 5,
    how: Runs = ONCE,
) -> int:
    """Measure the pauses caused by members joining and leaving a consumer group.

    Half of the members consume steadily while the others join and leave in steps.
    A partition's pause is the longest time that one of its messages waited. For
    partitions that did not move, the benchmark also counts restarted delivery
    sessions and changed owner epochs. Both should be 0 unless a leader changed.

    Example: corgi bench rebalance --members 50 --partitions 500 --rate 4

    JSON: as for throughput; a run is {"steps", "moved_units", "pause_ms": {"p50",
    "max"}, "unmoved_wait_ms": the same, "sessions_of_unmoved",
    "epochs_of_unmoved", "turn_max_ms": the coordinator's longest event loop
    iteration, "leadership_changes", "lost", "duplicated", "reordered"}

    The exit code is 1 if a message was lost, duplicated or reordered.

    Parameters
    ----------
    members
        The peak number of members.
    processes
        The number of processes that host the members.
    rate
        Messages per second to each partition.
    step
        How many members join or leave at once.
    """
    options = RebalanceOptions(members, processes, partitions, rate, step)
    options.check()
    shown = {"members": members, "processes": processes, "partitions": partitions, "rate": rate, "step": step}
    return report("rebalance", shown, lambda target: measure_rebalance(target, options), how)
