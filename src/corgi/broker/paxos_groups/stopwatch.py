"""A node's measurement of a Paxos group's elapsed time between two values (ADR 12).

Each value carries the leader's monotonic milliseconds since the value before it, and the state adds them up. The
present is that sum plus the time since the last applied value was created. Only its proposer knows that moment. Other
nodes take the moment when they applied it, which is later.

A leader that has not applied all earlier slots starts its stopwatch only when its first value is applied. Otherwise:

1. It proposes values in slots 8 and 9, five seconds apart.
2. Meanwhile a deposed leader stores a deduplication ID in slot 7, and a third leader chooses all three values.
3. The five seconds of slot 9 shorten the window of that ID.

Invariant: between two values, elapsed time never advances more than true time does.
"""

from collections import deque

from corgi.base.cluster.command import Buffer, value_crc


class Stopwatch:
    """The stopwatch of one group. All arguments are monotonic milliseconds.

    Attributes:
        applied_at: When the last applied value was created, or later.
        proposed_at: When this node created its last value.
        running: Whether this leader's values carry time.
    """

    __slots__ = ("_in_flight", "applied_at", "proposed_at", "running")

    def __init__(self, now_ms: int = 0) -> None:
        self.applied_at = self.proposed_at = now_ms
        self.running = False
        self._in_flight: deque[tuple[int, int]] = deque()  # the CRC and creation time of this term's values

    def begin_term(self, *, follows_applied: bool) -> None:
        self._in_flight.clear()
        self.running, self.proposed_at = follows_applied, self.applied_at

    def deposed(self) -> None:
        """Forget this node's values, because another leader's term has begun without them."""
        self._in_flight.clear()

    def proposed(self, value: Buffer, now_ms: int) -> None:
        """Record a value that accounts for the time up to now."""
        self.proposed_at = now_ms
        self._in_flight.append((value_crc(value), now_ms))

    def applied(self, value: Buffer, now_ms: int, *, leading: bool) -> None:
        """Record an applied value. A leader's values that carry no time, such as a backup's barrier, do not count."""
        if self._in_flight and self._in_flight[0][0] == value_crc(value):
            created_at = self._in_flight.popleft()[1]
            if not self.running:
                self.running, self.applied_at, self.proposed_at = True, now_ms, now_ms
            self.applied_at = max(self.applied_at, created_at)
        elif not (leading and self.running):
            self.applied_at = now_ms
