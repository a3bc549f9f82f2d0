"""The hedging timeout: how long a produce request may take before it is also sent to another node.

A killed node's connection breaks at once, but a paused process, a lost machine or a one-way partition leaves it open.
The timeout adapts to observed response times, like TCP's retransmission timer (RFC 6298), so that hedging does not
double the load on a busy cluster. It doubles each time it expires without a response.

A request that was hedged is not measured (Karn's algorithm), because its response time is the length of an outage. One
response after a second would otherwise raise the timeout above two seconds, and the next failover would take that long.
"""

_GAIN = 1 / 8
_VARIATION_GAIN = 1 / 4
_VARIATIONS = 8  # TCP uses 4, but a duplicate request costs more than a duplicate segment
_DOUBLINGS_MAX = 5


class ResponseTimes:
    """Estimates the timeout ``patience_s``, which is never below ``min_s``."""

    __slots__ = ("_doublings", "_mean_s", "_min_s", "_variation_s", "patience_s")

    def __init__(self, min_s: float) -> None:
        self._min_s = min_s
        self._mean_s = 0.0
        self._variation_s = 0.0
        self._doublings = 0
        self.patience_s = min_s

    def note(self, seconds: float) -> None:
        """Record a response time."""
        self._variation_s += _VARIATION_GAIN * (abs(seconds - self._mean_s) - self._variation_s)
        self._mean_s += _GAIN * (seconds - self._mean_s)
        self._doublings = 0
        self._update()

    def timed_out(self) -> None:
        self._doublings = min(_DOUBLINGS_MAX, self._doublings + 1)
        self._update()

    def _update(self) -> None:
        usual = self._mean_s + _VARIATIONS * self._variation_s
        self.patience_s = max(self._min_s, usual) * 2**self._doublings
