"""A node's record of the Kafka producers whose keys it has recently refused for being in the wrong partition.

Most producers show only the text of the error code, so the status names the cause. The record is only in memory.
"""

from collections.abc import Sequence
from typing import NamedTuple

from corgi.base.ids import TopicId
from corgi.base.topics.partitioners import PARTITIONERS, partition_of
from corgi.broker.service.host import ServiceHost
from corgi.wire.messages import MisplacedKeys

RECENT_S = 900.0  # how long a refusal is reported
PRODUCERS_MAX = 20  # pairs of a topic and a client ID; the least recently refused is forgotten
CLIENT_ID_CHARACTERS_MAX = 200
SAMPLE_KEYS_MAX = 32  # of one batch, to recognise its partitioner


class _Producer(NamedTuple):
    topic: TopicId
    client_id: str


class _Refusals(NamedTuple):
    last_s: float
    batches: int
    matching: tuple[str, ...]  # the partitioners that agree with all these batches


class MisplacedKeyLog:
    """The recent refusals of each producer."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._refusals: dict[_Producer, _Refusals] = {}  # the most recent last

    def batch_refused(self, topic_id: TopicId, partition: int, keys: Sequence[bytes], client_id: str) -> None:
        """Record a refused batch of a topic with queues, if any of its keys belongs to another partition."""
        topic = self._host.meta.topics.by_id.get(topic_id)
        if topic is None:
            return
        distinct = list(dict.fromkeys(keys))
        if all(partition_of(key, topic.partitions, topic.settings.partitioner) == partition for key in distinct):
            return
        now = self._host.clock.now()
        producer = _Producer(topic_id, client_id[:CLIENT_ID_CHARACTERS_MAX])
        earlier = self._refusals.pop(producer, None)
        if earlier is None or now - earlier.last_s >= RECENT_S:
            earlier = _Refusals(now, 0, tuple([name for name in PARTITIONERS if name != topic.settings.partitioner]))
        sample = distinct[:SAMPLE_KEYS_MAX]
        matching = [name for name in earlier.matching if _agrees(name, sample, partition, topic.partitions)]
        self._refusals[producer] = _Refusals(now, earlier.batches + 1, tuple(matching))
        if len(self._refusals) > PRODUCERS_MAX:
            del self._refusals[next(iter(self._refusals))]

    def recent(self) -> tuple[MisplacedKeys, ...]:
        """Return the refusals for the status, except those of deleted topics."""
        now = self._host.clock.now()
        topics = self._host.meta.topics.by_id
        return tuple(
            MisplacedKeys(topic.name, topic.settings.partitioner, producer.client_id, found.batches, found.matching)
            for producer, found in self._refusals.items()
            if now - found.last_s < RECENT_S and (topic := topics.get(producer.topic)) is not None
        )


def _agrees(partitioner: str, keys: Sequence[bytes], partition: int, partitions: int) -> bool:
    """Return whether a partitioner puts the keys in this partition. librdkafka sends an empty key to any."""
    telling = [key for key in keys if key] or keys
    return all(partition_of(key, partitions, partitioner) == partition for key in telling)
