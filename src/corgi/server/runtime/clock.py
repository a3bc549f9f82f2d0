"""The real implementations of the ``Clock`` and ``Random`` ports."""

import random
import time


class MonotonicClock:
    """The system's clocks."""

    __slots__ = ()

    now = staticmethod(time.monotonic)  # the event loop's clock; a method would double the cost of a frequent call

    def wall_ms(self) -> int:
        """Return the wall clock time in ms since the Unix epoch."""
        return time.time_ns() // 1_000_000


def system_random() -> random.Random:
    """Return a generator seeded by the operating system, for jitter and names but not for secrets."""
    return random.Random()
