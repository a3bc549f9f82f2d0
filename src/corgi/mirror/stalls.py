"""Detection of partitions whose copies lag and no longer grow."""

from typing import NamedTuple

from corgi.mirror.pace import monotonic
from corgi.mirror.source import Place

UNOBSERVED_S = 15.0  # a stall begins again after this, because the whole source may have been unreachable


class _Stall(NamedTuple):
    end: int
    since: float
    seen_at: float


class Stalls:
    """The end offsets of lagging copies, and since when they have had them."""

    def __init__(self) -> None:
        self._stalls: dict[Place, _Stall] = {}

    def stalled_s(self, place: Place, end: int) -> float:
        """Record that a copy lags and ends at ``end``. Return for how long it has done so."""
        now = monotonic()
        stall = self._stalls.get(place)
        if stall is None or stall.end != end or now > stall.seen_at + UNOBSERVED_S:
            stall = _Stall(end, now, now)
        self._stalls[place] = stall._replace(seen_at=now)
        return now - stall.since
