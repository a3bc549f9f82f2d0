"""The keyword arguments for topic settings. Generated from ``base/topics/topic_settings`` by: make docs ARGS=--write"""

from collections.abc import Sequence
from typing import TypedDict


class TopicSettings(TypedDict, total=False):
    """Topic settings. Numbers may also be given as text, and None selects the default.

    Attributes:
        replicas: The replication factor, if it differs from the cluster's. Fixed at creation.
        max_batch_bytes: The maximum size of a record batch. A value above 16 MiB is lowered to that.
        retention_ms: The age at which messages are deleted. The default, -1, is no limit.
        retention_bytes: The maximum size of a partition. The default, -1, is no limit.
        max_bytes: The topic's size at which publishers are refused. With queues, only unsettled messages count.
        local_retention_ms: Messages older than this move to the nodes' `object_store`. The default, -1, is never.
        local_retention_bytes: Messages move there when a partition has more than this on each replica's disk.
        cleanup: "delete", "compact", "compact,delete", or "settled" to delete queue messages once they are settled.
        cleanup_groups: With "settled", the consumer groups that must settle a message before it is deleted.
        queues: Whether each key is a queue; see ``mq.queue``. Fixed at creation.
        partitioner: The hash that gives a key's partition: "murmur2" as in Java, "crc32" as in librdkafka, "fnv1a" as
            in sarama. Fixed at creation.
        keyless: With queues, accept messages without a key. This is the default only for a topic with priorities.
        priorities: With queues, the number of priorities, from 1 to 16; see ``mq.publish``. Fixed at creation.
        delays: Whether headers can delay a message, for Kafka clients.
        queue_messages_max: The maximum length of each queue, or -1 for no limit.
        queue_age_ms: How long a message may wait in a queue, or -1 for no limit.
        queue_dead_letters: Whether messages that exceed those limits go to the dead-letter topic.
        queue_dead_letters_before_start: Whether the `results_group` and the `cleanup_groups` get those dead letters
            even before their first worker.
        redrive_topic: The dead-letter queue of an SQS queue, as its `RedrivePolicy` sets it.
        redrive_attempts: After how many receives a message moves there.
        ended_topic: The topic that gets a notice of each job that is cancelled, is purged or expires.
        results_group: With `results`, the consumer group whose workers give the jobs' results. Fixed at creation.
        availability: "consistent", or "available" to accept messages without a quorum.
        durability: "fsync" or "memory". Fixed at creation.
        delete_retention_ms: How long compaction keeps a tombstone.
        min_compaction_lag_ms: The minimum age of a record before it is compacted, or deleted as settled.
        max_compaction_lag_ms: The age of an uncompacted record at which compaction starts, whatever the dirty ratio.
        min_cleanable_dirty_ratio: The share of uncompacted bytes, from 0 to 1, that triggers compaction.
        timestamp_type: "CreateTime", or "LogAppendTime" to replace each timestamp with the time of storage.
        timestamp_before_max_ms: How far a message's timestamp may be in the past.
        timestamp_after_max_ms: How far a message's timestamp may be in the future.
    """

    replicas: int | str | None
    max_batch_bytes: int | str | None
    retention_ms: int | str | None
    retention_bytes: int | str | None
    max_bytes: int | str | None
    local_retention_ms: int | str | None
    local_retention_bytes: int | str | None
    cleanup: str | None
    cleanup_groups: Sequence[str] | str | None
    queues: bool | str | None
    partitioner: str | None
    keyless: bool | str | None
    priorities: int | str | None
    delays: bool | str | None
    queue_messages_max: int | str | None
    queue_age_ms: int | str | None
    queue_dead_letters: bool | str | None
    queue_dead_letters_before_start: bool | str | None
    redrive_topic: str | None
    redrive_attempts: int | str | None
    ended_topic: str | None
    results_group: str | None
    availability: str | None
    durability: str | None
    delete_retention_ms: int | str | None
    min_compaction_lag_ms: int | str | None
    max_compaction_lag_ms: int | str | None
    min_cleanable_dirty_ratio: float | str | None
    timestamp_type: str | None
    timestamp_before_max_ms: int | str | None
    timestamp_after_max_ms: int | str | None
