"""The pacing of many concurrent writes, each of which has a timeout of its own.

Under a quota or on a slow link, the last of them would spend that timeout waiting for the others. They are therefore
sent in portions, each of which is sized by the rate of the one before it.
"""

from math import inf

from corgi.base.limits import KIB

PORTION_S = 2.0  # how long a portion should take, which is far below the default timeouts
FIRST_BYTES = 64 * KIB
BYTES_MIN = 16 * KIB
GROWTH_MAX = 4  # a quota allows a burst, so the first portions overstate the rate
WRITE_BYTES = 100  # what a write counts besides its own size


class Portions:
    """Call ``add`` for each write. Once ``is_full``, wait for their outcomes, and call ``finish``."""

    def __init__(self) -> None:
        self._limit_bytes: float = FIRST_BYTES
        self._bytes = 0
        self._began = 0.0

    @property
    def is_full(self) -> bool:
        return self._bytes >= self._limit_bytes

    def add(self, size: int, now: float) -> None:
        if not self._bytes:
            self._began = now
        self._bytes += size + WRITE_BYTES

    def finish(self, now: float, *, has_stored: bool = True) -> None:
        """Size the next portion. If this one has stored nothing, small ones would only prolong the failure."""
        fitting = self._bytes * PORTION_S / (now - self._began) if now > self._began else inf
        self._limit_bytes = max(min(fitting, GROWTH_MAX * self._limit_bytes), BYTES_MIN) if has_stored else inf
        self._bytes = 0
