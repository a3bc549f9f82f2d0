"""The slot table: the log position of each slot of one group, its checksum, and a reference count of its batches.

It uses 20 bytes per slot, in typed arrays of 1,024 slots, and does not interpret values. A slot that is rewritten
(accepted again in a higher ballot, or moved) takes its latest position. The checksum identifies the chosen value,
wherever it is stored. Old blocks with few live slots are shrunk to those slots.

Invariant: the values reported to ``space`` are exactly those with a positive count and a known position.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from typing import NamedTuple

from corgi.base.errors import check
from corgi.base.ids import Position, Slot
from corgi.log.space import Space

BLOCK_BITS = 10
BLOCK_SLOTS = 1 << BLOCK_BITS
_MASK = BLOCK_SLOTS - 1
_SPARSE = BLOCK_SLOTS // 16  # a block with at most this many live slots is stored as single slots
_UNKNOWN = Position(-1)
NO_CHECKSUM = 0
SLOT_BYTES = 20


class _Block:
    """Up to BLOCK_SLOTS slots from ``first``. ``live`` have a positive count; ``missing`` of those lack a position."""

    __slots__ = ("checksums", "counts", "first", "lengths", "live", "missing", "positions")

    def __init__(self, first: int) -> None:
        self.first = first
        self.live = 0
        self.missing = 0
        self.positions: array[int] = array("q")
        self.lengths: array[int] = array("I")
        self.counts: array[int] = array("I")
        self.checksums: array[int] = array("I")

    def reach(self, at: int) -> None:
        """Grow the arrays to include index ``at``."""
        missing = at + 1 - len(self.positions)
        if missing == 1:  # the common case: the next slot
            self.positions.append(-1)
            self.lengths.append(0)
            self.counts.append(0)
            self.checksums.append(NO_CHECKSUM)
        elif missing > 0:
            self.positions.extend(array("q", (-1,)) * missing)
            self.lengths.extend(array("I", (0,)) * missing)
            self.counts.extend(array("I", (0,)) * missing)
            self.checksums.extend(no_checksums(missing))


class Run(NamedTuple):
    """Positions (-1 if not stored locally), lengths and checksums of consecutive slots from ``first`` on."""

    first: Slot
    positions: array[int]
    lengths: array[int]
    checksums: array[int]


def no_checksums(count: int) -> array[int]:
    return array("I", (NO_CHECKSUM,)) * count


class SlotTable:
    """Maps each slot of one group to (position, length, count, checksum)."""

    __slots__ = ("_blocks", "_singles", "_space", "last", "live_bytes", "live_values", "missing")

    def __init__(self, space: Space | None = None) -> None:
        self._space = space or Space(1)
        self._blocks: dict[int, _Block] = {}
        self._singles: dict[int, _Block] = {}  # live slots of dropped blocks, as blocks of one
        self.last = Slot(0)  # the highest slot put or counted
        self.missing = 0  # number of live slots without a position
        self.live_values = 0  # number of live slots with a position
        self.live_bytes = 0  # their total length

    def put(self, slot: Slot, position: Position, length: int) -> None:
        """Record where the value of ``slot`` is stored. Position -1 means not yet written."""
        block, at = self._cell(slot)
        live = block.counts[at] > 0
        before = block.positions[at]
        if live:
            if before >= 0:
                self._remove(Position(before), block.lengths[at])
            else:
                self._miss(block, -1)
            if position >= 0:
                self._add(position, length)
            else:
                self._miss(block, 1)
        block.positions[at] = position
        block.lengths[at] = length

    def identify(self, slot: Slot, checksum: int) -> None:
        """Record the checksum of the chosen value of ``slot``."""
        block, at = self._cell(slot)
        block.checksums[at] = checksum

    def hold(self, slot: Slot, count: int, checksum: int = NO_CHECKSUM) -> None:
        """Add ``count`` references to the value of ``slot``, one per indexed batch, and record a given checksum."""
        if count <= 0:
            return
        block, at = self._cell(slot)
        if checksum:
            block.checksums[at] = checksum
        if not block.counts[at]:
            block.live += 1
            position = block.positions[at]
            if position >= 0:
                self._add(Position(position), block.lengths[at])
            else:
                self._miss(block, 1)
        block.counts[at] += count

    def release(self, slot: Slot, count: int) -> None:
        """Remove ``count`` references."""
        block, at = self._cell(slot)
        left = block.counts[at] - count
        check(left >= 0, f"slot {slot} was released more often than it was held")
        block.counts[at] = left
        if not left:
            block.live -= 1
            position = block.positions[at]
            if position >= 0:
                self._remove(Position(position), block.lengths[at])
            else:
                self._miss(block, -1)
            if block.first == slot and block is self._singles.get(slot):
                del self._singles[slot]

    def release_all(self) -> None:
        """Remove all references."""
        for block in self._all_blocks():
            for at, count in enumerate(block.counts):
                if count and block.positions[at] >= 0:
                    self._remove(Position(block.positions[at]), block.lengths[at])
            block.counts = array("I", (0,)) * len(block.counts)
            block.live = block.missing = 0
        self.missing = 0

    def clear(self) -> None:
        """Remove all slots."""
        self.release_all()
        self._blocks.clear()
        self._singles.clear()
        self.last = Slot(0)

    def position(self, slot: Slot) -> Position:
        """Return the position of the value, or -1 if it is unknown or not yet written."""
        found = self._find(slot)
        return _UNKNOWN if found is None else Position(found[0].positions[found[1]])

    def length(self, slot: Slot) -> int:
        """Return the length of the value, or 0 if unknown."""
        found = self._find(slot)
        return 0 if found is None else found[0].lengths[found[1]]

    def count(self, slot: Slot) -> int:
        """Return the number of indexed batches in the value."""
        found = self._find(slot)
        return 0 if found is None else found[0].counts[found[1]]

    def checksum(self, slot: Slot) -> int:
        """Return the checksum of the chosen value, or NO_CHECKSUM."""
        found = self._find(slot)
        return NO_CHECKSUM if found is None else found[0].checksums[found[1]]

    @property
    def memory_bytes(self) -> int:
        """The memory used by the table, excluding spare array capacity."""
        return sum(len(block.positions) * SLOT_BYTES for block in self._all_blocks())

    def forget(self, below: Position, last: Slot) -> None:
        """Drop sparse blocks that end by slot ``last`` and are stored before ``below``, keeping their live slots."""
        for number in [n for n in self._blocks if (n + 1) << BLOCK_BITS <= last]:
            block = self._blocks[number]
            if block.live > _SPARSE or max(block.positions) >= below:
                continue
            del self._blocks[number]
            for at, count in enumerate(block.counts):
                if count:
                    single = self._singles[block.first + at] = _Block(block.first + at)
                    single.live = 1
                    single.missing = int(block.positions[at] < 0)
                    single.positions.append(block.positions[at])
                    single.lengths.append(block.lengths[at])
                    single.counts.append(count)
                    single.checksums.append(block.checksums[at])

    def runs(self, last: Slot) -> Iterator[Run]:
        """Yield the entries up to slot ``last`` as runs. The table may change between runs."""
        for blocks in (self._blocks, self._singles):
            for number in sorted(blocks):
                block = blocks.get(number)
                if block is not None and block.first <= last:
                    size = last - block.first + 1
                    yield Run(Slot(block.first), block.positions[:size], block.lengths[:size], block.checksums[:size])

    def load(self, run: Run) -> None:
        """Load a run from another table's ``runs``, replacing the entries of its slots."""
        number, at = run.first >> BLOCK_BITS, run.first & _MASK
        if not at and len(run.positions) > 1 and number not in self._blocks and not self._singles:
            block = self._blocks[number] = _Block(run.first)
            block.positions, block.lengths, block.checksums = run.positions, run.lengths, run.checksums
            block.counts = array("I", (0,)) * len(run.positions)
            self.last = max(self.last, Slot(run.first + len(run.positions) - 1))
            return
        for i, position in enumerate(run.positions):
            if run.first + i and (position >= 0 or run.lengths[i] or run.checksums[i]):
                self.put(Slot(run.first + i), Position(position), run.lengths[i])
                self.identify(Slot(run.first + i), run.checksums[i])

    def live_within(self, start: Position, end: Position) -> Iterator[Slot]:
        """Yield the live slots stored in [start, end). Slot 0 is yielded after each block, so the caller can pause."""
        for number in sorted({*self._blocks}):
            block = self._blocks.get(number)
            if block is not None and block.live:
                for at, position in enumerate(block.positions):
                    if start <= position < end and block.counts[at]:
                        yield Slot(block.first + at)
            yield Slot(0)
        for slot in [s for s, block in self._singles.items() if start <= block.positions[0] < end]:
            yield Slot(slot)

    def without_position(self) -> Iterator[Slot]:
        """Yield the live slots that are not stored locally.

        Some may be missed if the table changes during iteration.
        """
        for block in [block for block in self._all_blocks() if block.missing]:
            for slot in [Slot(block.first + at) for at, position in enumerate(block.positions) if position < 0]:
                if self.count(slot) and self.position(slot) < 0:
                    yield slot

    def _add(self, position: Position, length: int) -> None:
        self.live_values += 1
        self.live_bytes += length
        self._space.add(position, length)

    def _remove(self, position: Position, length: int) -> None:
        self.live_values -= 1
        self.live_bytes -= length
        self._space.remove(position, length)

    def _miss(self, block: _Block, more: int) -> None:
        block.missing += more
        self.missing += more

    def _all_blocks(self) -> Iterator[_Block]:
        yield from self._singles.values()
        yield from self._blocks.values()

    def _cell(self, slot: Slot) -> tuple[_Block, int]:
        """Return the block and index of a slot, creating them if necessary."""
        if self._singles and (single := self._singles.get(slot)) is not None:
            return single, 0
        number, at = slot >> BLOCK_BITS, slot & _MASK
        block = self._blocks.get(number)
        if block is None:
            check(slot > 0, f"invalid slot number {slot}")
            block = self._blocks[number] = _Block(number << BLOCK_BITS)
        if at >= len(block.positions):
            block.reach(at)
            self.last = max(self.last, slot)
        return block, at

    def _find(self, slot: Slot) -> tuple[_Block, int] | None:
        if self._singles and (single := self._singles.get(slot)) is not None:
            return single, 0
        block = self._blocks.get(slot >> BLOCK_BITS)
        at = slot & _MASK
        return None if block is None or at >= len(block.positions) else (block, at)
