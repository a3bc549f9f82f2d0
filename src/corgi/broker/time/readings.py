"""Readings of the members' wall clocks, and what a majority of them proves about the date.

A clock is represented by its **origin**: its value, in ms since 1970, at the zero of this node's monotonic clock. The
origin of a steady clock is constant. A peer's origin is known only as a range, because its message took time to arrive.

Invariant: if a majority of the members' clocks is right, ``bounds`` contains the origin of a right clock.
"""

from collections.abc import Sequence
from math import inf
from typing import NamedTuple

from corgi.base.limits import CLOCK_SKEW_MS_MAX


class Reading(NamedTuple):
    """One report of a member's clock.

    Attributes:
        earliest: The lowest possible origin.
        latest: The highest possible origin, or infinity.
        expires_at: When the reading stops counting, in monotonic seconds.
        date_shift: The member's date minus its clock, or None if it has no date.
        confirmed_shift: Its confirmed date minus its clock, or None if it has never had a date.
    """

    earliest: int
    latest: float
    expires_at: float = inf
    date_shift: int | None = None
    confirmed_shift: int | None = None


def bounds(readings: Sequence[Reading], majority: int) -> tuple[float, float]:
    """Return the latest origin that a majority has reached, and the earliest that a majority has not passed.

    Every majority includes a right clock, so wrong clocks can widen these bounds but cannot move them.
    """
    if len(readings) < majority:
        return -inf, inf
    earliest = sorted([reading.earliest for reading in readings])
    latest = sorted([reading.latest for reading in readings])
    return earliest[-majority], latest[majority - 1]


def agree(readings: Sequence[Reading], majority: int) -> bool:
    """Return whether the clocks of a majority are within CLOCK_SKEW_MS_MAX of each other."""
    origins = sorted([reading.earliest for reading in readings])
    spans = [last - first for first, last in zip(origins, origins[majority - 1 :], strict=False)]
    return min(spans, default=inf) <= CLOCK_SKEW_MS_MAX


def latest_date(readings: Sequence[Reading]) -> tuple[float, float]:
    """Return the range of the latest date that a member reports, from readings that are precise enough to adopt."""
    dates = [
        (reading.earliest + reading.date_shift, reading.latest + reading.date_shift)
        for reading in readings
        if reading.date_shift is not None and reading.latest - reading.earliest <= CLOCK_SKEW_MS_MAX
    ]
    return max(dates, default=(-inf, inf))


def latest_confirmed(readings: Sequence[Reading]) -> int | None:
    """Return the latest date that a member has confirmed, if any has."""
    dates = [reading.earliest + reading.confirmed_shift for reading in readings if reading.confirmed_shift is not None]
    return max(dates, default=None)
