"""A fixed-rate schedule in which a late event does not delay the later ones."""

import asyncio
import time
from collections.abc import AsyncIterator

SLEEP_MIN_S = 0.001  # the resolution of event loop timers


async def schedule(rate: float, count: int, *, start_s: float | None = None) -> AsyncIterator[tuple[int, float]]:
    """Yield (number, due) at ``rate`` per second, immediately if the due time has passed.

    ``due`` is in monotonic seconds. Latency measured from it includes the benchmark's own delays, which avoids
    coordinated omission.
    """
    start = time.monotonic() if start_s is None else start_s
    for number in range(count):
        due = start + number / rate
        early = due - time.monotonic()
        if early > 0:
            await asyncio.sleep(max(early, SLEEP_MIN_S))
        yield number, due
