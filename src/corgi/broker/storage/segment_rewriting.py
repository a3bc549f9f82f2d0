"""Rewriting of sparse segments: their live values are copied forward at a limited rate, so that they can be deleted.

Only segments that no startup scan needs are considered, so recent data is never copied. A value is written as a STORE
record, which is not a vote. Its slot points to the new position once that is durable, unless the value has died
meanwhile. An unreadable value is first repaired from a peer, and moved later.

On a full disk, the emptiest segment is rewritten even if little of it is dead, into the reserve (``disk_space``). That
space is set aside, because a segment that is only partly emptied frees nothing. If more is dead in the current
segment, the log continues in the spare, so that this segment can be rewritten first.

Invariant: one segment is rewritten at a time, within ``rewrite_bytes_per_s`` and with at most IN_FLIGHT_BYTES and
IN_FLIGHT_VALUES in flight.
"""

from __future__ import annotations

from collections.abc import Iterator

from corgi.base.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, Position, Slot
from corgi.base.limits import MIB
from corgi.base.ports import LogRecord, RecordKind
from corgi.broker.groups.context import NodeContext
from corgi.broker.groups.values import Values
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.storage.repair import Repairs
from corgi.broker.storage.snapshots import Snapshotter
from corgi.log.record import ALIGNMENT, BATCH_HEADER_BYTES, DATA_FROM, RECORD_HEADER_BYTES

IN_FLIGHT_BYTES = 4 * MIB
IN_FLIGHT_VALUES = 512  # each takes about 1 KiB of objects, however small it is
BLOCKS_PER_STEP = 64  # slot table blocks searched in one step
THINNED_BELOW = 0.8  # the live fraction below which a segment that held a dropped group is rewritten
CROWDED_BELOW = 0.875  # the same for a segment that existed while the disk was full
GAIN_SHARE_MIN = 1 / 64  # of a segment, which rewriting it on a full disk must gain
LARGE_GAIN_SHARE = 1 / 8  # a gain that is worth rewriting several segments, ending one early, or delaying commands
SNAPSHOTS_S = 10.0  # how long a full disk waits for the snapshots that cover its last filled segment
MOVE_OVERHEAD_BYTES = BATCH_HEADER_BYTES + RECORD_HEADER_BYTES + ALIGNMENT  # at most, for one value
REST_S = 5.0  # delay before retrying a segment that could not be emptied


