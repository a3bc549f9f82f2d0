"""The results of ``publish_nowait`` and ``publish_many``, computed on demand.

A record needs no future or task of its own: its receipt follows from the outcome of its batch and its position in it.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Generator, Iterator, Sequence
from copy import copy
from itertools import chain
from typing import Any, overload, override

import msgspec

from corgi.base.errors import CorgiError
from corgi.client.core.batch import Outcome
from corgi.client.messages import Receipt
from corgi.client.transport.write_calls import CANCELLED_IN_DOUBT


def receipt_of(outcome: Outcome, index: int) -> Receipt:
    """Return the receipt of a record whose outcome is known, or raise its error."""
    if (error := outcome.error) is not None:
        outcome.observe_error()
        raise copy(error) from error.__cause__  # a traceback of the shared error would hold the outcome and the values
    offset = outcome.base_offset
    if offset >= 0:
        if outcome.withdrawn is not None:
            index = outcome.position_of(index)
        return Receipt(outcome.topic, outcome.partition, offset + index, outcome.timestamp_ms)
    node = outcome.spooled_on
    return Receipt(outcome.topic, outcome.partition, offset, -1 if node else outcome.timestamp_ms, node)


def _future_of(outcome: Outcome) -> asyncio.Future[None]:
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    outcome.wake(future)
    return future


class _Witness:
    """An object that only a receipt holds. A weak reference to the receipt itself would make every one costlier."""

    __slots__ = ("__weakref__",)


class PendingReceipt(msgspec.Struct, eq=False, gc=False):  # a struct, as one is created per message
    """A message in flight. Await it, any number of times, to get its `Receipt` or raise its `CorgiError`."""

    _outcome: Outcome
    _index: int
    _witness: _Witness | None = None

    def __await__(self) -> Generator[Any, None, Receipt]:
        outcome = self._outcome
        if not outcome.done:
            try:
                yield from _future_of(outcome)
            except asyncio.CancelledError as cancellation:
                cancellation.add_note(CANCELLED_IN_DOUBT)
                raise
        if outcome.error is not None:
            outcome.errors_read.add(self._index)
        return receipt_of(outcome, self._index)

    @property
    def done(self) -> bool:
        """Whether the outcome is known."""
        return self._outcome.done

    def result(self) -> Receipt:
        """Return the receipt without waiting.

        Raises:
            CorgiError: The error of a failed message, or `invalid-argument` if the outcome is not known yet.
        """
        if not self._outcome.done:
            raise CorgiError("invalid-argument", "the outcome is not known yet: await the receipt")
        if self._outcome.error is not None:
            self._outcome.errors_read.add(self._index)
        return receipt_of(self._outcome, self._index)

    @override
    def __repr__(self) -> str:
        state = "pending" if not self._outcome.done else repr(self._outcome.error or self.result())
        return f"<PendingReceipt {self._outcome.topic}/{self._outcome.partition} {state}>"


def witness_of(receipt: PendingReceipt) -> _Witness:
    """Return an object that can be referred to weakly, and that lives exactly as long as the receipt."""
    if receipt._witness is None:
        receipt._witness = _Witness()
    return receipt._witness


class Outcomes(Sequence["Receipt | CorgiError"]):
    """The `Receipt` or `CorgiError` of each item of `publish_many`, in the order of the items."""

    __slots__ = ("_count", "_outcomes", "_positions", "_starts")

    def __init__(self) -> None:
        # Runs of consecutive items in one batch: the index of the first item, the batch, and the position in the batch.
        self._starts: list[int] = []
        self._outcomes: list[Outcome] = []
        self._positions: list[int] = []
        self._count = 0

    @overload
    def __getitem__(self, index: int) -> Receipt | CorgiError: ...
    @overload
    def __getitem__(self, index: slice) -> list[Receipt | CorgiError]: ...
    @override
    def __getitem__(self, index: int | slice) -> Receipt | CorgiError | list[Receipt | CorgiError]:
        if isinstance(index, slice):
            return [self._item(item) for item in range(*index.indices(self._count))]
        if index < 0:
            index += self._count
        if not 0 <= index < self._count:
            raise IndexError("item index out of range")
        return self._item(index)

    @override
    def __len__(self) -> int:
        return self._count

    @override
    def __iter__(self) -> Iterator[Receipt | CorgiError]:
        for outcome, position, count in self._runs():
            for index in range(position, position + count):
                yield _result(outcome, index)

    @override
    def __getstate__(self) -> tuple[None, dict[str, object]]:
        """Pickle and copy only the results, without the batches, which refer to the client."""
        outcomes = list(map(_result_only, self._outcomes))
        return None, {name: getattr(self, name) for name in self.__slots__} | {"_outcomes": outcomes}

    @property
    def errors(self) -> dict[int, CorgiError]:
        """The errors of the failed items, by item index."""
        return {
            start + item: error
            for start, (outcome, _, count) in zip(self._starts, self._runs(), strict=True)
            if (error := outcome.observe_error()) is not None
            for item in range(count)
        }

    def raise_first(self) -> None:
        """Raise the error of the first failed item, if there is one.

        Raises:
            CorgiError: That error, with these `outcomes`. It is `in_doubt` unless no item was stored.
        """
        if all(outcome.error is None for outcome in self._outcomes):
            return
        errors = self.errors
        index, first = next(iter(errors.items()))
        text = f"{len(errors)} of {len(self)} messages failed, the first at index {index}: {first.message}"
        in_doubt = len(errors) < len(self) or any(error.in_doubt for error in errors.values())
        failure = CorgiError(first.code, text, hint=first.hint, in_doubt=in_doubt)
        failure.outcomes = self
        raise failure

    def add_run(self, outcome: Outcome, position: int, count: int) -> None:
        """Internal: append ``count`` items that are the records of ``outcome`` from ``position``."""
        if not self._outcomes or self._outcomes[-1] is not outcome or not self._continues(position):
            self._starts.append(self._count)
            self._outcomes.append(outcome)
            self._positions.append(position)
        self._count += count

    def add_each(self, outcomes: list[Outcome], positions: list[int]) -> None:
        """Internal: append one item for each outcome and position."""
        self._starts.extend(range(self._count, self._count + len(outcomes)))
        self._outcomes.extend(outcomes)
        self._positions.extend(positions)
        self._count += len(outcomes)

    async def settle(self) -> None:
        """Internal: wait until every outcome is known."""
        try:
            for outcome in self._outcomes:
                if not outcome.done:
                    await _future_of(outcome)
        except asyncio.CancelledError as cancellation:
            cancellation.add_note(CANCELLED_IN_DOUBT)
            raise

    def _continues(self, position: int) -> bool:
        return self._positions[-1] + self._count - self._starts[-1] == position

    def _runs(self) -> Iterator[tuple[Outcome, int, int]]:
        """Yield the outcome, position and item count of each run."""
        ends = chain(self._starts[1:], (self._count,))
        for start, end, outcome, position in zip(self._starts, ends, self._outcomes, self._positions, strict=True):
            yield outcome, position, end - start

    def _item(self, index: int) -> Receipt | CorgiError:
        run = bisect_right(self._starts, index) - 1
        return _result(self._outcomes[run], self._positions[run] + index - self._starts[run])


def _result_only(outcome: Outcome) -> Outcome:
    plain = Outcome(outcome.topic, outcome.partition)
    plain.done, plain.error, plain.spooled_on = outcome.done, outcome.observe_error(), outcome.spooled_on
    plain.base_offset, plain.timestamp_ms = outcome.base_offset, outcome.timestamp_ms
    plain.withdrawn = outcome.withdrawn
    return plain


def _result(outcome: Outcome, index: int) -> Receipt | CorgiError:
    return outcome.observe_error() or receipt_of(outcome, index)
