"""The slot table: the log position of each slot of one group, its checksum, and a reference count of its batches.

It uses 20 bytes per slot, in typed arrays of 1,024 slots, and does not interpret values. A slot that is rewritten
(accepted again in a higher ballot, or moved) takes its latest position. The checksum identifies the chosen value,
wherever it is stored. Old blocks with few live slots are dropped. Those slots move to pages, which list their numbers.

Invariant: the values reported to ``space`` are exactly those with a positive count and a known position.
"""

from array import array
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import NamedTuple, override

from corgi.base.errors import check
from corgi.base.ids import Position, Slot
from corgi.core.log.space import Space

BLOCK_BITS = 10
BLOCK_SLOTS = 1 << BLOCK_BITS
_MASK = BLOCK_SLOTS - 1
_SPARSE = BLOCK_SLOTS // 4  # an old block with at most this many live slots is dropped
_COUNTED_SLOTS = 2 * BLOCK_SLOTS
PAGE_BITS = 17  # a page has at most 32,768 slots, and about 30 for chunks of single messages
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

    @property
    def slots(self) -> Sequence[int]:
        return range(self.first, self.first + len(self.positions))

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


class _Page(_Block):
    """The slots that remain of the dropped blocks in one range. ``numbers`` lists them in ascending order."""

    __slots__ = ("numbers",)

    def __init__(self) -> None:
        super().__init__(0)
        self.numbers: array[int] = array("q")

    @property
    @override
    def slots(self) -> Sequence[int]:
        return self.numbers

    def insert(self, slot: int, position: int, length: int, count: int, checksum: int) -> None:
        at = bisect_left(self.numbers, slot)
        for column, number in zip(self._columns(), (slot, position, length, count, checksum), strict=True):
            column.insert(at, number)
        self.live += count > 0
        self.missing += count > 0 and position < 0

    def delete(self, at: int) -> None:
        for column in self._columns():
            del column[at]

    def _columns(self) -> tuple[array[int], ...]:
        return self.numbers, self.positions, self.lengths, self.counts, self.checksums


class Run(NamedTuple):
    """Positions (-1 if not stored locally), lengths and checksums of slots from ``first`` on.

    The slots are consecutive, unless ``numbers`` lists them.
    """

    first: Slot
    positions: array[int]
    lengths: array[int]
    checksums: array[int]
    numbers: array[int] | None = None

    @property
    def slots(self) -> Sequence[int]:
        return range(self.first, self.first + len(self.positions)) if self.numbers is None else self.numbers

    def index_of(self, slot: Slot) -> int | None:
        slots = self.slots
        at = bisect_left(slots, slot)
        return at if at < len(slots) and slots[at] == slot else None

    def singles(self) -> Iterator[Run]:
        """Yield one run for each slot."""
        for at, slot in enumerate(self.slots):
            one = slice(at, at + 1)
            yield Run(Slot(slot), self.positions[one], self.lengths[one], self.checksums[one])


def no_checksums(count: int) -> array[int]:
    return array("I", (NO_CHECKSUM,)) * count


