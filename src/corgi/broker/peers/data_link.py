"""The progress of the data connection to one peer, measured by the byte counts in the peer's heartbeats.

Heartbeats have their own connection, so they may arrive while data does not. A link is *stalled* once it has neither
caught up nor delivered MOVING_BYTES within the patience. It has caught up when its queue is empty, or takes no longer
than the suspicion time. A standing queue thus counts even if each message arrives within the patience, because one
write may cross the link many times. A stall ends only when the link delivers PROBE_BYTES_MIN in time, because a link
that drops large packets still delivers small ones.

A link is *proven* when it has been twice as fast as the stalled ones: it has delivered half of what they did, in a
quarter of the time. A long round trip adds to that time, but never so much that a link as slow as the stalled ones
would pass.

Time counts only while heartbeats arrive and the peer is reading, so a pause of either process is not held against the
link.
"""

from corgi.base.limits import KIB

MOVING_BYTES = 256 * KIB  # flow control keeps a link usable that delivers this much within the patience
PROBE_BYTES_MIN = 64 * KIB  # more than any packet
PROBE_BYTES_MAX = MOVING_BYTES // 2
STALL_PATIENCE = 5.0  # in suspicion times
SLOW_START_TRIPS = 6  # the round trips that an idle TCP connection needs for a probe
STALL_TRIPS = SLOW_START_TRIPS + 2  # the same for MOVING_BYTES, and the heartbeat that reports them
PROVEN_RATIO_MIN = 2.0  # of a proven link's rate to that of the stalled ones, which were measured as they started
RECONNECT_S = 5.0  # a connection that delivers nothing for this long is replaced
PROBE_PAUSE_S = 1.0  # from the arrival of a probe to the next one. A repaired link may be needed for a failover
PROBE_SHARE_MAX = 0.05  # of the time of a link that works, but is too slow to be proven


class DataLink:
    """One direction of a link, as its sender sees it."""

    __slots__ = (
        "_behind_s",
        "_frozen_s",
        "_pause_left_s",
        "_probe_end",
        "_received",
        "_rival_bytes",
        "_start",
        "_suspicion_s",
        "_target",
        "_waited_s",
        "congested",
        "proof_bytes",
        "proven",
        "stalled",
        "stalled_bytes",
    )

    def __init__(self, suspicion_s: float) -> None:
        self._suspicion_s = suspicion_s
        self.proven = False
        self.stalled = False
        self.stalled_bytes = 0  # what it delivered within the patience when it stalled
        self.reset()

    def reset(self) -> None:
        """Start counting on a new connection. A stall is remembered."""
        self.congested = False  # messages wait in a queue, although it may be moving
        self._received = 0  # the peer's latest count
        self._start = 0  # its count when the current measurement began
        self._target = 0  # the bytes that had been queued then, or when it last reached its target
        self._waited_s = 0.0  # the age of the measurement
        self._behind_s = 0.0  # since a measurement last reached its target
        self._frozen_s = 0.0  # since the count last rose, while data was waiting
        self._probe_end = 0  # the count that includes the latest probe
        self._pause_left_s = 0.0
        self.end_test()

    @property
    def is_dead(self) -> bool:
        """Whether a new connection is the best remedy. TCP would retry the old one for many minutes."""
        return self._frozen_s > max(RECONNECT_S, 2 * STALL_PATIENCE * self._suspicion_s)

    def on_report(self, queued: int, received: int | None, interval_s: float, trip_s: float) -> None:
        """Take the peer's count of ``received`` bytes, from a heartbeat that follows the last one by ``interval_s``."""
        if received is None or not self._received <= received <= queued:  # not reading, or of another connection
            self.congested = True
            return
        if self._received >= self._probe_end:
            self._pause_left_s -= interval_s
        if received == queued == self._received:
            self.congested = False
            return
        if received == queued and not (self.stalled or self.proof_bytes):  # the usual case: nothing is left to judge
            self.congested = False
            self._received = self._start = self._target = received
            self._waited_s = self._behind_s = self._frozen_s = 0.0
            return
        elapsed_s = min(interval_s, self._suspicion_s)
        patience_s = max(STALL_PATIENCE * self._suspicion_s, STALL_TRIPS * trip_s)
        delivered = received >= self._target
        caught_up = delivered and (received == queued or not self.congested)
        moved = received - self._start
        self._waited_s += elapsed_s
        self._behind_s = 0.0 if delivered else self._behind_s + elapsed_s
        self._frozen_s = 0.0 if delivered or received > self._received else self._frozen_s + elapsed_s
        self._received = received
        self.congested = self._behind_s > self._suspicion_s + 2 * trip_s
        if self._waited_s <= patience_s:
            is_timely = self._waited_s <= patience_s / 4 + SLOW_START_TRIPS * trip_s
            is_faster = moved * patience_s >= PROVEN_RATIO_MIN * self._rival_bytes * self._waited_s
            self._judge(moved, caught_up=caught_up, is_quick=is_timely and is_faster)
            if self._start < self._probe_end == self._target <= received:
                self._pause_left_s = 0.0 if self.proven else max(PROBE_PAUSE_S, self._waited_s / PROBE_SHARE_MAX)
        if caught_up or moved >= MOVING_BYTES:
            self._measure_to(queued)
            return
        if delivered:  # but late, so the measurement continues with the messages that were queued meanwhile
            self._target = queued
        if (delivered or self.congested) and self._waited_s > patience_s and not self.stalled:
            self.stalled = True
            self.stalled_bytes = int(moved * patience_s / self._waited_s)
            self.proven = False

    def begin_test(self, stalled_bytes: int) -> None:
        """Compare this link with a stalled one, which has delivered ``stalled_bytes`` within the patience."""
        self._rival_bytes = stalled_bytes
        self.proof_bytes = min(max(stalled_bytes // 2, PROBE_BYTES_MIN), PROBE_BYTES_MAX)

    def end_test(self) -> None:
        """Forget the proof, which counts only for as long as some link is stalled."""
        self.proven = False
        self.proof_bytes = 0  # what it must deliver to be proven; 0 while no link is stalled
        self._rival_bytes = 0

    def needs_probe(self) -> bool:
        """Return whether the link is unproven and free for a probe. A queue of real messages tests it as well."""
        has_queue = self._behind_s or self._waited_s
        return not self.proven and not has_queue and self._pause_left_s <= 0

    def probe_sent(self, queued: int) -> None:
        self._probe_end = queued
        self._pause_left_s = PROBE_PAUSE_S
        self._measure_to(queued)

    def _judge(self, moved: int, *, caught_up: bool, is_quick: bool) -> None:
        """Draw the conclusions from a measurement that has not exceeded the patience."""
        if moved >= MOVING_BYTES or (moved >= PROBE_BYTES_MIN and caught_up):
            self.stalled = False
        if is_quick and 0 < self.proof_bytes <= moved and not self.stalled:
            self.proven = True

    def _measure_to(self, queued: int) -> None:
        self._start = self._received
        self._target = queued
        self._waited_s = 0.0
