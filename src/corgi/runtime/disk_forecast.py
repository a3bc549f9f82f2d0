"""The time until a node's disk is full, from the trend of its free space. Other programs' files count too."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from corgi.runtime.disk import DiskLog

INTERVAL_S = 10.0
WINDOW_S = 3600.0  # the trend is that of this period
WINDOW_S_MIN = 300.0  # a shorter history shows bursts, not a trend
FORECAST_S_MAX = 30 * 86_400.0  # also reported if the disk is not filling


class _Reading(NamedTuple):
    at_s: float
    available_bytes: int


class Trend:
    """Extrapolates readings of the available space. A loss of up to ``noise_bytes`` is no trend."""

    def __init__(self, noise_bytes: int) -> None:
        self._noise_bytes = noise_bytes
        self._readings: deque[_Reading] = deque()

    def add(self, at_s: float, available_bytes: int) -> float:
        """Record a reading, and return the seconds until no space is available."""
        readings = self._readings
        readings.append(_Reading(at_s, available_bytes))
        while at_s - readings[0].at_s > WINDOW_S:
            readings.popleft()
        period_s = at_s - readings[0].at_s
        lost_bytes = readings[0].available_bytes - available_bytes
        if period_s < WINDOW_S_MIN or lost_bytes <= self._noise_bytes:
            return FORECAST_S_MAX
        return min(FORECAST_S_MAX, available_bytes * period_s / lost_bytes)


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
