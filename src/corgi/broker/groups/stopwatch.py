"""A node's measurement of a Paxos group's elapsed time between two values (ADR 12).

Each value carries the leader's monotonic milliseconds since the value before it, and the state adds them up. The
present is that sum plus the time since the last applied value was created. Only its proposer knows that moment. Other
nodes take the moment when they applied it, which is later.

Invariant: between two values, elapsed time never advances more than true time does.
"""

from __future__ import annotations

from collections import deque

from corgi.base.command import Buffer, value_crc


class Stopwatch:
    """The stopwatch of one group. All arguments are monotonic milliseconds.

    Attributes:
        applied_at: When the last applied value was created, or later.
        proposed_at: When this node created its last value.
    """

    __slots__ = ("_in_flight", "applied_at", "proposed_at")

    def __init__(self, now_ms: int = 0) -> None:
        self.applied_at = self.proposed_at = now_ms
        self._in_flight: deque[tuple[int, int]] = deque()  # the CRC and creation time of this term's values

    def begin_term(self) -> None:
        self._in_flight.clear()

    def proposed(self, value: Buffer, now_ms: int) -> None:
        """Record a value that accounts for the time up to now."""
        self.proposed_at = now_ms
        self._in_flight.append((value_crc(value), now_ms))

    def applied(self, value: Buffer, now_ms: int, *, leading: bool) -> None:
        """Record an applied value. A leader's values that carry no time, such as a backup's barrier, do not count."""
        if self._in_flight and self._in_flight[0][0] == value_crc(value):
            self.applied_at = self._in_flight.popleft()[1]
        elif not leading:
            self.applied_at = now_ms
