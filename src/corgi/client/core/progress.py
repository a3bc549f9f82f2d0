"""A consumer's progress in one unit (a partition or slice): in-flight records and the resulting checkpoint.

Records are delivered in offset order and completed in any order. A checkpoint is the offset below which everything is
complete, plus the completed ranges above it. Offsets with no record to deliver (compacted, in another slice, or control
batches) do not count as gaps.

Invariant: a checkpoint never covers a record that is in flight or has not been seen.
"""

from collections import deque
from collections.abc import Iterable, Sequence

from corgi.base.support.offset_ranges import committed, difference, ranges_of, union

RANGES_MAX = 1_000  # per checkpoint
Range = tuple[int, int]  # [start, end)


class Progress:
    """Records below ``position`` have been seen. ``open`` holds the offsets that are delivered and not complete."""

    __slots__ = ("_accounted", "_count", "_restored", "open", "position", "slices")

    def __init__(self, offset: int, ranges: Iterable[Range] = ()) -> None:
        """Resume from a checkpoint. ``ranges`` are the completed ranges above ``offset``, sorted and disjoint."""
        self.position = offset
        self.open: dict[int, int] = {}  # offset -> number of records seen before it
        self._count = 0
        self._restored = deque(ranges)
        self.slices = 0  # of the partition, once a record was read
        # Offsets that no later commit may report as handled: never handed out here, or reported already.
        self._accounted = list(committed(offset, tuple(self._restored)))

    @property
    def unread_ranges(self) -> int:
        """The completed ranges that reading has not passed yet. Each has a place in the checkpoint."""
        return len(self._restored)

    def register_received(self, offsets: Sequence[int], position: int) -> Sequence[int]:
        """Register received records and advance to ``position``. Return the offsets that are not already complete.

        ``offsets`` must be ascending and not below the current position.
        """
        first = offsets[0] if offsets else position
        if first > self.position:  # deleted by retention, before the start time, or in other slices
            self._accounted.append((self.position, first))
        self.position = max(self.position, position)
        if not self._restored:
            count = self._count
            self._count = count + len(offsets)
            self.open.update(zip(offsets, range(count, self._count), strict=True))
            return offsets
        wanted = []
        for offset in offsets:
            self._pass_restored(offset)
            if not self._restored or offset < self._restored[0][0]:
                wanted.append(offset)
                self.open[offset] = self._count
            self._count += 1
        self._pass_restored(self.position)
        return wanted

    def _pass_restored(self, end: int) -> None:
        """Count each restored range below ``end`` as a record, so that it stays complete if a filter hides its own."""
        while self._restored and self._restored[0][0] < end:
            self._count += 1
            if self._restored[0][1] > end:
                break
            self._restored.popleft()

    def skip(self, offsets: Iterable[int]) -> None:
        """Note records that a filter has left out, so that no commit reports them as handled."""
        self._accounted += ranges_of(offsets)

    def done(self, offset: int) -> bool:
        """Mark a record as complete. Return False if it was never delivered or is already complete."""
        return self.open.pop(offset, None) is not None

    def take_handled(self, checkpoint: tuple[int, tuple[Range, ...]]) -> tuple[Range, ...]:
        """Return the ranges of ``checkpoint`` that were handed out here and that no earlier call returned."""
        covered, accounted = committed(*checkpoint), union(self._accounted, ())
        self._accounted = list(union(accounted, covered))
        return difference(covered, accounted)

    def without(self, offsets: Iterable[int]) -> Progress:
        """Return a copy in which ``offsets`` are not complete. No record may be in flight.

        If that needs more than RANGES_MAX ranges, the lowest of ``offsets`` stay complete. Dropping ranges instead
        would process other records twice.
        """
        assert not self.open
        offset, ranges = self.checkpoint()
        left = deque([(0, offset), *ranges])
        done: list[Range] = []
        for undone in sorted(offsets):
            while left and left[0][1] <= undone:
                done.append(left.popleft())
            if left and left[0][0] <= undone:
                first, end = left.popleft()
                if first < undone:
                    done.append((first, undone))
                if undone + 1 < end:
                    left.appendleft((undone + 1, end))
        done += left
        if not done or done[0][0] > 0:
            done.insert(0, (0, 0))
        kept = done[-RANGES_MAX - 1 :]
        return Progress(kept[0][1], kept[1:])

    def checkpoint(self, ranges_max: int = RANGES_MAX) -> tuple[int, tuple[Range, ...]]:
        """Return (offset, ranges). Ranges beyond ``ranges_max`` are omitted, so their records may be redelivered."""
        ranges: list[Range] = []
        offset = self.position
        tail = bool(self.open)  # whether an in-flight record holds the offset back
        if self.open:
            opened = iter(self.open.items())
            offset, before = next(opened)
            last = offset
            for at, count in opened:
                if count - before > 1:
                    ranges.append((last + 1, at))
                    if len(ranges) == ranges_max:
                        return offset, tuple(ranges)
                last, before = at, count
            if self._count - before > 1:
                ranges.append((last + 1, self.position))
        for first, end in self._restored:
            if not tail and first <= offset:
                offset = max(offset, end)
            elif ranges and first <= ranges[-1][1]:
                ranges[-1] = (ranges[-1][0], max(end, ranges[-1][1]))
            else:
                ranges.append((max(first, self.position), end))
        return offset, tuple(ranges[:ranges_max])