class SlotTable:
    """Maps each slot of one group to (position, length, count, checksum)."""

    __slots__ = ("_blocks", "_paged_to", "_pages", "_space", "last", "live_bytes", "live_values", "missing")

    def __init__(self, space: Space | None = None) -> None:
        self._space = space or Space(1)
        self._blocks: dict[int, _Block] = {}
        self._pages: dict[int, _Page] = {}
        self._paged_to = 0  # no page has a higher slot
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
            if isinstance(block, _Page):
                block.delete(at)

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
        self._pages.clear()
        self.last = Slot(0)

    def position(self, slot: Slot) -> Position:
        """Return the position of the value, or -1 if it is unknown or not yet written."""
        found = self._find(slot)
        return _UNKNOWN if found is None else Position(found[0].positions[found[1]])

    def length(self, slot: Slot) -> int:
        """Return the length of the value, or 0 if unknown."""
        found = self._find(slot)
        return 0 if found is None else found[0].lengths[found[1]]

    def bytes_between(self, first: int, last: int) -> int:
        """Return the total length of the slots from ``first`` to ``last``. Beyond a few blocks, it is extrapolated."""
        counted_from = max(first, last + 1 - _COUNTED_SLOTS)
        size = 0
        for number in range(counted_from >> BLOCK_BITS, (last >> BLOCK_BITS) + 1):
            if (block := self._blocks.get(number)) is not None:
                size += sum(block.lengths[max(counted_from - block.first, 0) : last + 1 - block.first])
        return size * (last + 1 - first) // (last + 1 - counted_from)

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
        numbers = sum(len(page.numbers) * page.numbers.itemsize for page in self._pages.values())
        return numbers + sum(len(block.positions) * SLOT_BYTES for block in self._all_blocks())

    def forget(self, below: Position, last: Slot) -> None:
        """Drop sparse blocks that end by slot ``last`` and are stored before ``below``, keeping their live slots."""
        for number in [n for n in self._blocks if (n + 1) << BLOCK_BITS <= last]:
            block = self._blocks[number]
            if block.live > _SPARSE or max(block.positions) >= below:
                continue
            del self._blocks[number]
            for at in [at for at, count in enumerate(block.counts) if count] if block.live else ():
                self._page(
                    block.first + at, block.positions[at], block.lengths[at], block.counts[at], block.checksums[at]
                )
        for number, page in list(self._pages.items()):
            if page.live < len(page.numbers):  # loaded from a snapshot, but never counted
                for at in reversed([at for at, count in enumerate(page.counts) if not count]):
                    page.delete(at)
            if not page.live:
                del self._pages[number]

    def runs(self, last: Slot) -> Iterator[Run]:
        """Yield the entries up to slot ``last`` as runs. The table may change between runs."""
        for number in sorted(self._blocks):
            block = self._blocks.get(number)
            if block is not None and block.first <= last:
                size = last - block.first + 1
                yield Run(Slot(block.first), block.positions[:size], block.lengths[:size], block.checksums[:size])
        for number in sorted(self._pages):
            page = self._pages.get(number)
            if page is not None and (size := bisect_left(page.numbers, last + 1)):
                columns = page.positions[:size], page.lengths[:size], page.checksums[:size], page.numbers[:size]
                yield Run(Slot(page.numbers[0]), *columns)

    def load(self, run: Run) -> None:
        """Load a run from another table's ``runs``, replacing the entries of its slots."""
        number, at = run.first >> BLOCK_BITS, run.first & _MASK
        is_block = run.numbers is None and len(run.positions) > 1
        if is_block and not at and number not in self._blocks and (not self._pages or run.first > self._paged_to):
            block = self._blocks[number] = _Block(run.first)
            block.positions, block.lengths, block.checksums = run.positions, run.lengths, run.checksums
            block.counts = array("I", (0,)) * len(run.positions)
            self.last = max(self.last, Slot(run.first + len(run.positions) - 1))
            return
        for slot, position, length, checksum in zip(run.slots, run.positions, run.lengths, run.checksums, strict=True):
            if not slot or (position < 0 and not length and not checksum):
                continue
            if is_block or self._find(Slot(slot)) is not None:
                self.put(Slot(slot), Position(position), length)
                self.identify(Slot(slot), checksum)
            else:
                self._page(slot, position, length, 0, checksum)

    def live_within(self, start: Position, end: Position) -> Iterator[Slot]:
        """Yield the live slots stored in [start, end). Slot 0 is yielded after each block, so the caller can pause."""
        for blocks in (self._blocks, self._pages):
            for number in sorted(blocks):
                block = blocks.get(number)
                if block is not None and block.live and min(block.positions) < end and max(block.positions) >= start:
                    slots = block.slots
                    found = [Slot(slots[at]) for at, position in enumerate(block.positions) if start <= position < end]
                    yield from filter(self.count, found)
                yield Slot(0)

    def without_position(self) -> Iterator[Slot]:
        """Yield the live slots that are not stored locally.

        Some may be missed if the table changes during iteration.
        """
        for block in [block for block in self._all_blocks() if block.missing]:
            for slot in [
                Slot(slot) for slot, position in zip(block.slots, block.positions, strict=True) if position < 0
            ]:
                if self.count(slot) and self.position(slot) < 0:
                    yield slot

    def _page(self, slot: int, position: int, length: int, count: int, checksum: int) -> None:
        """Add a slot to its page."""
        page = self._pages.get(slot >> PAGE_BITS)
        if page is None:
            page = self._pages[slot >> PAGE_BITS] = _Page()
        page.insert(slot, position, length, count, checksum)
        self._paged_to = max(self._paged_to, slot)
        self.last = max(self.last, Slot(slot))

    def _paged(self, slot: Slot) -> tuple[_Block, int] | None:
        page = self._pages.get(slot >> PAGE_BITS)
        if page is None:
            return None
        at = bisect_left(page.numbers, slot)
        return (page, at) if at < len(page.numbers) and page.numbers[at] == slot else None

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
        yield from self._pages.values()
        yield from self._blocks.values()

    def _cell(self, slot: Slot) -> tuple[_Block, int]:
        """Return the block and index of a slot, creating them if necessary."""
        if slot <= self._paged_to and (paged := self._paged(slot)) is not None:
            return paged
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
        if slot <= self._paged_to and (paged := self._paged(slot)) is not None:
            return paged
        block = self._blocks.get(slot >> BLOCK_BITS)
        at = slot & _MASK
        return None if block is None or at >= len(block.positions) else (block, at)
