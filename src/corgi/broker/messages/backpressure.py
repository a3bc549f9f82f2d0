"""What a publisher sees of a Paxos group whose backlog is full (``paxos_groups/backlog``).

- An idempotent producer's batch is refused as "overloaded". Its later batches are refused too, until that one returns
  or is stored through another node. They would otherwise be replicated, only to be rejected as out of order.
- Any other batch is accepted, because a refusal would lose it or change its order. So is a copy of a stored batch,
  which later ones could push out of the window for duplicates. Its connection is not read until it has an outcome.
"""

from collections import Counter
from collections.abc import Callable
from typing import Protocol, runtime_checkable

from corgi.base.batches.batch import BatchHeader
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.ports import ClientSession
from corgi.broker.messages.sequence_breaks import BREAKS_MAX, Repeats

_Key = tuple[ClientSession, TopicId, int, int]


@runtime_checkable
class Pausable(Protocol):
    """An optional extension of ``ClientSession`` that stops reading requests for a while."""

    def pause(self) -> None: ...

    def resume(self) -> None: ...


class Pauses:
    """Counts the reasons for which each connection is not read."""

    __slots__ = ("_reasons",)

    def __init__(self) -> None:
        self._reasons: Counter[ClientSession] = Counter()

    def add(self, client: ClientSession) -> None:
        if isinstance(client, Pausable):
            self._reasons[client] += 1
            if self._reasons[client] == 1:
                client.pause()

    def remove(self, client: ClientSession) -> None:
        if client in self._reasons and isinstance(client, Pausable):
            self._reasons[client] -= 1
            if not self._reasons[client]:
                del self._reasons[client]
                client.resume()

    def client_closed(self, client: ClientSession) -> None:
        self._reasons.pop(client, None)


class _Refusal:
    """A refused batch. ``repeats`` counts the rounds of later batches that came without it."""

    __slots__ = ("epoch", "repeats", "sequence")

    def __init__(self, header: BatchHeader) -> None:
        self.epoch = header.producer_epoch
        self.sequence = header.base_sequence
        self.repeats = Repeats()


class RefusedBatches:
    """The batch that each idempotent producer must send again, by client and partition."""

    __slots__ = ("by_producer",)

    def __init__(self) -> None:
        self.by_producer: dict[_Key, _Refusal] = {}

    def add(self, client: ClientSession, topic: TopicId, partition: int, header: BatchHeader) -> None:
        if len(self.by_producer) >= BREAKS_MAX:
            del self.by_producer[next(iter(self.by_producer))]
        self.by_producer[client, topic, partition, header.producer_id] = _Refusal(header)

    def check(self, client: ClientSession, topic: TopicId, partition: int, header: BatchHeader) -> None:
        """Raise CorgiError "unsettled" if the batch follows a refused one.

        A producer that keeps repeating a later batch no longer has the refused one. The partition's state decides then.
        """
        key = (client, topic, partition, header.producer_id)
        refusal = self.by_producer.get(key)
        if refusal is None:
            return
        sequence = header.base_sequence
        is_later = sequence > refusal.sequence and header.producer_epoch == refusal.epoch
        if is_later and refusal.repeats.allow(sequence):
            raise CorgiError("unsettled", "the producer's previous batch was refused, and must be sent again first")
        del self.by_producer[key]

    def stored_before(self, key: _Key, sequence: int) -> None:
        """Forget a refusal before ``sequence``, which is the next one that the partition expects."""
        refusal = self.by_producer.get(key)
        if refusal is not None and refusal.sequence < sequence:
            del self.by_producer[key]

    def client_closed(self, client: ClientSession) -> None:
        for key in [key for key in self.by_producer if key[0] is client]:
            del self.by_producer[key]

    def forget_topics(self, is_deleted: Callable[[TopicId], bool]) -> None:
        for key in [key for key in self.by_producer if is_deleted(key[1])]:
            del self.by_producer[key]
