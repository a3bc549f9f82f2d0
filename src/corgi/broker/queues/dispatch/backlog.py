"""What all parts of a dispatcher share: the messages of the partition, and which of them are settled."""

from typing import Protocol

from corgi.base.ids import Offset
from corgi.broker.key_index.names import is_keyless, without_priority
from corgi.broker.queues.dispatch.queue_state import Queue, single_name
from corgi.broker.queues.dispatch.sources import Source
from corgi.broker.service.scopes import Scope
from corgi.core.state.queues.settled import Settled


class DispatcherHost(Protocol):
    """The surroundings of a dispatcher."""

    @property
    def crowded(self) -> bool:
        """Whether no more than READY_MIN queues should be ready."""
        ...

    @property
    def packing(self) -> bool:
        """Whether ready queues beyond UNPACKED_MIN should be packed into the table."""
        ...

    @property
    def takers(self) -> int:
        """The number of takers that take from all queues."""
        ...

    def steady_ms(self) -> int:
        """Return the time of a clock that never steps. All times in a dispatcher are of this clock."""
        ...

    def elapsed_ms(self) -> int:
        """Return the Paxos group's elapsed time, in which the retry table has its deadlines."""
        ...

    def schedule(self) -> None:
        """Call ``step`` soon, and wake the takers that have something to take."""
        ...

    @property
    def scope(self) -> Scope: ...


class Backlog:
    """The messages of one consumer group in one partition.

    A queue is *unordered* if its messages have no key, or its ``key_concurrency`` is above 1. Each of its messages
    is then leased as a *single*: a queue of one message.

    Attributes:
        settled: The group's settled set, as last applied.
        keys_unordered: The group has ``key_concurrency``.
        exceptions: The names of the queues for which a key's own limit reverses ``keys_unordered``.
        had_unordered_keys: Some key has been unordered at some time, so singles with a key may exist.
        cost: The work done since it was last collected, in bytes of the delivery schedule's budget.
    """

    __slots__ = ("cost", "exceptions", "had_unordered_keys", "keys_unordered", "settled", "source")

    def __init__(self, source: Source, settled: Settled) -> None:
        self.source = source
        self.settled = settled
        self.keys_unordered = self.had_unordered_keys = False
        self.exceptions: frozenset[int] = frozenset()
        self.cost = 0

    @property
    def has_unordered_keys(self) -> bool:
        return self.keys_unordered or bool(self.exceptions)

    def is_gone(self, offset: Offset) -> bool:
        """Return whether the message is settled or deleted."""
        return offset < self.source.log.start or self.settled.has(offset)

    def is_removed(self, offset: Offset) -> bool:
        """Return whether cleanup has removed the message, and the index has forgotten it. It may be unsettled."""
        source = self.source
        return offset < source.log.cleaned.to and source.covered_to(offset) > offset and not source.hash_at(offset)

    def is_unordered(self, name: int) -> bool:
        return self.keys_unordered != (name in self.exceptions) or is_keyless(name)

    def name_at(self, offset: int) -> int | None:
        """Return the name of the queue in which this message is leased, or None if the index has none."""
        name = self.source.hash_at(offset)
        return single_name(offset) if name and self.is_unordered(name) else name

    def key_of(self, queue: Queue) -> int:
        """Return the name that all queues and singles of one key share, whatever their priority."""
        name = queue.parent if queue.single else queue.name
        return (without_priority(name) or 1) if self.source.priorities > 1 else name
