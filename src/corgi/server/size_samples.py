"""The metrics of topics' stored sizes, which are computed in steps."""

from collections import Counter
from collections.abc import Iterator

from corgi.broker.node.disk_usage import topic_name
from corgi.broker.node.node import Node
from corgi.server.metrics import Sample

TOPICS_MAX = 1_000  # with a series of their own, in each metric


def size_samples(node: Node) -> Iterator[Sample | None]:
    """Yield the samples, those of each metric together. None marks a step without a sample."""
    on_disk: Counter[str] = Counter()
    in_objects: Counter[str] = Counter()
    for group in [group for group in node.groups if group.is_serving]:
        for log in list(group.machine.partitions.values()):
            if log.count and (name := topic_name(node.meta, log.topic)):
                on_disk[name] += log.local_bytes
                if log.remote_bytes and group.replica.leading:
                    in_objects[name] += log.remote_bytes
            yield None
    yield from _largest("topic_disk_bytes", on_disk)
    yield from _largest("topic_object_bytes", in_objects)


def _largest(metric: str, sizes: Counter[str]) -> Iterator[Sample]:
    """Yield the largest topics, and the sum of the others under the empty name."""
    rows = sizes.most_common(TOPICS_MAX)
    if len(sizes) > TOPICS_MAX:
        rows.append(("", sizes.total() - sum(size for _, size in rows)))
    for name, size in rows:
        yield Sample(metric, size, (("topic", name),))
