"""Partitions that join a transaction with their first batch, without AddPartitionsToTxn (KIP-890)."""

from collections.abc import Sequence
from typing import NamedTuple

from corgi.base.ids import GroupId, TopicId
from corgi.broker.kafka.context import KafkaContext
from corgi.broker.kafka.errors import Code, joining_code_of
from corgi.broker.service.waits import error_number_of
from corgi.broker.transactions.record_checks import OPEN_OR_NEXT
from corgi.wire.transaction_messages import OpenTransaction

Producer = tuple[int, int]  # ID and epoch


class Place(NamedTuple):
    """A partition and its Paxos group."""

    group: GroupId
    topic: TopicId
    partition: int


async def join(context: KafkaContext, name: str, producer: Producer, places: Sequence[Place], timeout_ms: int) -> Code:
    """Add partitions to the producer's transaction, which is opened if necessary. Return the code for Produce."""
    missing = tuple([(place.topic, place.partition) for place in places if not _has_joined(context, producer, place)])
    if not missing:
        return Code.NONE
    message = OpenTransaction(name, *producer, OPEN_OR_NEXT, missing, (), 0, timeout_ms)
    error = await error_number_of(context.services.transactions.transactions.begin(message))
    return joining_code_of(error)


def _has_joined(context: KafkaContext, producer: Producer, place: Place) -> bool:
    """Return whether this replica admits the producer. If it is stale, the epoch has ended and the batch is fenced."""
    group = context.node.groups[place.group]
    if not group.is_serving:
        return False
    log = group.machine.partitions.get((place.topic, place.partition))
    return log is not None and not group.machine.transactions.admits(*producer, log)
