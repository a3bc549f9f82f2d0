"""The interval between a node's heartbeats: normal, urgent during a failure, or longer while all is well.

Every Accept and vote shows that its sender is alive. So a busy node that is healthy, and hears all its neighbours on
time, adds some slack to the interval. Its peers are no more patient for that.

A node is idle when it has had no replication traffic for a while, and nothing is wrong with it or its groups. Its
heartbeats say so. Once all their receivers are idle too, it announces a pause with each one. Work ends this:

1. A command or a peer's message arrives at an idle node.
2. The node stops allowing pauses, and sends a heartbeat at once.
3. Each peer answers that heartbeat at once, and returns to the normal interval.

A failure under load is therefore detected within the suspicion time, and one in an idle cluster a pause later.
"""

from collections.abc import Collection

from corgi.base.limits import BUSY_SLACK_S, HEARTBEAT_S, IDLE_PAUSE_S, URGENT_HEARTBEAT_S
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.peers.failure_detector import FailureDetector, PeerView
from corgi.core.gossip.probes import PROBE_S

PUNCTUAL_S = 1.0  # how long after a stall a node takes no slack
URGENT_NEIGHBOURS_MAX = 2  # with more neighbours, urgent heartbeats cost as much as a light load
OVERDUE = 2 / 3  # the share of the suspicion time after which a peer's missing answer is urgent

assert HEARTBEAT_S + IDLE_PAUSE_S < PROBE_S  # gossip runs on the heartbeat timer


class HeartbeatPace:
    """Set ``active`` for any work. ``pause_s`` and ``slack_s`` are what the last heartbeat announced."""

    __slots__ = ("_ctx", "_detector", "_idle_at", "active", "pause_s", "slack_s")

    def __init__(self, ctx: NodeContext, detector: FailureDetector) -> None:
        self._ctx = ctx
        self._detector = detector
        self._idle_at = 0.0
        self.active = True
        self.pause_s = self.slack_s = 0.0

    def decide(self, now: float, receivers: Collection[PeerView], *, healthy: bool) -> float:
        """Decide whether the node is idle and pauses, before it sends a heartbeat. Return the time to the next one."""
        options, detector = self._ctx.options, self._detector
        is_busy = self.active and not detector.idle
        if self.active or not healthy:
            self.active = False
            self._idle_at = now + options.idle_after_s
        self.pause_s = self.slack_s = 0.0
        interval_s = min(HEARTBEAT_S, options.suspicion_s / 5)
        if now >= self._idle_at and self._may_idle():
            detector.idle = True
            if all(view.idle for view in receivers if view.connected):
                self.pause_s = min(IDLE_PAUSE_S, options.suspicion_s)
            return interval_s + self.pause_s
        if detector.idle:
            detector.end_idle()
        if is_busy and healthy and self._are_all_on_time(now):
            self.slack_s = min(BUSY_SLACK_S, interval_s)
            return interval_s + self.slack_s
        return min(interval_s, URGENT_HEARTBEAT_S) if self._urgent(now) else interval_s

    def _are_all_on_time(self, now: float) -> bool:
        """Return whether this node's timers are punctual, and no neighbour can become suspect during the slack.

        Rarer timers would hide a part of this node's lateness (``peers/speed``).
        """
        if now < self._detector.stalls.own_at + PUNCTUAL_S:
            return False
        suspicion_s = self._detector.suspicion_s
        for view in self._detector.neighbours.values():
            is_on_time = now - view.heard_at < suspicion_s / 2 and now - view.acknowledged_at < suspicion_s
            if not (is_on_time and view.connected) or view.avoided or view.unfit:
                return False
        return True

    def _may_idle(self) -> bool:
        detector = self._detector
        return all(detector.linked(peer) for peer, view in detector.neighbours.items() if view.connected)

    def _urgent(self, now: float) -> bool:
        """Return whether writes are waiting while a neighbour is gone or about to be suspected."""
        neighbours = self._detector.neighbours
        if self._ctx.spread and len(neighbours) > URGENT_NEIGHBOURS_MAX:
            return False
        since = now - OVERDUE * self._detector.suspicion_s
        for view in neighbours.values():
            if min(view.heard_at, view.acknowledged_at + view.slack_s) < since or not view.connected:
                groups = [self._ctx.groups[number] for number in self._ctx.active | self._ctx.sending]
                return any(group.busy for group in groups if not group.is_absent)
        return False
