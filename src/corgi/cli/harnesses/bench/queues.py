"""Benchmarks of queues and delayed messages."""

from corgi.cli.harnesses.bench.common import ONCE, Folder, Partitions, Repeat, Runs, Size, report
from corgi.cli.output import OutputOption
lazy from corgi.lab.bench.delays import DelaysOptions
lazy from corgi.lab.bench.delays import delays as measure_delays
lazy from corgi.lab.bench.queue_isolation import IsolationOptions
lazy from corgi.lab.bench.queue_isolation import queue_isolation as measure_queue_isolation
lazy from corgi.lab.bench.queues import QueuesOptions
lazy from corgi.lab.bench.queues import queues as measure_queues


def queues(
    *,
    queues: int = 1_000_000,
    size: Size = 100,
    partitions: Partitions = 8,
    failing: int = 1_000,
    star: int = 100_000,
    how: Runs = ONCE,
) -> int:
    """Measure a topic with very many queues.

    The benchmark reports publish throughput relative to an ordinary topic, memory,
    the latency of a queue's first message, recovery after every node is killed,
    handler throughput next to failing queues, and reading one very long queue.

    Example: corgi bench queues --queues 100000

    JSON: as throughput; a run is {"ordinary_per_s", "published_per_s", "ratio",
    "first_message": {…}, "handled_per_s", "beside_failing", "star":
    {"read_per_s", "first_message_alone": {…}, "first_message_beside": {…}}},
    and without --cluster also "bytes_per_queue", "serves_after_s" and
    "all_after_s". "beside_failing" is the fraction of "handled_per_s" that
    remains next to failing queues. "first_message_beside" is the latency of
    other queues while the long queue is read.

    Parameters
    ----------
    queues
        The number of queues. Each gets one message.
    failing
        Queues whose messages always fail.
    star
        The length of the long queue, interleaved with ten times as many other messages.
    """
    options = QueuesOptions(queues=queues, size=size, partitions=partitions, failing=failing, star=star)
    options.check()
    shown = {"queues": queues, "size": size, "partitions": partitions, "failing": failing, "star": star}
    return report("queues", shown, lambda target: measure_queues(target, options), how)


def delays(
    *,
    timers: int = 10_000,
    rate: float = 1_000.0,
    ahead: float = 15.0,
    kill: bool = False,
    partitions: Partitions = 8,
    how: Runs = ONCE,
) -> int:
    """Measure how late delayed messages reach a consumer.

    Example: corgi bench delays --rate 1000 --kill

    JSON: as throughput; a run is {"stored_per_s", "late": {…}, "early", "lost",
    "doubled"}, and without --cluster "bytes_per_timer"

    Parameters
    ----------
    timers
        The number of delayed messages.
    rate
        How many messages become due per second.
    ahead
        The delay of the first message, in seconds.
    kill
        Kill a leader halfway through.
    """
    options = DelaysOptions(timers=timers, rate=rate, ahead_s=ahead, partitions=partitions, kill=kill)
    options.check()
    shown = {"timers": timers, "rate": rate, "ahead": ahead, "kill": kill, "partitions": partitions}
    return report("delays", shown, lambda target: measure_delays(target, options), how)


def queue_isolation(
    *,
    part: list[str] | None = None,
    backlog: int = 10_000_000,
    readers: int = 10_000,
    busy: int = 3_000,
    repeat: Repeat = 1,
    dir: Folder = None,
    output: OutputOption = "table",
) -> int:
    """Measure whether a queue's cost depends on other queues.

    Each part compares two cases in one run: fairness (a new key among busy
    queues), readers (attaching many, and publishing while they are idle), sparse
    (a hot queue that is 1 % of its partition), backlog (a key's first message
    after a large backlog, also after a leader is killed, and listing queues) and
    retries (a healthy key while many messages wait for a retry).

    Example: corgi bench queue-isolation --part backlog --backlog 1000000

    JSON: as throughput; a run has one object per part.

    Parameters
    ----------
    part
        Run only this part. May be repeated.
    backlog
        Messages of other keys. The readers, sparse and retries parts use a tenth of this.
    readers
        The number of readers, each of its own queue.
    busy
        The number of busy queues in the fairness part.
    """
    options = IsolationOptions(tuple(part or ()), backlog, readers, busy)
    options.check()
    shown = {"backlog": backlog, "readers": readers, "busy": busy}
    how = Runs(repeat=repeat, dir=dir, output=output)
    return report("queue-isolation", shown, lambda target: measure_queue_isolation(target, options), how)
