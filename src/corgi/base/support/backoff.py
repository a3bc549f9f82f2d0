"""Exponential backoff with jitter, so that clients and nodes do not retry in lockstep."""

from collections.abc import Callable


class Backoff:
    """``next()`` returns the seconds to wait. Call ``reset()`` after a success.

    Each pause varies by a quarter in both directions, also at ``max_s``. ``chance`` is uniform in [0, 1).
    """

    __slots__ = ("_chance", "_max_s", "_min_s", "failures")

    def __init__(self, min_s: float, max_s: float, chance: Callable[[], float]) -> None:
        self._min_s = min_s
        self._max_s = max_s
        self._chance = chance
        self.failures = 0

    def next(self) -> float:
        delay = min(self._max_s, self._min_s * 2.0 ** min(self.failures, 16))
        self.failures += 1
        return delay * (0.75 + 0.5 * self._chance())

    def reset(self) -> None:
        self.failures = 0
