"""The replication progress of one follower: the slots that it has been sent, and has not yet acknowledged."""

from typing import NamedTuple

from corgi.base.ids import Slot
from corgi.base.limits import RETRANSMIT_MAX_S, RETRANSMIT_S, SLOW_BYTES_S
from corgi.core.paxos.window import Window, WindowShare


class Sent(NamedTuple):
    """An unacknowledged slot: its size, send time and number of retransmissions."""

    size: int
    at: float
    repeats: int


class Follower:
    """Progress of one peer. ``next`` is the first unsent slot, and ``bytes`` the size of the unacknowledged ones.

    ``ignores`` is set while it leaves Accepts unanswered that have arrived. Those do not count in the shared window, or
    one Paxos group would block the others.
    """

    __slots__ = ("answered_at", "bit", "bytes", "ignores", "next", "share", "unanswered")

    def __init__(self, bit: int, window: Window) -> None:
        self.bit = bit
        self.share = WindowShare(window)
        self.ignores = False
        self.next = Slot(0)
        self.bytes = 0
        self.unanswered: dict[Slot, Sent] = {}
        self.answered_at = float("-inf")

    def begin(self) -> None:
        """Reset the progress: the slots in flight are lost or no longer relevant."""
        self.share.clear()
        self.ignores = False
        self.next = Slot(0)
        self.bytes = 0
        self.unanswered.clear()

    def sent(self, slot: Slot, sent: Sent) -> None:
        self.unanswered[slot] = sent
        self.bytes += sent.size

    def forget(self, slot: Slot) -> bool:
        """Remove ``slot`` from the window. Return False if it was not in flight."""
        sent = self.unanswered.pop(slot, None)
        if sent is None:
            return False
        self.bytes -= sent.size
        return True

    def is_overfull(self, bytes_max: int) -> bool:
        """Return whether a large value must wait. A window that no measurement has lowered may be far too small."""
        window = self.share.window
        return window.in_flight >= max(2 * window.limit, 0 if window.was_too_large else bytes_max)

    def timeout_s(self, repeats: int) -> float:
        """Return the retransmission timeout."""
        return min(RETRANSMIT_S * (1 << repeats), RETRANSMIT_MAX_S) + self.bytes / SLOW_BYTES_S
