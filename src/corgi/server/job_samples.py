"""The metrics of jobs and of topics' limits. Their number grows with the topics, so they are computed in steps."""

from collections.abc import Iterator

from corgi.broker.node.node import Node
from corgi.broker.queues.job_counts import STATES, JobCensus, Jobs
from corgi.server.metrics import Sample

BUSY_MAX = 10_000  # pairs of topic and consumer group with jobs
IDLE_MAX = 1_000  # those without, which are reported as zeros

_Pair = tuple[tuple[str, str], Jobs]


def job_samples(node: Node) -> Iterator[Sample | None]:
    """Yield the samples, those of each metric together. None marks a step without a sample."""
    yield from _limit_samples(node)
    census = JobCensus(node, node.services.led_partitions)
    yield from census.count()
    busy: list[_Pair] = []
    idle: list[_Pair] = []
    for pair in census.jobs.items():
        (busy if pair[1].by_state.total() else idle).append(pair)
        yield None
    yield Sample("jobs_unreported_queues", max(len(busy) - BUSY_MAX, 0))
    rows = [((("group", group), ("topic", topic)), jobs) for (topic, group), jobs in busy[:BUSY_MAX] + idle[:IDLE_MAX]]
    for labels, jobs in rows:
        for state in STATES:
            if state in jobs.by_state:
                yield Sample("jobs", jobs.by_state[state], (*labels, ("state", state)))
    yield from (
        Sample("jobs_oldest_seconds", jobs.oldest_s, labels) for labels, jobs in rows if "ready" in jobs.by_state
    )
    queues = [(labels, jobs) for labels, jobs in rows if "ready" in jobs.by_state]
    yield from (Sample("jobs_failing_seconds", jobs.failing_s, labels) for labels, jobs in queues)
    yield from (Sample("jobs_workers", jobs.workers, labels) for labels, jobs in queues)
    yield from (Sample("jobs_paused", 1, labels) for labels, jobs in rows if jobs.paused)
    yield from (Sample("jobs_redrive_topic", 1, labels) for labels, jobs in rows if jobs.dead_letter_queue)


def _limit_samples(node: Node) -> Iterator[Sample | None]:
    sizes = []
    for size in node.services.topic_sizes.sizes():
        sizes.append(size)
        yield None
    yield from (Sample("topic_used_bytes", size.bytes, (("topic", size.topic),)) for size in sizes)
    yield from (Sample("topic_max_bytes", size.max_bytes, (("topic", size.topic),)) for size in sizes)
