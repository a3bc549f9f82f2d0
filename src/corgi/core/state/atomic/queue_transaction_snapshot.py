"""The snapshot sections of ``QueueTransactions``. There are none below feature level 7."""

from array import array
from collections.abc import Iterator, Sequence

import msgspec

from corgi.base.ids import Offset
from corgi.core.state.atomic.queue_transactions import Partition, QueueTransactions, StagedAcknowledgement
from corgi.core.state.queues.settled import Settled, decode_piece, encode_piece

PIECES_MAX = 32  # per section: 256 KiB
BOUNDS_MAX = 16_384  # per section
PRODUCERS_MAX = 512  # per section


class QueueTransactionSection(msgspec.Struct, frozen=True, array_like=True):
    """A part of the state. Sections add up in their order.

    Attributes:
        void: A partition, the floor of its void offsets, and some of their pieces.
        undecided: A partition, a producer ID, and some bounds of its runs.
        staged: Producer IDs with their staged acknowledgements.
    """

    void: tuple[Partition, Offset, Sequence[tuple[int, bytes]]] | None = None
    undecided: tuple[Partition, int, Sequence[int]] | None = None
    staged: Sequence[tuple[int, Sequence[StagedAcknowledgement]]] = ()

    def restore(self, state: QueueTransactions) -> None:
        if self.void is not None:
            partition, floor, pieces = self.void
            earlier = state.void.get(partition, Settled()).pieces
            state.void[partition] = Settled(floor, {**earlier, **{at: decode_piece(bits) for at, bits in pieces}})
        if self.undecided is not None:
            partition, producer_id, bounds = self.undecided
            state.undecided.setdefault(partition, {}).setdefault(producer_id, array("q")).extend(bounds)
        for producer_id, acknowledgements in self.staged:
            state.stage(producer_id, acknowledgements)


class CapturedQueueTransactions:
    """A copy of the state that later commands do not change."""

    def __init__(self, state: QueueTransactions) -> None:
        self._void = list(state.void.items())
        self._staged = list(state.staged.items())
        self._undecided = [
            (partition, producer_id, bounds[:])
            for partition, by_producer in state.undecided.items()
            for producer_id, bounds in by_producer.items()
        ]

    def sections(self) -> Iterator[QueueTransactionSection]:
        for partition, void in self._void:
            pieces = list(void.pieces.items())
            for first in range(0, max(len(pieces), 1), PIECES_MAX):
                encoded = [(number, encode_piece(bits)) for number, bits in pieces[first : first + PIECES_MAX]]
                yield QueueTransactionSection(void=(partition, void.floor, encoded))
        for partition, producer_id, bounds in self._undecided:
            for first in range(0, len(bounds), BOUNDS_MAX):
                some = bounds[first : first + BOUNDS_MAX].tolist()
                yield QueueTransactionSection(undecided=(partition, producer_id, some))
        for first in range(0, len(self._staged), PRODUCERS_MAX):
            yield QueueTransactionSection(staged=self._staged[first : first + PRODUCERS_MAX])
