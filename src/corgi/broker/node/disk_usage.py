"""The topics that fill a node's disk, for its status. They are measured only when the disk is full, or soon will be."""

from collections import Counter
from collections.abc import Sequence
from heapq import nlargest
from operator import itemgetter

from corgi.base.ids import SYSTEM_TOPIC_NAMES, TopicId
from corgi.broker.paxos_groups.group import Group
from corgi.core.state.metadata.catalog import Catalog
from corgi.core.state.partitions.topic_size import partition_size
from corgi.wire.messages import DiskUsage

RECENT_MS = 3_600_000
PARTITIONS_MAX = 200  # only the largest are examined for recent bytes and finished jobs
TOPICS_MAX = 10  # in a status, of each kind


def disk_usage(groups: Sequence[Group], meta: Catalog, now_ms: int) -> tuple[DiskUsage, ...]:
    """Return the topics with the most bytes on disk, the most recent bytes, and the most bytes of finished jobs."""
    machines = [group.machine for group in groups if group.is_serving]
    logs = [(log.local_bytes, machine, log) for machine in machines for log in machine.partitions.values() if log.count]
    stored: Counter[TopicId] = Counter()
    for size, _, log in logs:
        stored[log.topic] += size
    recent: Counter[TopicId] = Counter()
    finished: Counter[TopicId] = Counter()
    lags_ms: Counter[TopicId] = Counter()
    for size, machine, log in nlargest(PARTITIONS_MAX, logs, key=itemgetter(0)):
        if log.topic not in meta.topics.by_id:
            continue
        recent[log.topic] += log.bytes_from(log.find_slot(machine.timeline.since(now_ms - RECENT_MS)), log.count)
        if log.settings.settling_groups:
            lags_ms[log.topic] = log.settings.min_compaction_lag_ms
        if log.settings.queues and (lags_ms[log.topic] or not log.settings.settling_groups):
            finished[log.topic] += max(size - partition_size(machine, log).bytes, 0)
    listed = dict(recent.most_common(TOPICS_MAX) + finished.most_common(TOPICS_MAX) + stored.most_common(TOPICS_MAX))
    return tuple(
        [
            DiskUsage(name, stored[one], recent[one], finished[one], lags_ms[one])
            for one in listed
            if (name := topic_name(meta, one))
        ]
    )


def topic_name(meta: Catalog, topic: TopicId) -> str:
    """Return the name of a user's topic or a system topic. It is empty if the topic has been deleted."""
    found = meta.topics.by_id.get(topic)
    return SYSTEM_TOPIC_NAMES.get(topic, "") if found is None else found.name
