"""Idempotent producers that continue their sequence numbers in a topic that was deleted and created again.

Kafka lets an unknown producer start at any sequence. Its second batch can then overtake its first, which is never
stored. Corgi starts an unknown producer at 0, unless there is proof that none of its earlier batches is outstanding:

1. A connection's batch is stored in a topic. That topic is deleted, and created again.
2. The connection sends the batch with the next sequence, which the new partition refuses.
3. The node claims all lower sequences there (``GroupState.claim``), and the client retries.
"""

from __future__ import annotations

from dataclasses import dataclass

from corgi.base import levels
from corgi.base.batch import ATTRIBUTE_TRANSACTIONAL, HEADER_BYTES, parse_header
from corgi.base.command import CommandKind, encode_data
from corgi.base.ids import GroupId, TopicId
from corgi.base.records import encode_claim
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.kafka.errors import Code
from corgi.state.commands import guard_producer_at
from corgi.state.producers import SEQUENCE_MASK

PARTITIONS_MAX = 10_000  # per connection; a producer that is forgotten gets UNKNOWN_PRODUCER_ID
CLAIM_S = 5.0

PartitionName = tuple[str, int]


@dataclass(slots=True)
class _Stored:
    """The header of a partition's last batch. ``claimed``: its sequences were claimed in a newer topic."""

    topic: TopicId
    header: bytes
    claimed: bool = False


class Continuations:
    """The last batch that one connection has stored in each partition."""

    __slots__ = ("_host", "_last")

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._last: dict[PartitionName, _Stored] = {}

    def stored(self, name: PartitionName, topic: TopicId, batch: memoryview) -> None:
        if len(self._last) >= PARTITIONS_MAX and name not in self._last:
            del self._last[next(iter(self._last))]
        self._last[name] = _Stored(topic, bytes(batch[:HEADER_BYTES]))

    def out_of_order(self, name: PartitionName, topic: TopicId, group: GroupId, batch: memoryview) -> Code | None:
        """Handle a batch whose sequence was refused. Return its error code if it continues an earlier topic."""
        last = self._last.get(name)
        if last is None or last.topic >= topic or self._host.groups[group].level < levels.DELAYS:
            return None
        header, before = parse_header(batch), parse_header(last.header)
        same_producer = (header.producer_id, header.producer_epoch) == (before.producer_id, before.producer_epoch)
        if not same_producer or header.attributes & ATTRIBUTE_TRANSACTIONAL:
            return None
        if header.base_sequence != (before.base_sequence + before.record_count) & SEQUENCE_MASK:
            return Code.OUT_OF_ORDER_SEQUENCE_NUMBER if last.claimed else None  # it is retried after its predecessor
        last.claimed = True
        claim = encode_claim(header._replace(base_sequence=0, last_offset_delta=header.base_sequence - 1))
        body = encode_data([(topic, name[1], claim)], [guard_producer_at(0, 0)])  # only a guarded command can claim
        self._host.submit(group, CommandKind.DATA, body, lambda _: None, timeout_s=CLAIM_S, fence=Unfenced.GUARDED)
        return Code.NOT_ENOUGH_REPLICAS
