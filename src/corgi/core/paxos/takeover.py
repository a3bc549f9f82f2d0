"""Takeover timing: delay by rank in the order of succession, jitter, and backoff between duelling proposers."""

from corgi.base.ids import GroupId, NodeId
from corgi.base.limits import RANK_DELAY_S
from corgi.core.paxos.host import Host
from corgi.core.paxos.leader import Candidate
from corgi.core.paxos.quorum import Members

BACKOFF_FIRST_S = 0.010
BACKOFF_MAX_S = 0.500
CONGESTION_S = (0.0, 0.0, 0.0, 0.125, 0.25, 0.5, 1.0, 2.0, 4.0)  # by the number of attempts with late promises


class Takeover:
    """One replica's planned takeover. ``at`` is its time in monotonic seconds, or None if none is planned."""

    __slots__ = ("_backoff", "_group", "_heard_late", "_host", "_late", "_me", "_not_before", "at", "forced", "members")

    def __init__(self, group: GroupId, me: NodeId, members: Members, host: Host) -> None:
        self._group = group
        self._me = me
        self.members = members
        self._host = host
        self._backoff = BACKOFF_FIRST_S
        self._not_before = 0.0
        self.at: float | None = None
        self.forced = False
        self._heard_late = False  # a promise for an abandoned ballot has arrived since the last failed attempt
        self._late = 0

    def plan(self, delay: float, *, forced: bool = False) -> bool:
        """Schedule an attempt after ``delay`` seconds, keeping an earlier one. Return True if it is due now."""
        if delay > 0:
            delay += self._host.jitter() * self.turn_s
        self._host.active.add(self._group)
        now = self._host.now()
        when = max(now + delay, self._not_before)
        if self.at is None or when < self.at:
            self.at = when
            self.forced = self.forced or forced
        if when <= now:
            return True
        self._host.wake_at(when)
        return False

    @property
    def turn_s(self) -> float:
        """The delay per rank: long enough to receive the Prepare of the preceding rank.

        If messages or disks took longer than this, all ranks would prepare at once and none would win.
        """
        return max(RANK_DELAY_S, self._host.round_s(), CONGESTION_S[self._late])

    @property
    def congestion_s(self) -> float:
        """The assumed delay of promises. It grows while they arrive too late, because otherwise:

        1. Large promises queue on a slow link. Heartbeats overtake them, so a round still seems short.
        2. The candidate gives up, and prepares again.
        3. More promises join the queue, and none ever arrives in time.
        """
        return CONGESTION_S[self._late]

    def due(self, now: float) -> bool:
        """Return whether the planned attempt is due. If it is not yet due, schedule a wake-up."""
        if self.at is not None and now < self.at:
            self._host.wake_at(self.at)
        return self.at is not None and now >= self.at

    def take(self) -> bool:
        """Clear the plan that is due, and return whether it is forced."""
        forced = self.forced
        self.drop()
        return forced

    def drop(self) -> None:
        """Cancel the planned attempt."""
        self.at = None
        self.forced = False

    def ended(self) -> None:
        """End the waiting period, because a ballot has been won."""
        self._late, self._heard_late = 0, False
        self._not_before = 0.0

    def won(self) -> None:
        self._backoff = BACKOFF_FIRST_S
        self.ended()

    def back_off(self) -> None:
        """Separate duelling proposers with a growing random delay (rule 8, takeover on write)."""
        self._late, self._heard_late = min(self._late + self._heard_late, len(CONGESTION_S) - 1), False
        self._backoff = min(self._backoff * 2, BACKOFF_MAX_S)
        self.postpone(max(self._backoff, self.turn_s) * (0.5 + self._host.jitter()))

    def late_promise(self, candidate: Candidate | None) -> None:
        """Record a promise for an abandoned ballot. A congested link gets no new request while it delivers those."""
        self._heard_late = True
        if self.congestion_s:
            self.postpone(2 * self.congestion_s)
            if candidate is not None:
                candidate.heard_at = self._host.now()

    def overtaken(self, candidate: Candidate | None) -> None:
        """Give a higher ballot that is being prepared enough time to win.

        Otherwise two candidates whose promises always arrive too late would pre-empt each other forever.
        """
        self.postpone(2 * self.turn_s)
        if candidate is not None:
            self.back_off()

    def postpone(self, seconds: float) -> None:
        """Make no attempt for this long, except a forced one that is already planned."""
        self._not_before = max(self._not_before, self._host.now() + seconds)
        if self.at is not None and not self.forced:
            self.at = max(self.at, self._not_before)

    def rank(self, leader: NodeId) -> int:
        """Return how many linked members precede this node in the succession after ``leader`` (0 if unknown).

        A node that lags comes after all others, because it would have to catch up before it could lead.
        """
        if self._host.is_lagging():
            return len(self.members.nodes)
        after = leader or self.members.before(self.members.preferred(self._group))
        rank = 0
        for node in self.members.succession(after):
            if node == self._me:
                return rank
            if self._host.linked(node):
                rank += 1
        return rank

    def quorum_in_reach(self, *, everybody: bool = False) -> bool:
        """Return whether a majority is linked, or all members if ``everybody``. Otherwise a Prepare only disrupts."""
        members = self.members
        mask = members.bit[self._me]
        for peer in members.others(self._me):
            if self._host.linked(peer):
                mask |= members.bit[peer]
        return members.has_everybody(mask, self._host.removed) if everybody else members.has_majority(mask)
