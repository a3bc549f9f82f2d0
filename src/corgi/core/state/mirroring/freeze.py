"""The rules of a frozen topic, which has been handed over to another cluster (ADR 51).

Invariant: once a partition has applied its freeze, only two things add to it, because both were promised earlier: the
marker that ends an open transaction, and batches that a spool has acknowledged. Likewise, a consumer group's reset that
has begun in the topic still moves its offsets (``core/state/consumers/reset_steps``).
"""

from collections.abc import Mapping

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.mirroring import handover
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.core.state.partitions.index import PartitionLog

Partitions = Mapping[tuple[TopicId, int], PartitionLog]


def check_not_frozen(partitions: Partitions, topic: int, partition: int) -> None:
    """Raise CorgiError "topic-frozen" if the partition is open here, and frozen."""
    log = partitions.get((TopicId(topic), partition))
    if log is not None and log.frozen:
        raise CorgiError("topic-frozen")


def check_frozen_change(
    name: str, config: Mapping[str, str], changes: Mapping[str, str | None], *, grows: bool
) -> None:
    """Raise CorgiError "topic-frozen" if a request changes a topic's successor, or more of it than its freeze."""
    successor, wanted = config.get(handover.FREEZE_FOR), changes.get(handover.FREEZE_FOR)
    if successor and wanted and successor != wanted:
        raise CorgiError("topic-frozen", f"{name!r} is being handed over to another cluster")
    differs = any(config.get(key) != value for key, value in changes.items() if key not in handover.SETTINGS)
    if ParsedSettings.of(config).is_frozen and (differs or grows):
        raise CorgiError("topic-frozen", f"{name!r} is frozen, because it was handed over to another cluster")
