"""The clock and the intervals of a mirror."""

import asyncio
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Pace:
    """The intervals of a mirror, in seconds, and its limit in bytes per second (0 for none)."""

    bytes_per_s: int = 0
    poll_s: float = 0.5  # the longest wait of a fetch
    linger_s: float = 0.05  # between small fetches, so that a trickle is copied in batches
    retry_s: float = 0.25
    topics_s: float = 3.0
    settings_s: float = 30.0
    groups_s: float = 1.0
    jobs_s: float = 0.2  # between readings of job state, or half as long while changes wait
    stall_s: float = 6.0  # after which a copy counts as stalled, and again until the other topics continue without it


def monotonic() -> float:
    """Return the event loop's time in seconds, which is virtual in the simulator."""
    return asyncio.get_running_loop().time()
