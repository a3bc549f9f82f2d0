"""The benchmark of message traces."""

from corgi.cli.harnesses.bench.common import ONCE, Runs, Size, report
lazy from corgi.lab.bench.traces import TracesOptions
lazy from corgi.lab.bench.traces import traces as measure_traces


def traces(
    *,
    messages: int = 1_000_000,
    settlements: int = 160_000,
    traces: int = 100,
    size: Size = 100,
    how: Runs = ONCE,
) -> int:
    """Measure how long a trace takes when the history is full.

    The benchmark traces messages of one partition with queues, by offset and by
    key, before and after it fills the history. It also reports how fast a search
    by key scans a topic without queues.

    Example: corgi bench traces --messages 200000

    JSON: as throughput; a run is {"by_offset": {…}, "by_key": {…},
    "without_history": {"by_offset", "by_key"}, "ratio": of the medians by offset,
    "history_full", "plain_scan_per_s"}, and without --cluster "after_failover":
    {"by_offset", "by_key"}

    Parameters
    ----------
    messages
        The number of messages in the partition. Each key has five.
    settlements
        How many of them are acknowledged, each in its own history record.
    traces
        The number of traces of each kind.
    """
    options = TracesOptions(messages=messages, settlements=settlements, size=size, traces=traces)
    options.check()
    shown = {"messages": messages, "settlements": settlements, "traces": traces, "size": size}
    return report("traces", shown, lambda target: measure_traces(target, options), how)
