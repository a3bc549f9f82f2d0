"""What the APIs of transactions share: codes of errors as each version knows them, and partitions by topic.

Transactions of Kafka's protocol have no numbers; the node finds the one that is meant in its record
(``broker.transactions``), so any node takes any of these requests.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from corgi.base.errors import TRANSACTION_FENCED
from corgi.base.ids import TopicId
from corgi.broker.transactions.decided import Decided, Phase
from corgi.kafka.codec import Body, Int32
from corgi.kafka.context import KafkaContext
from corgi.kafka.errors import Code, transaction_code_of

PATIENCE_MS = 30_000  # of a request of which its client does not tell how long it waits
EMPTY = "Empty"
_LIVE = {
    Phase.OPEN: "Ongoing",
    Phase.COMMIT: "PrepareCommit",
    Phase.ABORT: "PrepareAbort",
    Phase.STAGED: "Ongoing",
}
_COMMITTED, _ABORTED = "CompleteCommit", "CompleteAbort"
STATES = frozenset((EMPTY, *_LIVE.values(), _COMMITTED, _ABORTED, "Dead", "PrepareEpochFence"))


class Places(Body, frozen=True):
    """Partitions of one topic."""

    name: str
    partitions: tuple[Int32, ...]


def code_in_transaction(error: int, version: int, told_fenced: int) -> Code:
    """What a transactional producer is told; before version ``told_fenced`` an older code says that it was fenced."""
    if error == TRANSACTION_FENCED and version < told_fenced:
        return Code.INVALID_PRODUCER_EPOCH
    return transaction_code_of(error)


def known(context: KafkaContext, topics: Iterable[Places]) -> Iterator[tuple[str, int, TopicId | None]]:
    """(topic's name, partition, topic's id, None if there is no such partition)."""
    for topic in topics:
        for partition in topic.partitions:
            found = context.having(topic.name, partition)
            yield topic.name, partition, None if found is None else found.topic


def state_of(found: Decided) -> str:
    """By Kafka's names."""
    if found.state != Phase.DONE:
        return _LIVE[found.state]
    if not found.started_ms:
        return EMPTY
    return _COMMITTED if found.committed else _ABORTED


def by_topic(context: KafkaContext, partitions: Iterable[tuple[TopicId, int]]) -> tuple[Places, ...]:
    """Partitions as Kafka names them; those of topics that are gone are left out."""
    places: dict[str, list[int]] = {}
    for topic, partition in partitions:
        found = context.services.router.topics.by_id.get(topic)
        if found is not None:
            places.setdefault(found.name, []).append(partition)
    return tuple([Places(name, tuple(numbers)) for name, numbers in places.items()])