class SegmentRewriter:
    """Chooses sparse segments and moves their live values."""

    def __init__(
        self, ctx: NodeContext, disk_space: DiskSpace, values: Values, snapshots: Snapshotter, repairs: Repairs
    ) -> None:
        self._ctx = ctx
        self._disk_space = disk_space
        self._values = values
        self._snapshots = snapshots
        self._repairs = repairs
        self._segment = 0  # being emptied
        self._found: Iterator[tuple[GroupId, Slot]] = iter(())
        self._in_flight: dict[tuple[GroupId, Slot], int] = {}
        self._crowded_to = 0  # the newest segment when the disk was last full
        self._crowded_at = 0.0  # when that segment was first seen
        self._budget = 0.0
        self._since = ctx.clock.now()
        self._tried: dict[int, float] = {}  # when each segment was last processed

    @property
    def has_work(self) -> bool:
        return bool(self._segment or self._in_flight)

    def advance(self, now: float, needed: int) -> None:
        """Move some values. ``needed`` is the first segment that a startup scan needs."""
        options = self._ctx.options
        per_second = options.rewrite_bytes_per_s
        self._budget = min(self._budget + (now - self._since) * per_second, per_second / 4)
        self._since = now
        if self._disk_space.full:
            self._observe_full_disk(now)
        chosen = self._segment or self._choose(now, needed)
        self._disk_space.moving_bytes = self._bytes_to_move(chosen)
        if not self._segment and 0 < chosen < needed:
            self._segment = chosen
            self._found = self._search(chosen)
            self._ctx.count("segments_rewritten")
        blocks = 0
        while self._segment and self._budget > 0 and self._may_write():
            found = next(self._found, None)
            if found is None:
                self._tried[self._segment] = now
                self._segment = 0
            elif found[1]:
                self._move(*found)
            else:
                blocks += 1
                if blocks == BLOCKS_PER_STEP:
                    return

    def _observe_full_disk(self, now: float) -> None:
        self._disk_space.withheld_bytes = self._bytes_to_withhold()
        if self._crowded_to != self._ctx.wal.segment:
            self._crowded_to = self._ctx.wal.segment
            self._crowded_at = now

    def _may_write(self) -> bool:
        in_flight = sum(self._in_flight.values())
        within_limits = in_flight < IN_FLIGHT_BYTES and len(self._in_flight) < IN_FLIGHT_VALUES
        return within_limits and self._disk_space.for_moves(in_flight)

    def _bytes_to_move(self, segment: int) -> int:
        """Return the log space that the live values of a segment need. Segment 0 does not exist, and has none."""
        space = self._values.space
        return space.bytes_in(segment) + space.values_in(segment) * MOVE_OVERHEAD_BYTES

    def _gain(self, segment: int) -> int:
        """Return the log space that rewriting a segment would free.

        A moved value that does not fit in the current segment leaves its end unused.
        """
        unused_end = self._values.space.typical_length(segment)
        return self._ctx.wal.segment_bytes - DATA_FROM - unused_end - self._bytes_to_move(segment)

    def _dead_bytes_in_reserve(self) -> int:
        """Return the space that dead records take in the current segment."""
        wal = self._ctx.wal
        reserve = [segment for segment in wal.segments() if segment >= wal.segment]
        return max(0, sum(map(self._gain, reserve)) - wal.unused_bytes)

    def _bytes_to_withhold(self) -> int:
        """Return the size of the spare, less what rewriting the current and the emptiest segment would free."""
        wal = self._ctx.wal
        segments = wal.segments()
        if len(segments) <= 2:
            return 0  # the disk is too small for a spare
        gain = max((self._gain(segment) for segment in segments if segment < wal.segment), default=0)
        return max(0, wal.segment_bytes - self._dead_bytes_in_reserve() - max(0, gain))

    def stored(self, group: GroupId, slot: Slot) -> None:
        """Record that a moved value is durable at its new position."""
        if self._in_flight.pop((group, slot), None) is not None:
            self._ctx.count("values_moved")

    def _choose(self, now: float, needed: int) -> int:
        """Return the oldest sparse segment, or on a full disk the emptiest one, or 0.

        On a full disk, it may be one that a startup scan still needs, because the snapshots follow at once.
        """
        space = self._values.space
        self._tried = {s: at for s, at in self._tried.items() if space.has(s) and now < at + REST_S}
        is_full = self._disk_space.full
        expects_snapshots = is_full and now < self._crowded_at + SNAPSHOTS_S
        end = self._ctx.wal.segment if expects_snapshots else needed
        segments = [s for s in range(max(1, space.oldest), end) if s not in self._tried and space.values_in(s)]
        return self._emptiest(segments) if is_full else self._first_sparse(segments)

    def _first_sparse(self, segments: list[int]) -> int:
        space = self._values.space
        thinned_to = max(self._snapshots.void_before) // space.segment_bytes
        for segment in segments:
            below = self._ctx.options.rewrite_below
            if segment < self._crowded_to:
                below = CROWDED_BELOW
            elif segment <= thinned_to:
                below = THINNED_BELOW
            if space.bytes_in(segment) < below * space.segment_bytes:
                return segment
        return 0

    def _emptiest(self, segments: list[int]) -> int:
        """Return the emptiest segment, or 0 if it gains too little or must wait for space in the reserve."""
        wal = self._ctx.wal
        gain_min = GAIN_SHARE_MIN * wal.segment_bytes
        gains = {segment: gain for segment in segments if (gain := self._gain(segment)) >= gain_min}
        large_gain = LARGE_GAIN_SHARE * wal.segment_bytes
        if sum(gains.values()) < large_gain:
            return 0
        segment = max(gains, key=gains.__getitem__)
        gain = gains[segment]
        has_spare = wal.unused_bytes > wal.segment_bytes
        if has_spare and self._dead_bytes_in_reserve() > max(gain, large_gain):
            wal.end_segment()
            return 0
        fits = self._disk_space.for_emptying(self._bytes_to_move(segment), is_urgent=gain >= large_gain)
        return segment if fits else 0

    def _search(self, segment: int) -> Iterator[tuple[GroupId, Slot]]:
        """Yield the segment's live values. Slot 0 marks a searched block, at which the caller may pause."""
        size = self._values.space.segment_bytes
        for group in self._ctx.groups:
            for slot in group.slots.live_within(Position(segment * size), Position((segment + 1) * size)):
                yield group.id, slot

    def _move(self, group: GroupId, slot: Slot) -> None:
        key = (group, slot)
        if key in self._in_flight:
            return
        values = self._values
        length = values.tables[group].length(slot)
        self._in_flight[key] = length
        self._budget -= length

        def read(value: Buffer | CorgiError) -> None:
            if isinstance(value, CorgiError) or self._ctx.groups[group].is_absent:
                del self._in_flight[key]
                if slot in values.faulty[group]:
                    self._repairs.want(group, slot)
            else:
                self._ctx.wal.append(LogRecord(RecordKind.STORE, group, Ballot(0), slot, Slot(0), value))

        found = values.read_here(group, slot, read)
        if found is not None:
            read(found)
