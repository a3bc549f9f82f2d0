"""The common parts of the transaction APIs: error codes by version, and partitions grouped by topic.

Kafka's requests do not number transactions. The node finds the current one in the transaction record
(``broker.transactions``), so any node accepts any of these requests.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from corgi.base.errors import TRANSACTION_FENCED
from corgi.base.ids import TopicId
from corgi.broker.transactions.record_format import Phase, TransactionState
from corgi.kafka.codec import Body, Int32
from corgi.kafka.context import KafkaContext
from corgi.kafka.errors import Code, transaction_code_of

PATIENCE_MS = 30_000  # for requests that carry no timeout
EMPTY = "Empty"
_LIVE = {
    Phase.OPEN: "Ongoing",
    Phase.COMMIT: "PrepareCommit",
    Phase.ABORT: "PrepareAbort",
    Phase.STAGED: "Ongoing",
}
_COMMITTED, _ABORTED = "CompleteCommit", "CompleteAbort"
STATES = frozenset((EMPTY, *_LIVE.values(), _COMMITTED, _ABORTED, "Dead", "PrepareEpochFence"))


class TopicPartitions(Body, frozen=True):
    """Partitions of one topic."""

    name: str
    partitions: tuple[Int32, ...]


def code_in_transaction(error: int, version: int, fenced_since: int) -> Code:
    """Return the code for a transactional producer. Before version ``fenced_since``, fencing has an older code."""
    if error == TRANSACTION_FENCED and version < fenced_since:
        return Code.INVALID_PRODUCER_EPOCH
    return transaction_code_of(error)


def known(context: KafkaContext, topics: Iterable[TopicPartitions]) -> Iterator[tuple[str, int, TopicId | None]]:
    """Yield (topic name, partition, topic id); the id is None if the partition does not exist."""
    for topic in topics:
        for partition in topic.partitions:
            found = context.topic_with(topic.name, partition)
            yield topic.name, partition, None if found is None else found.topic


def state_of(found: TransactionState) -> str:
    """Return Kafka's name for a transaction's state."""
    if found.state != Phase.DONE:
        return _LIVE[found.state]
    if not found.started_ms:
        return EMPTY
    return _COMMITTED if found.committed else _ABORTED


def by_topic(context: KafkaContext, partitions: Iterable[tuple[TopicId, int]]) -> tuple[TopicPartitions, ...]:
    """Group partitions by topic name, leaving out deleted topics."""
    places: dict[str, list[int]] = {}
    for topic, partition in partitions:
        found = context.services.router.topics.by_id.get(topic)
        if found is not None:
            places.setdefault(found.name, []).append(partition)
    return tuple([TopicPartitions(name, tuple(numbers)) for name, numbers in places.items()])
