"""Idempotent producers (KIP-98): the last five batches of each producer in a partition, as replicated state.

Invariant: at most one batch is stored per producer id, epoch and sequence. Batches are stored in sequence order and
without gaps, unless they were spooled. A refused batch changes nothing here.
"""

from __future__ import annotations

from array import array

from corgi.base import errors
from corgi.base.ids import Offset
from corgi.base.limits import PRODUCER_WINDOW
from corgi.core.state.outcomes import AppendResult

SEQUENCE_MASK = 0x7FFF_FFFF  # sequence numbers wrap from 2^31 - 1 to 0

OUT_OF_ORDER = AppendResult(errors.OUT_OF_ORDER_SEQUENCE, Offset(-1))
FENCED = AppendResult(errors.PRODUCER_FENCED, Offset(-1))
UNNUMBERED = AppendResult(errors.CORRUPT_BATCH, Offset(-1))

_WINDOW_CELLS = 2 * PRODUCER_WINDOW


class Producer:
    """One producer in one partition.

    Attributes:
        window: The first sequence and base offset of each recent batch, oldest first. The batches are consecutive, so
            each ends where the next starts, and the last ends at ``next_sequence``.
        holes: Ranges of lower sequences (first, end) that are not known to be stored. They may still arrive from a
            spool; see ``spooled``.
    """

    __slots__ = ("epoch", "holes", "log_time_ms", "next_sequence", "window")

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self.next_sequence = 0
        self.log_time_ms = 0  # of its last batch; an idle producer is eventually forgotten
        self.window: array[int] = array("q")
        self.holes: tuple[tuple[int, int], ...] = ()

    def remember(self, first: int, delta: int, base_offset: Offset, log_time_ms: int) -> None:
        """Record that the sequences ``first`` to ``first + delta`` were stored at ``base_offset``."""
        window = self.window
        window.append(first)
        window.append(base_offset)
        if len(window) > _WINDOW_CELLS:
            del window[:2]
        self.next_sequence = (first + delta + 1) & SEQUENCE_MASK
        self.log_time_ms = log_time_ms

    def offset_of(self, first: int, delta: int) -> Offset | None:
        """Return the base offset of exactly this batch, or None if it is not in the window."""
        window = self.window
        end = self.next_sequence
        after = (first + delta + 1) & SEQUENCE_MASK
        for i in range(len(window) - 2, -2, -2):
            if window[i] == first and end == after:
                return Offset(window[i + 1])
            end = window[i]
        return None

    def copy(self) -> Producer:
        twin = Producer(self.epoch)
        twin.next_sequence = self.next_sequence
        twin.log_time_ms = self.log_time_ms
        twin.window = self.window[:]
        twin.holes = self.holes
        return twin


def judge(
    known: Producer | None, epoch: int, first: int, delta: int, *, expired: bool
) -> tuple[AppendResult | None, Producer | None]:
    """Check a batch's sequence. Return (result, None) if it is not to be appended, or else (None, state to update).

    ``expired`` means that the producer's state may have been forgotten, so any first sequence is accepted.
    """
    if epoch < 0 or first < 0:
        return UNNUMBERED, None
    if known is None:
        if first != 0 and not expired:
            return OUT_OF_ORDER, None
        new = Producer(epoch)
        new.holes = ((0, first),) if first else ()
        return None, new
    if epoch < known.epoch:
        return FENCED, None
    if epoch > known.epoch:
        if first != 0:
            return OUT_OF_ORDER, None
        return None, Producer(epoch)
    stored = known.offset_of(first, delta)
    if stored is not None:
        return AppendResult(errors.OK, stored), None
    if first != known.next_sequence:
        return OUT_OF_ORDER, None
    return None, known
