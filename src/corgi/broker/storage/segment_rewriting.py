"""Rewriting of sparse segments: their live values are copied forward at a limited rate, so that they can be deleted.

Only segments that no startup scan needs are considered, so recent data is never copied. A value is written as a STORE
record, which is not a vote. Its slot points to the new position once that is durable, unless the value has died
meanwhile. An unreadable value is first repaired from a peer, and moved later.

On a full disk, ``rewrite_plan`` chooses the segment. The space for its live values is set aside, because a segment that
is only partly emptied frees nothing.

Invariant: one segment is rewritten at a time, within ``rewrite_bytes_per_s`` and with at most IN_FLIGHT_BYTES and
IN_FLIGHT_VALUES in flight.
"""

from collections.abc import Iterator

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, Position, Slot
from corgi.base.limits import MIB
from corgi.base.ports import LogRecord, RecordKind
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.values import Values
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.storage.repair import Repairs
from corgi.broker.storage.rewrite_plan import LARGE_GAIN_SHARE, RewritePlan, bytes_to_move, gain_of
from corgi.broker.storage.snapshots import Snapshotter

IN_FLIGHT_BYTES = 4 * MIB
IN_FLIGHT_VALUES = 512  # each takes about 1 KiB of objects, however small it is
BLOCKS_PER_STEP = 64  # slot table blocks searched in one step
THINNED_BELOW = 0.8  # the live fraction below which a segment that held a dropped group is rewritten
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
        self._plan = RewritePlan(ctx.wal, values.space, disk_space)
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
            self._plan.advance(now)
        chosen = self._segment or self._choose(now, needed)
        self._disk_space.moving_bytes = bytes_to_move(self._values.space, chosen)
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

    def _may_write(self) -> bool:
        in_flight = sum(self._in_flight.values())
        within_limits = in_flight < IN_FLIGHT_BYTES and len(self._in_flight) < IN_FLIGHT_VALUES
        return within_limits and self._disk_space.for_moves(in_flight)

    def stored(self, group: GroupId, slot: Slot) -> None:
        """Record that a moved value is durable at its new position."""
        if self._in_flight.pop((group, slot), None) is not None:
            self._ctx.count("values_moved")

    def _choose(self, now: float, needed: int) -> int:
        """Return the oldest sparse segment, or on a full disk the emptiest one, or 0."""
        space = self._values.space
        self._tried = {s: at for s, at in self._tried.items() if space.has(s) and now < at + REST_S}
        if self._disk_space.full:
            return self._plan.choose(now, needed, self._tried)
        segments = [s for s in range(max(1, space.oldest), needed) if s not in self._tried and space.values_in(s)]
        thinned_to = max(self._snapshots.void_before) // space.segment_bytes
        for segment in segments:
            below = THINNED_BELOW if segment <= thinned_to else self._ctx.options.rewrite_below
            if space.bytes_in(segment) < below * space.segment_bytes:
                return segment
            existed_when_full = segment < self._plan.full_in
            if existed_when_full and gain_of(space, segment) >= LARGE_GAIN_SHARE * space.segment_bytes:
                return segment
        return 0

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
