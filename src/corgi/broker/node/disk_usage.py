"""The topics that fill a node's disk, for its status. They are measured only when the disk is full, or soon will be."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from heapq import nlargest

from corgi.base.ids import TopicId
from corgi.broker.groups.group import Group
from corgi.state.catalog import Catalog
from corgi.state.topic_size import partition_size
from corgi.wire.messages import DiskUsage

RECENT_MS = 3_600_000
PARTITIONS_MAX = 200  # only the largest are measured
TOPICS_MAX = 10  # in a status, of each kind


def disk_usage(groups: Sequence[Group], meta: Catalog, now_ms: int) -> tuple[DiskUsage, ...]:
    """Return the topics with the most recent bytes, and those with the most bytes of finished jobs."""
    topics = meta.topics.by_id
    machines = [group.machine for group in groups if group.is_serving]
    logs = [(machine, log) for machine in machines for log in machine.partitions.values() if log.topic in topics]
    stored: Counter[TopicId] = Counter()
    recent: Counter[TopicId] = Counter()
    finished: Counter[TopicId] = Counter()
    lags_ms: Counter[TopicId] = Counter()
    for machine, log in nlargest(PARTITIONS_MAX, logs, key=lambda pair: pair[1].bytes):
        if not log.count:
            continue
        stored[log.topic] += log.bytes
        recent[log.topic] += log.bytes_from(log.find_slot(machine.timeline.since(now_ms - RECENT_MS)), log.count)
        if log.settings.settling_groups:
            lags_ms[log.topic] = log.settings.min_compaction_lag_ms
        if log.settings.queues and (lags_ms[log.topic] or not log.settings.settling_groups):
            finished[log.topic] += log.bytes - partition_size(machine, log).bytes
    listed = dict(recent.most_common(TOPICS_MAX) + finished.most_common(TOPICS_MAX))
    return tuple([DiskUsage(topics[one].name, stored[one], recent[one], finished[one], lags_ms[one]) for one in listed])
