"""The choice of the segment that a full disk rewrites next (``segment_rewriting``).

It is the emptiest one, even if little of it is dead, provided that its live values fit in the reserve (``disk_space``).
If more is dead in the current segment, the log first continues in the spare, so that this segment can be chosen.

Invariant: a rewritten segment promises no further gain until something in it dies, so rewriting ends.
"""

from collections.abc import Container

from corgi.base.ports import Wal
from corgi.broker.storage.disk_space import DiskSpace
from corgi.core.log.record import ALIGNMENT, BATCH_HEADER_BYTES, DATA_FROM, RECORD_HEADER_BYTES
from corgi.core.log.space import Space

GAIN_SHARE_MIN = 1 / 64  # of a segment, which rewriting it must gain
LARGE_GAIN_SHARE = 1 / 8  # a gain that is worth rewriting several segments, ending one early, or delaying commands
MOVE_OVERHEAD_BYTES = BATCH_HEADER_BYTES + RECORD_HEADER_BYTES + ALIGNMENT  # at most, for one value
SNAPSHOTS_S = 10.0  # the wait for the snapshots that cover the last filled segment
SURVEY_S_PER_SEGMENT = 0.000_1  # between two surveys of all segments, which then take a few percent of the time


def bytes_to_move(space: Space, segment: int) -> int:
    """Return the log space that the live values of a segment need. Segment 0 does not exist, and has none."""
    return space.bytes_in(segment) + space.values_in(segment) * MOVE_OVERHEAD_BYTES


def gain_of(space: Space, segment: int) -> int:
    """Return the log space that rewriting a segment would free.

    A value that did not fit has left the end of the segment unused, and would do so again. Up to its length, only the
    values that have died therefore count.
    """
    not_live = space.segment_bytes - DATA_FROM - bytes_to_move(space, segment)
    died = min(not_live, space.died_in(segment))
    return max(0, not_live - space.typical_length(segment), died)


class RewritePlan:
    """Surveys the segments of a full disk. ``full_in`` is the newest segment when the disk was last full."""

    def __init__(self, wal: Wal, space: Space, disk_space: DiskSpace) -> None:
        self._wal = wal
        self._space = space
        self._disk_space = disk_space
        self._gains: dict[int, int] = {}  # of the filled segments that are worth rewriting, in the last survey
        self._survey_at = 0.0
        self._entered_at = 0.0
        self.full_in = 0

    def advance(self, now: float) -> None:
        """Survey the segments if that is due, and report how much space rewriting would free next."""
        space, current = self._space, self._wal.segment
        if self.full_in != current:
            self.full_in = current
            self._entered_at = self._survey_at = now
        if now < self._survey_at:
            return
        filled = [segment for segment in range(max(1, space.oldest), current) if space.has(segment)]
        gain_min = GAIN_SHARE_MIN * space.segment_bytes
        self._gains = {segment: gain for segment in filled if (gain := gain_of(space, segment)) >= gain_min}
        self._survey_at = now + len(filled) * SURVEY_S_PER_SEGMENT
        reclaimable = self._dead_bytes_in_current() + max(self._gains.values(), default=0)
        self._disk_space.set_reclaimable(reclaimable, len(filled))

    def choose(self, now: float, needed: int, excluded: Container[int]) -> int:
        """Return the emptiest segment, or 0 if it gains too little or must wait for space in the reserve.

        ``needed`` is the first segment that a startup scan needs. A later one may be chosen, because the snapshots of a
        full disk follow at once.
        """
        space, wal = self._space, self._wal
        end = wal.segment if now < self._entered_at + SNAPSHOTS_S else needed
        segments = [s for s in self._gains if s < end and s not in excluded and space.values_in(s)]
        large_gain = LARGE_GAIN_SHARE * space.segment_bytes
        if sum(map(self._gains.__getitem__, segments)) < large_gain:
            return 0
        segment = max(segments, key=self._gains.__getitem__)
        gain = self._gains[segment]
        has_spare = wal.unused_bytes > space.segment_bytes
        if has_spare and self._dead_bytes_in_current() > max(gain, large_gain):
            wal.end_segment()
            return 0
        fits = self._disk_space.for_emptying(bytes_to_move(space, segment), is_urgent=gain >= large_gain)
        return segment if fits else 0

    def _dead_bytes_in_current(self) -> int:
        unused = self._wal.unused_bytes % self._space.segment_bytes
        return max(0, gain_of(self._space, self._wal.segment) - unused)
