"""The interfaces through which delivery reads partitions and stored values.

The state machine and the node implement them, so delivery depends on neither consensus nor storage layout.
"""

from collections.abc import Callable, Mapping
from typing import Protocol

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, LeaderEpoch, Offset, Slot, TopicId
from corgi.base.topics.filters import Filter


class BatchEntry(Protocol):
    """The location of an applied batch or chunk: ``length`` bytes at offset ``at`` in the value of ``slot``."""

    @property
    def base_offset(self) -> Offset: ...
    @property
    def slot(self) -> Slot: ...
    @property
    def at(self) -> int: ...
    @property
    def length(self) -> int: ...
    @property
    def epoch(self) -> LeaderEpoch: ...
    @property
    def records(self) -> int: ...
    @property
    def chunk(self) -> bool: ...


class TransactionsView(Protocol):
    """The transaction state of a partition that readers need."""

    def stable_end(self, end: Offset) -> Offset: ...

    def hides(self, producer_id: int, offset: Offset) -> bool: ...


class AppliedLog(Protocol):
    """The applied batches of one partition. Indexes shift when the log start advances; offsets never change."""

    @property
    def topic(self) -> TopicId: ...
    @property
    def partition(self) -> int: ...
    @property
    def open(self) -> bool: ...
    @property
    def why_ended(self) -> tuple[int, str]:
        """The error number and message for readers once the partition is closed."""
        ...

    @property
    def start(self) -> Offset: ...
    @property
    def end(self) -> Offset: ...
    @property
    def count(self) -> int: ...
    @property
    def filters(self) -> Mapping[str, Filter]: ...
    @property
    def transactions(self) -> TransactionsView | None:
        """None if the partition has never had a transaction."""
        ...

    def find(self, offset: Offset) -> int: ...

    def entry(self, i: int) -> BatchEntry: ...


ReadValue = Callable[[GroupId, Slot, Callable[[bytes | CorgiError], None]], Buffer | CorgiError | None]
"""Returns the value if it is in memory, or an error if it is unavailable.

Otherwise it returns None and calls the callback later, never before it returns.
"""

ReadCachedValue = Callable[[GroupId, Slot], Buffer | None]
"""Returns a stored value if it can be read and verified without waiting for the disk, else None."""

ValueLength = Callable[[GroupId, Slot], int]
"""Returns the length of a value without reading it, or 0 if unknown."""


class ObjectParts(Protocol):
    """Selects what a reader downloads of an object."""

    def part_of[E: BatchEntry](
        self, group: GroupId, log: AppliedLog, entry: E, offset: Offset, time_ms: int | None = None
    ) -> E:
        """Return the entry of the first part of an object that reaches ``offset`` and ``time_ms``, or of its last.

        The caller must read the result's slot at once. If it has to wait, it must then ask for the part again.
        """
        ...

    def is_failing(self, group: GroupId, slot: Slot) -> bool:
        """Return whether the latest attempt to read an object has failed."""
        ...
