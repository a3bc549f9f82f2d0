"""The throughput from the nodes to this client, which limits how much is delivered ahead of a consumer.

Without that limit, a consumer on a narrow link makes no progress:

1. A node sends as much as the consumer's credit allows.
2. The response to the next heartbeat waits behind those messages, for longer than the session timeout.
3. The consumer must drop the messages, and receives them again.

A node writes whole frames, so a wait in the middle of one is due to the link. The throughput is measured in such waits.
"""

from math import inf

from corgi.base.limits import KIB

SAMPLE_S = 1.0  # of waiting, for one measurement
AHEAD_S = 1.0  # deliveries on their way should take no longer than this
STALL_S = 0.5  # a longer wait is an outage or a blocked event loop
BACKLOG_BYTES = 64 * KIB  # a read of this size shows that the data has waited for the client instead
DOUBLING_S = 30.0  # a measurement loses its effect gradually, since the link may have recovered
_DOUBLINGS_MAX = 20


class Downlink:
    """One estimate for all connections of a client."""

    __slots__ = ("_bytes", "_bytes_per_s", "_measured_at", "_waited_s")

    def __init__(self) -> None:
        self._bytes = 0
        self._waited_s = 0.0
        self._bytes_per_s = inf
        self._measured_at = 0.0

    def continued(self, size: int, waited_s: float, now: float) -> None:
        """Record a read in the middle of a frame, ``waited_s`` after the previous one."""
        if waited_s > STALL_S:
            return
        self._bytes += size
        if size < BACKLOG_BYTES:
            self._waited_s += waited_s
        if self._waited_s >= SAMPLE_S:
            self._bytes_per_s, self._measured_at = self._bytes / self._waited_s, now
            self._bytes, self._waited_s = 0, 0.0

    def ahead_bytes(self, now: float) -> float:
        """Return how much a consumer should have on its way. It is infinite until the link has been waited for."""
        doublings = min((now - self._measured_at) / DOUBLING_S, _DOUBLINGS_MAX)
        return float(self._bytes_per_s * AHEAD_S * 2**doublings)
