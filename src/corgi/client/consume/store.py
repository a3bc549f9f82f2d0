"""The interface that a database implements for ``mq.run_in``. ``corgi.contrib.sqlalchemy`` is one implementation."""

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol, override, runtime_checkable

from corgi.client.consume.delivered import Delivered
from corgi.client.consume.retry_policy import error_text

NOT_BEGUN = -1


class LocalUnit(NamedTuple):
    """A partition as a database identifies it. ``topic_id`` distinguishes a topic from an earlier one of that name."""

    cluster: str
    group: str
    topic: str
    topic_id: int
    partition: int


EarlierOffset = tuple[int, str] | tuple[int, str, LocalUnit]


class StoreTroubleError(Exception):
    """The database is unreachable or busy. No message is at fault, and the outcome of a commit is unknown."""


class HandlerFailedError(Exception):
    """The transaction was rolled back because its handler failed."""

    def __init__(self, error: Exception) -> None:
        super().__init__(error_text(error))
        self.error = error

    @override
    def __reduce__(self) -> tuple[type[HandlerFailedError], tuple[Exception]]:
        return type(self), (self.error,)


class Store(Protocol):
    """A database that stores a handler's writes and the partition's offset in one transaction.

    Both methods raise ``StoreTroubleError`` for transient errors, and CorgiError "consumer-fenced" if the partition
    has been claimed with a higher owner epoch.

    If the database can lose commits, as in a failover to a replica that lags, add
    `async act_from(unit, owner_epoch, messages, next_offset, expected_offset)`. It is called in place of `act`, and
    raises CorgiError "checkpoint-moved" unless the stored offset is exactly `expected_offset`. The run then continues
    at the offset that `claim` returns. Without it, lost commits are noticed only after a `StoreTroubleError`.

    With four further methods, a run continues safely after a restore, a recovery or a promotion of the cluster:

    - `async offset_history(unit) -> str` and `async set_offset_history(unit, history)` read and write one text for each
      partition. It is "" at first, and when an operator has set the offset.
    - `async earlier_offsets(unit) -> list[tuple[int, str, LocalUnit]]` returns each offset that another cluster has
      for the same consumer group, topic name and partition, with that text and its unit. The unit may be omitted, but a
      deleted topic's offset can then be mistaken for that of a new one.
    - `async forget_owner(unit)` sets the partition's owner epoch to 0.
    """

    @property
    def concurrency(self) -> int:
        """The number of transactions that may run at once."""
        ...

    async def claim(self, unit: LocalUnit, owner_epoch: int) -> int:
        """Fence all lower owner epochs, and return the next offset to handle, or -1 if none is stored."""
        ...

    async def act(
        self, unit: LocalUnit, owner_epoch: int, messages: Sequence[Delivered[Any]], next_offset: int
    ) -> None:
        """Run one transaction that calls the handler, unless ``messages`` is empty, and stores ``next_offset``.

        If the call is cancelled, it must either roll back and raise, or commit and return.

        Raises:
            HandlerFailedError: The handler failed and the transaction was rolled back.
            CorgiError: "checkpoint-moved" if the stored offset is past the first message.
        """
        ...


@runtime_checkable
class ExactStore(Protocol):
    """The optional method of a ``Store`` that moves the offset only from an expected value."""

    async def act_from(
        self,
        unit: LocalUnit,
        owner_epoch: int,
        messages: Sequence[Delivered[Any]],
        next_offset: int,
        expected_offset: int,
    ) -> None: ...


@runtime_checkable
class HistoryStore(Protocol):
    """The optional methods of a ``Store``, which record the history of the cluster that each offset belongs to."""

    async def offset_history(self, unit: LocalUnit) -> str: ...

    async def set_offset_history(self, unit: LocalUnit, history: str) -> None: ...

    async def earlier_offsets(self, unit: LocalUnit) -> Sequence[EarlierOffset]: ...

    async def forget_owner(self, unit: LocalUnit) -> None: ...


class LocalStatistics(NamedTuple):
    """Totals of one run in a database.

    Attributes:
        handled: Messages whose transaction was committed.
        transactions: Committed transactions.
        failed: Transactions that were rolled back.
        dead: Messages that were dead-lettered.
        handovers: Partitions that were assigned to this consumer.
        lost_units: Partitions that were taken away without a handover.
    """

    handled: int
    transactions: int
    failed: int
    dead: int
    handovers: int
    lost_units: int
