"""``corgi bench timer-list`` and ``corgi bench reclaim``: the cost of many timers and of many settled messages."""

from typing import Annotated

from cyclopts import Parameter

from corgi.cli.harnesses.bench.common import ONCE, Folder, Partitions, Repeat, Runs, Size, report
from corgi.cli.output import OutputOption
lazy from corgi.lab.bench.reclaim import ReclaimOptions
lazy from corgi.lab.bench.reclaim import reclaim as measure_reclaim
lazy from corgi.lab.bench.timer_list import TimerListOptions
lazy from corgi.lab.bench.timer_list import timer_list as measure_timer_list


def timer_list(
    *,
    timers: int = 2_000_000,
    partitions: Partitions = 8,
    headers: Annotated[bool, Parameter(negative=())] = False,
    how: Runs = ONCE,
) -> int:
    """Measure the time to list the next 100 of many pending timers.

    The same listing with a hundredth of the timers is the baseline. The timers
    of the deleted benchmark topic use memory until they are due, in 30 days at
    most, so do not run this on a production cluster.

    Example: corgi bench timer-list --timers 200000

    JSON: as throughput; a run is {"stored_per_s", "few_ms", "many_ms", "ratio",
    "other_topic_ms"}, and without --cluster also "node_mb"

    Parameters
    ----------
    timers
        Number of pending timers.
    headers
        Create the timers with delay headers. This is faster, and needs less
        memory than one request per timer.
    """
    options = TimerListOptions(timers=timers, partitions=partitions, headers=headers)
    options.check()
    shown = {"timers": timers, "partitions": partitions, "headers": headers}
    return report("timer-list", shown, lambda target: measure_timer_list(target, options), how)


def reclaim(
    *,
    messages: int = 10_000_000,
    size: Size = 100,
    partitions: Partitions = 1,
    repeat: Repeat = 1,
    dir: Folder = None,
    output: OutputOption = "table",
) -> int:
    """Measure the disk space that cleanup=settled frees when one message is stuck.

    Publishes one message that is never acknowledged, then the others, and
    acknowledges those. Sizes are of the fullest node's data folder, without its
    two preallocated log segments.

    Example: corgi bench reclaim --messages 3000000

    JSON: as throughput; a run is {"settled_per_s", "peak_mb", "left_mb",
    "left_percent", "freed_after_s", "node_mb", "lost"}

    Parameters
    ----------
    messages
        Number of messages that are acknowledged.
    """
    options = ReclaimOptions(messages=messages, size=size, partitions=partitions)
    options.check()
    shown = {"messages": messages, "size": size, "partitions": partitions}
    how = Runs(repeat=repeat, dir=dir, output=output)
    return report("reclaim", shown, lambda target: measure_reclaim(target, options), how)
