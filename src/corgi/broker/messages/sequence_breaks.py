"""Sequence breaks of idempotent producers: recognising those that this node caused, and preventing undetectable ones.

A batch that is rejected temporarily (overloaded, no quorum, timeout) leaves a break before the batches that the client
sent after it. Applying those fails with "out of order", which would make the client give up. They are answered with
"unsettled" instead, which the client retries in order. A client that keeps repeating a later batch without the rejected
one no longer has that one, for example because another node has spooled it. It is then told of the break.

Invariant: no break is remembered for ever. The client may have stored the rejected batch through another node, so a
break also ends when the partition's state is past it.

For a producer id below the expiry mark, a partition without state for it accepts any sequence number, because the state
may have expired. So the producer's first batch is submitted alone, and later ones get "unsettled" until it has an
outcome. Otherwise the second batch could be stored without the first, which would then be rejected permanently. A node
that does not host the partition knows neither the mark nor the state. It treats every producer this way until it has
seen one of its batches stored.
"""

from collections.abc import Callable

from corgi.base.batches.batch import BatchHeader
from corgi.base.errors import BY_NUMBER, OK, OUT_OF_ORDER_SEQUENCE, UNSETTLED, CorgiError
from corgi.base.ids import TopicId
from corgi.base.ports import ClientSession

BREAKS_MAX = 10_000  # beyond this, the oldest is forgotten
REPEATS_MAX = 3  # of a later batch, without another attempt of the rejected one

_Key = tuple[ClientSession, TopicId, int, int]


class Repeats:
    """Counts how often a client has sent the batches after a break again. Each round is in ascending order."""

    __slots__ = ("_count", "_latest")

    def __init__(self) -> None:
        self._count = 0
        self._latest = -1

    def allow(self, sequence: int) -> bool:
        """Count a batch after the break, and return whether the missing one may still come."""
        if sequence <= self._latest:
            self._count += 1
        self._latest = sequence
        return self._count < REPEATS_MAX


class SequenceBreaks:
    """The lowest temporarily rejected sequence number, by client, partition and producer.

    ``first`` has the sequence numbers of first batches in flight, by partition and producer.
    """

    __slots__ = ("_repeated", "first", "lowest")

    def __init__(self) -> None:
        self.lowest: dict[_Key, int] = {}
        self._repeated: dict[_Key, Repeats] = {}
        self.first: dict[tuple[TopicId, int, int], int] = {}

    def __bool__(self) -> bool:
        return bool(self.lowest)

    def begin(self, client: ClientSession, topic: TopicId, partition: int, header: BatchHeader) -> None:
        """Register the first batch of a producer without state. Call ``ended`` when it has an outcome.

        Raises CorgiError "unsettled" if it must wait for an earlier batch.
        """
        producer, sequence = header.producer_id, header.base_sequence
        first = self.first.get((topic, partition, producer), sequence)
        key = (client, topic, partition, producer)
        is_after_break = self.lowest.get(key, sequence) < sequence
        if first != sequence or (is_after_break and self._may_be_filled(key, sequence)):
            raise CorgiError("unsettled", "the producer's previous batch is not stored yet")
        self.first[topic, partition, producer] = sequence

    def ended(self, topic: TopicId, partition: int, header: BatchHeader) -> None:
        """Record that a batch has an outcome."""
        key = (topic, partition, header.producer_id)
        if self.first.get(key) == header.base_sequence:
            del self.first[key]

    def answer(self, client: ClientSession, topic: TopicId, partition: int, header: BatchHeader, error: int) -> int:
        """Record a batch's result, and return the error to report to the client."""
        key = (client, topic, partition, header.producer_id)
        lowest = self.lowest.get(key)
        if error == OK:
            if lowest is not None and header.base_sequence >= lowest:
                self._forget(key)
            return error
        if error == OUT_OF_ORDER_SEQUENCE:
            is_after_break = lowest is not None and header.base_sequence > lowest
            return UNSETTLED if is_after_break and self._may_be_filled(key, header.base_sequence) else error
        if BY_NUMBER[error].retryable and (lowest is None or header.base_sequence <= lowest):
            self.lowest[key] = header.base_sequence
            self._repeated.pop(key, None)
            if len(self.lowest) > BREAKS_MAX:
                self._forget(next(iter(self.lowest)))
        return error

    def stored_before(self, key: _Key, sequence: int) -> None:
        """Forget a break before ``sequence``, which is the next one that the partition expects."""
        if self.lowest.get(key, sequence) < sequence:
            self._forget(key)

    def client_closed(self, client: ClientSession) -> None:
        for key in [key for key in self.lowest if key[0] is client]:
            self._forget(key)

    def forget_topics(self, is_deleted: Callable[[TopicId], bool]) -> None:
        """Forget the breaks in deleted topics. One remains if its batch was abandoned, or stored by another node."""
        for key in [key for key in self.lowest if is_deleted(key[1])]:
            self._forget(key)

    def _may_be_filled(self, key: _Key, sequence: int) -> bool:
        """Count a batch after the break. Return False, and forget the break, once it has been repeated too often."""
        if self._repeated.setdefault(key, Repeats()).allow(sequence):
            return True
        self._forget(key)
        return False

    def _forget(self, key: _Key) -> None:
        del self.lowest[key]
        self._repeated.pop(key, None)
