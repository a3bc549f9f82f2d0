"""Measurements of ``corgi bench`` around queues and messages that are published later."""

from __future__ import annotations

from corgi.cli.bench.common import Cluster, Folder, Partitions, Repeat, Size, report
from corgi.cli.output import OutputOption


def queues(
    *,
    queues: int = 1_000_000,
    size: Size = 100,
    partitions: Partitions = 8,
    failing: int = 1_000,
    star: int = 100_000,
    repeat: Repeat = 1,
    cluster: Cluster = None,
    dir: Folder = None,
    output: OutputOption = "table",
) -> int:
    """What very many queues in one topic cost: publishing to them beside an
    ordinary topic with the same keys, memory, the time until a queue is read,
    the time until all serve again when every node was killed (-9), handlers
    beside queues whose messages always fail, and reading one very long queue.

    Example: corgi bench queues --queues 100000

    JSON: as throughput; a run is {"ordinary_per_s", "published_per_s", "ratio",
    "first_message": {…}, "handled_per_s", "beside_failing": the share of it
    that is left, "star": {"read_per_s", "first_message_alone": {…},
    "first_message_beside": {…}, of other queues while it is read}}, and without
    --cluster "bytes_per_queue", "serves_after_s", "all_after_s"

    Parameters
    ----------
    queues
        How many. Each gets one message.
    failing
        Queues whose messages always fail.
    star
        Messages of one queue, among ten times as many of others.
    """
    from corgi.bench.queues import QueuesOptions
    from corgi.bench.queues import queues as measure

    options = QueuesOptions(queues=queues, size=size, partitions=partitions, failing=failing, star=star)
    options.check()
    shown = {"queues": queues, "size": size, "partitions": partitions, "failing": failing, "star": star}
    return report("queues", shown, lambda target: measure(target, options), repeat, cluster, dir, output)


def delays(
    *,
    timers: int = 10_000,
    rate: float = 1_000.0,
    ahead: float = 15.0,
    kill: bool = False,
    partitions: Partitions = 8,
    repeat: Repeat = 1,
    cluster: Cluster = None,
    dir: Folder = None,
    output: OutputOption = "table",
) -> int:
    """How late messages come that are published later, at the consumer.

    Example: corgi bench delays --rate 1000 --kill

    JSON: as throughput; a run is {"stored_per_s", "late": {…}, "early", "lost",
    "doubled"}, and without --cluster "bytes_per_timer"

    Parameters
    ----------
    timers
        How many.
    rate
        How many are due in a second.
    ahead
        Seconds from the first being stored to the first being due.
    kill
        A leader, in the middle of it.
    """
    from corgi.bench.delays import DelaysOptions
    from corgi.bench.delays import delays as measure

    options = DelaysOptions(timers=timers, rate=rate, ahead_s=ahead, partitions=partitions, kill=kill)
    options.check()
    shown = {"timers": timers, "rate": rate, "ahead": ahead, "kill": kill, "partitions": partitions}
    return report("delays", shown, lambda target: measure(target, options), repeat, cluster, dir, output)
