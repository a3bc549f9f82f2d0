"""The time until a node's disk is full, from the trend of its free space. Other programs' files count too."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from corgi.server.runtime.disk import DiskLog

INTERVAL_S = 10.0
WINDOW_S = 3600.0  # the trend is that of this period
WINDOW_S_MIN = 300.0  # a shorter history shows bursts, not a trend
QUIET_S_MIN = 300.0  # growth has ended after a pause of this length, unless it has recently resumed after longer ones
PAUSE_FACTOR = 1.5  # by which a pause must exceed those
FORECAST_S_MAX = 30 * 86_400.0  # also reported if the disk is not filling


class _Reading(NamedTuple):
    at_s: float
    available_bytes: int


class _Growth(NamedTuple):
    at_s: float
    pause_s: float  # since the growth before it; 0 if that is too long ago


class Trend:
    """Extrapolates readings of the available space. A loss of up to ``noise_bytes`` is no trend.

    Neither is growth that has ended. The pauses of a periodic load are learned from its second burst on.
    """

    def __init__(self, noise_bytes: int) -> None:
        self._noise_bytes = noise_bytes
        self._readings: deque[_Reading] = deque()
        self._growths: deque[_Growth] = deque()
        self._level_bytes = 0  # the disk grows when the available space falls clearly below this

    def add(self, at_s: float, available_bytes: int) -> float:
        """Record a reading, and return the seconds until no space is available."""
        readings = self._readings
        readings.append(_Reading(at_s, available_bytes))
        while at_s - readings[0].at_s > WINDOW_S:
            readings.popleft()
        self._note_growth(at_s, available_bytes)
        period_s = at_s - readings[0].at_s
        lost_bytes = readings[0].available_bytes - available_bytes
        if period_s < WINDOW_S_MIN or lost_bytes <= self._noise_bytes or self._has_ended(at_s):
            return FORECAST_S_MAX
        return min(FORECAST_S_MAX, available_bytes * period_s / lost_bytes)

    def _note_growth(self, at_s: float, available_bytes: int) -> None:
        growths = self._growths
        while growths and at_s - growths[0].at_s > PAUSE_FACTOR * WINDOW_S:
            growths.popleft()
        # Only space that stays free raises the level, so segments that come and go are no growth.
        recent = [reading.available_bytes for reading in self._readings if at_s - reading.at_s <= QUIET_S_MIN]
        self._level_bytes = max(self._level_bytes, min(recent))
        if available_bytes < self._level_bytes - self._noise_bytes:
            self._level_bytes = available_bytes
            growths.append(_Growth(at_s, at_s - growths[-1].at_s if growths else 0.0))

    def _has_ended(self, at_s: float) -> bool:
        if not self._growths:
            return True
        longest_pause_s = max(growth.pause_s for growth in self._growths)
        return at_s - self._growths[-1].at_s > max(QUIET_S_MIN, PAUSE_FACTOR * longest_pause_s)


class DiskForecast:
    """Measures a log's disk periodically, and passes the available bytes and the seconds left to ``report``."""

    def __init__(self, disk: DiskLog, loop: asyncio.AbstractEventLoop, report: Callable[[int, float], None]) -> None:
        self._disk = disk
        self._loop = loop
        self._report = report
        self._trend = Trend(disk.segment_bytes)  # space is freed in whole segments
        self._timer = loop.call_soon(self._measure)
        self._closed = False

    def close(self) -> None:
        self._closed = True
        self._timer.cancel()

    def _measure(self) -> None:
        self._disk.measure_space(self._measured)

    def _measured(self, available_bytes: int | None) -> None:
        if self._closed:
            return
        self._timer = self._loop.call_later(INTERVAL_S, self._measure)
        if available_bytes is not None:
            self._report(available_bytes, self._trend.add(self._loop.time(), available_bytes))
