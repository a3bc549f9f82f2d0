"""Rate limits, by the generic cell rate algorithm: the state of a limit is the time of its next message.

After an idle period, the messages of BURST_MS may go at once, so that traffic below the limit does not wait. A limit
that has held messages back may catch up on CATCH_UP_MS, because the dispatcher's timers fire late.
"""

from collections import OrderedDict
from math import ceil

BURST_MS = 100
CATCH_UP_MS = 400
KEYS_MAX = 200_000  # limits with state, for one consumer group in one partition; the least recently used is dropped


class RateLimit:
    """One message per ``interval_ms``. Times are those of the steady clock."""

    __slots__ = ("_has_delayed", "_last_ms", "interval_ms")

    def __init__(self, interval_ms: float) -> None:
        self.interval_ms = interval_ms
        self._last_ms = float("-inf")  # when the latest message was due
        self._has_delayed = False

    @property
    def next_ms(self) -> int:
        """When the next message may go, after ``allowance`` has returned 0."""
        return ceil(self._last_ms + self.interval_ms)

    def allowance(self, now_ms: int) -> int:
        """Return how many messages may go now."""
        behind_ms = now_ms - self._last_ms - self.interval_ms
        if behind_ms > (CATCH_UP_MS if self._has_delayed else BURST_MS):
            credit_ms = BURST_MS if self.interval_ms <= BURST_MS else 0
            self._last_ms, self._has_delayed = now_ms - credit_ms - self.interval_ms, False
        allowed = int((now_ms - self._last_ms) / self.interval_ms + 1e-3)
        self._has_delayed |= allowed <= 0
        return max(allowed, 0)

    def charge(self, count: int) -> None:
        """Record that ``count`` of the allowed messages went. A negative count refunds messages."""
        if count:
            self._last_ms += count * self.interval_ms

    def is_idle(self, now_ms: int) -> bool:
        """Return whether a new limit would behave the same."""
        return now_ms - self._last_ms - self.interval_ms > CATCH_UP_MS


class KeyRateLimits:
    """A limit for each key that has had a message recently."""

    __slots__ = ("_limits", "interval_ms")

    def __init__(self, interval_ms: float) -> None:
        self.interval_ms = interval_ms
        self._limits: OrderedDict[int, RateLimit] = OrderedDict()

    def __len__(self) -> int:
        return len(self._limits)

    def hand_over(self, key: int, successor: KeyRateLimits | None) -> None:
        """Move the time of a key's last message to the limits that apply to it from now on."""
        if (limit := self._limits.pop(key, None)) is not None and successor is not None:
            successor._limits[key] = limit

    def of(self, key: int, now_ms: int) -> RateLimit:
        limits = self._limits
        limit = limits.pop(key, None)
        if limit is None or (limit.interval_ms != self.interval_ms and limit.allowance(now_ms)):
            limit = RateLimit(self.interval_ms)  # after a refund, the old limit's time is not that of a message
        for _ in range(min(len(limits), 2)):
            if len(limits) >= KEYS_MAX or next(iter(limits.values())).is_idle(now_ms):
                limits.popitem(last=False)
        limit.interval_ms = self.interval_ms
        limits[key] = limit
        return limit
