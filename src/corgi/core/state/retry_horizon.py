"""The log time up to which no client repeats a request any more, even if the clocks have stepped forward.

Only feature level 4 uses it: elapsed time has no steps.

Age in log time is not enough to forget a request:

1. A timer is stored and published, and the reply to its client is lost.
2. The clocks step forward by an hour. In the log, that looks like an hour without writes.
3. The retry arrives a second later, and finds no trace of its timer.

Time is therefore also counted in ticks, and a gap of any length is one tick. A request is remembered for longer than
REPEAT_S, even if two of its ticks were steps.
"""

from typing import NamedTuple

from corgi.base.limits import REPEAT_S

TICK_MS = 30_000
TICKS = 4

assert (TICKS - 2) * TICK_MS > REPEAT_S * 1000


class RetryHorizon(NamedTuple):
    """The log times of the latest ticks, oldest first."""

    ticks: tuple[int, ...] = ()

    @property
    def time_ms(self) -> int:
        return self.ticks[0] if len(self.ticks) > TICKS else 0

    def at(self, log_time_ms: int) -> RetryHorizon:
        """Return the horizon for a command with this log time."""
        if self.ticks and log_time_ms < self.ticks[-1] + TICK_MS:
            return self
        return RetryHorizon((*self.ticks[-TICKS:], log_time_ms))
