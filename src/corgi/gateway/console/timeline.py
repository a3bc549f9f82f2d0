"""The positions of a flow's steps on a common time axis."""

from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from corgi import JobStep
from corgi.gateway.console.formats import duration


class Bar(NamedTuple):
    """A period, from 0 to 100 on the axis, and its length as text."""

    start: float
    end: float
    length: str


class Timeline:
    """It reaches from the first step to the last, or to now while the job has not ended."""

    def __init__(self, steps: Sequence[JobStep], now_s: float, *, has_ended: bool) -> None:
        times = [time.timestamp() for step in steps for time in (step.started, step.ended) if time is not None]
        self._start_s = min(times, default=now_s)
        self._end_s = max(times, default=now_s) if has_ended else max([*times, now_s])
        self.span = duration(self._end_s - self._start_s)

    def bar(self, started: datetime | None, ended: datetime | None, *, is_open: bool) -> Bar | None:
        """Return the bar of a step or a child, or None if it has no time. An open one reaches the end of the axis."""
        times = [time.timestamp() for time in (started, ended) if time is not None] + [self._end_s] * is_open
        if not times:
            return None
        first, last = min(times), max(times)
        return Bar(self._position(first), self._position(last), duration(last - first) if len(times) > 1 else "")

    def _position(self, time_s: float) -> float:
        share = (time_s - self._start_s) / max(self._end_s - self._start_s, 0.001)
        return round(100 * min(max(share, 0), 1), 1)
