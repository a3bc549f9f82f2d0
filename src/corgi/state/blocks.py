"""Column storage for a partition's index, divided into blocks.

A block holds up to BLOCK_BATCHES batches. Only a partition's last block grows. A full block never changes, so a
snapshot can read it without copying it; compaction assembles new blocks instead.

Invariant: in a block without a ``spans`` column, each batch extends to the next one. With it, there may be holes.
"""

from __future__ import annotations

from array import array
from itertools import pairwise
from typing import NamedTuple

from corgi.base.ids import Offset, Slot

BLOCK_BATCHES = 1 << 11
ENTRY_BYTES = 24  # offset 4, slot 4, position 4, length 4, time 8; plus 4 for the span if there are holes


class Block:
    """Index entries. Offsets and slots are relative to the first entry; ``spans`` counts each batch's offsets."""

    __slots__ = ("lengths", "offset", "offsets", "places", "slot", "slots", "spans", "times")

    def __init__(self, offset: Offset, slot: Slot) -> None:
        self.offset = offset
        self.slot = slot
        self.offsets: array[int] = array("I")
        self.slots: array[int] = array("I")
        self.places: array[int] = array("I")
        self.lengths: array[int] = array("I")
        self.times: array[int] = array("q")
        self.spans: array[int] | None = None

    def append(self, offset: Offset, slot: Slot, at: int, length: int, time: int, span: int) -> None:
        """Add a batch.

        A column is widened when a number does not fit. That happens with batches that claim billions of records, with
        slots far apart, and with slots below the block's first, where compaction has put rewritten batches.
        """
        try:
            self.offsets.append(offset - self.offset)
        except OverflowError:
            self.offsets = array("q", self.offsets)
            self.offsets.append(offset - self.offset)
        try:
            self.slots.append(slot - self.slot)
        except OverflowError:
            self.slots = array("q", self.slots)
            self.slots.append(slot - self.slot)
        self.places.append(at)
        self.lengths.append(length)
        self.times.append(time)
        if self.spans is not None:
            self.spans.append(span)

    def extend(self, other: Block, start: int, stop: int, spans: array[int]) -> None:
        """Add the entries ``start:stop`` of another block, which has the given spans."""
        self.offsets = _joined(self.offsets, other.offsets[start:stop], other.offset - self.offset)
        self.slots = _joined(self.slots, other.slots[start:stop], other.slot - self.slot)
        self.places += other.places[start:stop]
        self.lengths += other.lengths[start:stop]
        self.times += other.times[start:stop]
        if self.spans is not None:
            self.spans += spans[start:stop]

    def cut(self, count: int) -> None:
        if count == len(self.times):
            return  # also, a column cannot be resized while a snapshot has a view of it
        for column in (self.offsets, self.slots, self.places, self.lengths, self.times):
            del column[count:]
        if self.spans is not None:
            del self.spans[count:]

    def copy(self) -> Block:
        twin = Block(self.offset, self.slot)
        twin.offsets = self.offsets[:]
        twin.slots = self.slots[:]
        twin.places = self.places[:]
        twin.lengths = self.lengths[:]
        twin.times = self.times[:]
        twin.spans = None if self.spans is None else self.spans[:]
        return twin

    def spans_until(self, end: int) -> array[int]:
        """Return the span of each batch, given that the next block starts at offset ``end``."""
        if self.spans is not None:
            return self.spans
        bounds = [*self.offsets, end - self.offset]
        return array("I", [after - before for before, after in pairwise(bounds)])


class Dropped(NamedTuple):
    """Batches that were removed from the index: the entries ``start:stop`` of a block."""

    block: Block
    start: int
    stop: int


class Assembly:
    """Builds new blocks, in offset order, from parts of old ones and single batches. All but the last are full."""

    def __init__(self) -> None:
        self.blocks: list[Block] = []

    def take(self, block: Block, start: int, stop: int, spans: array[int]) -> None:
        """Add the entries ``start:stop`` of a block."""
        while start < stop:
            offset, slot = Offset(block.offset + block.offsets[start]), Slot(block.slot + block.slots[start])
            into = self._open(offset, slot)
            until = min(stop, start + BLOCK_BATCHES - len(into.times))
            into.extend(block, start, until, spans)
            start = until

    def put(self, offset: Offset, slot: Slot, at: int, length: int, time: int, span: int) -> None:
        """Add one batch."""
        self._open(offset, slot).append(offset, slot, at, length, time, span)

    def _open(self, offset: Offset, slot: Slot) -> Block:
        if not self.blocks or len(self.blocks[-1].times) == BLOCK_BATCHES:
            self.blocks.append(Block(offset, slot))
            self.blocks[-1].spans = array("I")
        return self.blocks[-1]


def _joined(column: array[int], more: array[int], shift: int) -> array[int]:
    """Return ``column`` followed by ``more``, whose numbers are relative to a base that is ``shift`` higher."""
    shifted = [number + shift for number in more] if shift else more
    if column.typecode == "I":
        try:
            return column + array("I", shifted)
        except OverflowError:
            column = array("q", column)
    return column + array("q", shifted)
