"""Column storage for a partition's index, divided into blocks.

A block holds up to BLOCK_BATCHES batches. Only a partition's last block grows. A full block never changes, so a
snapshot can read it without copying it; compaction assembles new blocks instead.

Invariants: in a block without a ``spans`` column, each batch extends to the next one. With it, there may be holes.
Only a block with that column can have ``chunks``.
"""

from array import array
from itertools import pairwise
from typing import NamedTuple

from corgi.base.batches.objects import FIRST_OBJECT
from corgi.base.ids import Offset, Slot

BLOCK_BATCHES = 1 << 11
ENTRY_BYTES = 24  # offset 4, slot 4, position 4, length 4, time 8; plus 4 with holes, and 16 more with chunks


class ChunkFacts(NamedTuple):
    """What the index knows about the batches of a chunk: their highest original slot, and the first one's time."""

    origin: Slot
    first_time: int


class ChunkColumns(NamedTuple):
    """The ``ChunkFacts`` of a block's entries. For a single batch, both numbers are 0."""

    origins: array[int]
    first_times: array[int]

    @classmethod
    def empty(cls, count: int) -> ChunkColumns:
        return cls(array("q", (0,)) * count, array("q", (0,)) * count)

    def part(self, start: int, stop: int) -> ChunkColumns:
        return ChunkColumns(self.origins[start:stop], self.first_times[start:stop])


class Block:
    """Index entries. Offsets and slots are relative to the first entry; ``spans`` counts each entry's offsets."""

    __slots__ = ("_full_bytes", "chunks", "lengths", "offset", "offsets", "places", "slot", "slots", "spans", "times")

    def __init__(self, offset: Offset, slot: Slot) -> None:
        self.offset = offset
        self.slot = slot
        self.offsets: array[int] = array("I")
        self.slots: array[int] = array("I")
        self.places: array[int] = array("I")
        self.lengths: array[int] = array("I")
        self.times: array[int] = array("q")
        self.spans: array[int] | None = None
        self.chunks: ChunkColumns | None = None
        self._full_bytes = 0

    def bytes_of(self, start: int, stop: int) -> int:
        """Return the total size of the entries ``start:stop``. That of a whole, full block is computed only once."""
        if stop - start < BLOCK_BATCHES:
            return sum(self.lengths[start:stop])
        self._full_bytes = self._full_bytes or sum(self.lengths)
        return self._full_bytes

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
            if self.chunks is not None:
                self.chunks.origins.append(0)
                self.chunks.first_times.append(0)

    def mark_chunk(self, facts: ChunkFacts) -> None:
        """Record that the last entry is a chunk."""
        if self.chunks is None:
            self.chunks = ChunkColumns.empty(len(self.times))
        self.chunks.origins[-1], self.chunks.first_times[-1] = facts

    def original_slots(self) -> list[int]:
        """Return each entry's slot, or for a chunk the highest slot that its batches came from."""
        slots = [self.slot + slot for slot in self.slots]
        if self.chunks is None:
            return slots
        return [origin or slot for origin, slot in zip(self.chunks.origins, slots, strict=True)]

    def extend(self, other: Block, start: int, stop: int, spans: array[int]) -> None:
        """Add the entries ``start:stop`` of another block, which has the given spans."""
        chunks = None if other.chunks is None else other.chunks.part(start, stop)
        if self.chunks is None and chunks is not None and any(chunks.origins):
            self.chunks = ChunkColumns.empty(len(self.times))
        if self.chunks is not None:
            for column, more in zip(self.chunks, chunks or ChunkColumns.empty(stop - start), strict=True):
                column.extend(more)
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
        self._full_bytes = 0
        for column in (self.offsets, self.slots, self.places, self.lengths, self.times, *(self.chunks or ())):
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
        twin.chunks = None if self.chunks is None else self.chunks.part(0, len(self.times))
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


class Replaced(Dropped):
    """Dropped batches that have a new copy."""

    __slots__ = ()


def objects_in(part: Dropped) -> list[tuple[Slot, int]]:
    """Return the slot number and the position in the block of those entries that are objects."""
    block, start, stop = part
    lowest = FIRST_OBJECT - block.slot
    if block.chunks is None or max(block.slots[start:stop], default=lowest - 1) < lowest:
        return []
    return [(Slot(block.slot + block.slots[j]), j) for j in range(start, stop) if block.slots[j] >= lowest]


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

    def put(
        self, offset: Offset, slot: Slot, at: int, length: int, time: int, span: int, chunk: ChunkFacts | None = None
    ) -> None:
        """Add one batch or chunk."""
        block = self._open(offset, slot)
        block.append(offset, slot, at, length, time, span)
        if chunk is not None:
            block.mark_chunk(chunk)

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
