"""Idempotent producers that continue their sequence numbers in a partition that does not know them.

That happens after a topic is deleted and created again. Kafka lets an unknown producer start at any sequence, so its
second batch can overtake its first, which is never stored. Corgi starts an unknown producer at 0, unless there is proof
that none of its earlier batches is outstanding:

1. The partition refuses a batch, and the client is told to retry.
2. A client retries from its oldest outstanding batch. So a batch whose sequence is not above that of the previous one
   on the connection has no outstanding predecessor.
3. The node introduces the producer at that sequence (``GroupState.apply_placeholder``) before it submits the batch.
"""

from typing import NamedTuple

from corgi.base.batches.batch import ATTRIBUTE_TRANSACTIONAL, BatchHeader, parse_header
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import GroupId, TopicId
from corgi.base.records import encode_placeholder
from corgi.broker.kafka.errors import Code
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost, log_in
from corgi.core.state.commands import guard_producer_at
from corgi.core.state.partitions.producers import SEQUENCE_MASK

PARTITIONS_MAX = 10_000  # per connection; a partition that is forgotten needs one more retry
PLACEHOLDER_S = 5.0


class _Arrival(NamedTuple):
    """The latest batch for a partition."""

    producer: tuple[int, int]  # ID and epoch
    sequence: int


class Continuations:
    """``watched`` has the partitions that have refused an unknown producer of one connection."""

    __slots__ = ("_host", "watched")

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self.watched: dict[tuple[TopicId, int], _Arrival] = {}

    def refused(self, group: GroupId, topic: TopicId, partition: int, batch: memoryview) -> Code:
        """Return the error for a batch whose sequence was refused."""
        header = parse_header(batch)
        hosted = self._host.groups[group]
        log = log_in(hosted, topic, partition)
        if log is None or header.producer_id in log.producers:
            return Code.OUT_OF_ORDER_SEQUENCE_NUMBER
        if header.attributes & ATTRIBUTE_TRANSACTIONAL:
            return Code.UNKNOWN_PRODUCER_ID  # the client continues with a new epoch
        if (topic, partition) not in self.watched:
            if len(self.watched) >= PARTITIONS_MAX:
                del self.watched[next(iter(self.watched))]
            producer = (header.producer_id, header.producer_epoch)
            self.watched[topic, partition] = _Arrival(producer, header.base_sequence)
        return Code.NOT_ENOUGH_REPLICAS

    def arrived(self, group: GroupId, topic: TopicId, partition: int, batch: memoryview) -> None:
        """Introduce the producer if its batch begins a round of retries. Call it before submitting the batch."""
        previous = self.watched.pop((topic, partition), None)
        if previous is None:
            return
        header = parse_header(batch)
        producer = (header.producer_id, header.producer_epoch)
        log = log_in(self._host.groups[group], topic, partition)
        if producer != previous.producer or log is None or header.producer_id in log.producers:
            return
        sequence = header.base_sequence
        self.watched[topic, partition] = _Arrival(producer, sequence)
        is_retry = (previous.sequence - sequence) & SEQUENCE_MASK < SEQUENCE_MASK // 2
        if is_retry and sequence:
            self._introduce(group, topic, partition, header)

    def _introduce(self, group: GroupId, topic: TopicId, partition: int, header: BatchHeader) -> None:
        placeholder = header._replace(last_offset_delta=-1)
        guards = [guard_producer_at(0, 0)]  # only a guarded command can have a placeholder
        body = encode_data([(topic, partition, encode_placeholder(placeholder))], guards)
        self._host.submit(
            group, CommandKind.DATA, body, lambda _: None, timeout_s=PLACEHOLDER_S, fence=Unfenced.GUARDED
        )
