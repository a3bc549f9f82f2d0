"""The common parts of the transaction APIs: error codes by version, and partitions grouped by topic.

Kafka's requests do not number transactions. The node finds the current one in the transaction record
(``broker.transactions``), so any node accepts any of these requests.

A timeout ends a producer's epoch just as a successor does, but clients treat fencing as fatal. So a producer that has
only timed out gets an error after which its client aborts and continues (the aim of KIP-588).
"""

from collections.abc import Iterable, Iterator
from typing import Protocol

from corgi.base.errors import TRANSACTION_FENCED, CorgiError, InvariantError
from corgi.base.ids import TopicId
from corgi.broker.kafka.api import AnyCall, Renewal
from corgi.broker.kafka.codec import Body, Int32
from corgi.broker.kafka.context import KafkaContext
from corgi.broker.kafka.errors import Code, transaction_code_of
from corgi.broker.transactions.record_format import Phase, TransactionState

PATIENCE_MS = 30_000  # for requests that carry no timeout
STREAMS_CLIENT = "-StreamThread-"  # in the client ID of every producer of Kafka Streams
_RENEWING = ("apache-kafka-java", "kgo")  # how their software names begin; kgo is franz-go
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


class ProducerRequest(Protocol):
    """The fields with which a request names its producer."""

    @property
    def name(self) -> str: ...

    @property
    def producer_id(self) -> int: ...

    @property
    def producer_epoch(self) -> int: ...


async def code_for_producer(
    call: AnyCall, error: int, fenced_since: int, timed_out: Code = Code.UNKNOWN_PRODUCER_ID
) -> Code:
    """Like ``code_in_transaction``, but return ``timed_out`` if the producer was fenced only by its timeout."""
    code = code_in_transaction(error, call.version, fenced_since)
    if error != TRANSACTION_FENCED:
        return code
    request: ProducerRequest = call.request
    return await unless_timed_out(call, request.name, (request.producer_id, request.producer_epoch), code, timed_out)


async def unless_timed_out(call: AnyCall, name: str, producer: tuple[int, int], fenced: Code, timed_out: Code) -> Code:
    """Return ``fenced`` or ``timed_out``, by what ended the producer's epoch, or a code to retry if that is unknown."""
    if _recovers_only_from_fencing(call):
        return fenced
    try:
        was_timed_out = await call.context.services.transactions.epochs.was_timed_out(name, producer, PATIENCE_MS)
    except InvariantError:
        raise
    except CorgiError as error:
        return transaction_code_of(error.kind.number)
    return timed_out if was_timed_out else fenced


def _recovers_only_from_fencing(call: AnyCall) -> bool:
    """Return whether the client needs a new producer after a timeout, and so must be told that it is fenced.

    Kafka Streams replaces a fenced producer, but its thread dies of an abortable error. aiokafka and kafka-python keep
    their old epoch after an abort, so all their later transactions would fail. Any other library may do the same.
    """
    return STREAMS_CLIENT in call.client_id or call.session.renewal is Renewal.UNKNOWN


def renews_after_offsets(call: AnyCall, code: Code) -> bool:
    """Return whether the code means an expired ID, and the client is librdkafka.

    It aborts after UNKNOWN_PRODUCER_ID for its offsets, and renews its ID when that abort is refused. It sends no
    abort unless AddOffsetsToTxn has succeeded, and the usual code for its offsets is fatal.
    """
    return code == Code.INVALID_PRODUCER_ID_MAPPING and call.session.renewal is Renewal.IN_ABORT


def renewal_of(software_name: str, software_version: str) -> Renewal:
    """Classify a client library. Some wrappers of librdkafka put their own version before the library's."""
    if software_name.startswith("confluent-kafka") or "rdkafka" in software_name + software_version:
        is_old = software_version.rpartition("rdkafka-")[2].startswith(("0.", "1."))
        return Renewal.AFTER_ERROR if is_old else Renewal.IN_ABORT
    return Renewal.AFTER_ERROR if software_name.startswith(_RENEWING) else Renewal.UNKNOWN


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
