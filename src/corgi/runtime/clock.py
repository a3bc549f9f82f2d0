"""The real implementations of the ``Clock`` and ``Random`` ports."""

from __future__ import annotations

import random
import time


class MonotonicClock:
    """The system's clocks."""

    __slots__ = ()

    def now(self) -> float:
        """Return monotonic seconds, from the same clock as the event loop's."""
        return time.monotonic()

    def wall_ms(self) -> int:
        """Return the wall clock time in ms since the Unix epoch."""
        return time.time_ns() // 1_000_000


def system_random() -> random.Random:
    """Return a generator seeded by the operating system, for jitter and names but not for secrets."""
    return random.Random()
