"""The speed of this node's disk and event loop, and its comparison with that of its neighbours.

Slowness is relative. A node is slow only if a majority is much faster, so nothing changes when all are overloaded.
The status also reports the absolute figures, which move no leadership.
"""

from collections import deque
from collections.abc import Sequence

from corgi.base.cluster.impairments import Cause
from corgi.base.limits import KIB
from corgi.core.paxos.node_messages import Speed

WINDOW_S = 1.0
STEADY_S = 3.0  # how long a difference must last
LASTING_WINDOWS = 5  # with syncs, for ``lasting_sync_s``
SYNC_VALID_S = 10.0  # without syncs for this long, the disk's speed is unknown
SLOW_SYNC = 0.125  # in suspicion times; a disk that syncs faster than this is never slow
SLOW_RATIO = 10
STARVED_PERCENT = 50  # of the time, the event loop is late
STARVED_RATIO = 4
# A node that uses more CPU time than its peers is late because it has more work, which a successor would inherit.
BUSIER_RATIO = 1.25
BUSIER_PERCENT = 2
# Likewise, large writes take longer to sync. A disk that writes much less than this one is no evidence against it.
WRITTEN_RATIO = 2
WRITTEN_MARGIN_KIB = 1024  # per second

_NO_MEANS = (0.0,) * LASTING_WINDOWS


class Speedometer:
    """``speed`` is that of the latest window."""

    def __init__(self, suspicion_s: float, now: float) -> None:
        self.speed = Speed()
        self._slow_sync_us = SLOW_SYNC * suspicion_s * 1e6
        self._began_at = now
        self._late_s = 0.0
        self._syncs = 0
        self._sync_s = 0.0
        self._written = 0
        self._synced_at = now
        self._means_s = deque(_NO_MEANS, maxlen=LASTING_WINDOWS)  # of the last windows with syncs
        self._suspected: Cause | None = None
        self._suspected_since = now

    @property
    def lasting_sync_s(self) -> float:
        """The time that a sync has taken at least, on average, in each of the last windows. 0 if it is unknown."""
        return min(self._means_s)

    def measure(self, now: float, late_s: float, syncs: tuple[int, float], written: int, cpu_share: float) -> None:
        """End the window if it is due. ``late_s``, the number and time of ``syncs``, and ``written`` are totals."""
        window_s = now - self._began_at
        if window_s < WINDOW_S:
            return
        count, total_s = syncs
        if count > self._syncs:
            self._means_s.append((total_s - self._sync_s) / (count - self._syncs))
            self._synced_at = now
        elif now > self._synced_at + SYNC_VALID_S:
            self._means_s.extend(_NO_MEANS)
        sync_us = round(min(self._means_s[-2], self._means_s[-1]) * 1e6)  # so that one long sync does not count
        late_percent = min(round(100 * (late_s - self._late_s) / window_s), 100)
        written_kib = round((written - self._written) / window_s / KIB) if self._written else 0
        self.speed = Speed(sync_us, late_percent, round(100 * cpu_share), written_kib)
        self._began_at = now
        self._late_s = late_s
        self._syncs = count
        self._sync_s = total_s
        self._written = written

    def slowness(self, now: float, others: Sequence[Speed], majority: int) -> Cause | None:
        """Return what has made this node slower than a ``majority`` of ``others`` for STEADY_S, if anything."""
        cause = self._compare(others, majority)
        if cause != self._suspected:
            self._suspected = cause
            self._suspected_since = now
        return cause if now >= self._suspected_since + STEADY_S else None

    def _compare(self, others: Sequence[Speed], majority: int) -> Cause | None:
        own = self.speed
        if own.late_percent >= STARVED_PERCENT:  # first, because a late event loop also sees its syncs end late
            punctual = [other for other in others if other.late_percent * STARVED_RATIO <= own.late_percent]
            usual_percent = max([other.cpu_percent for other in punctual], default=0)
            is_busier = own.cpu_percent > BUSIER_RATIO * usual_percent + BUSIER_PERCENT
            return Cause.CPU_STARVED if len(punctual) >= majority and not is_busier else None
        if own.sync_us >= self._slow_sync_us:
            as_busy = [
                other for other in others if own.written_kib <= WRITTEN_RATIO * other.written_kib + WRITTEN_MARGIN_KIB
            ]
            faster = [other for other in as_busy if 0 < other.sync_us * SLOW_RATIO <= own.sync_us]
            return Cause.DISK_SLOW if len(faster) >= majority else None
        return None
