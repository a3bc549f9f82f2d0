"""The interval between a node's heartbeats: normal, urgent during a failure, or long while the cluster is idle.

A node is idle when it has had no replication traffic for a while, and nothing is wrong with it or its groups. Its
heartbeats say so. Once all their receivers are idle too, it announces a pause with each one. Work ends this:

1. A command or a peer's message arrives at an idle node.
2. The node stops allowing pauses, and sends a heartbeat at once.
3. Each peer answers that heartbeat at once, and returns to the normal interval.

A failure under load is therefore detected within the suspicion time, and one in an idle cluster a pause later.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from corgi.base import levels
from corgi.base.limits import HEARTBEAT_S, IDLE_PAUSE_S, URGENT_HEARTBEAT_S
from corgi.broker.groups.context import NodeContext
from corgi.broker.groups.group import Group
from corgi.broker.peers.failure_detector import FailureDetector, PeerView
from corgi.gossip.probes import PROBE_S

URGENT_NEIGHBOURS_MAX = 2  # with more neighbours, urgent heartbeats cost as much as a light load
OVERDUE = 2 / 3  # the share of the suspicion time after which a peer's missing answer is urgent

assert HEARTBEAT_S + IDLE_PAUSE_S < PROBE_S  # gossip runs on the heartbeat timer


class HeartbeatPace:
    """Set ``active`` for any work. ``pause_s`` is the pause that the last heartbeat announced."""

    __slots__ = ("_ctx", "_detector", "_idle_at", "active", "pause_s")

    def __init__(self, ctx: NodeContext, detector: FailureDetector) -> None:
        self._ctx = ctx
        self._detector = detector
        self._idle_at = 0.0
        self.active = True
        self.pause_s = 0.0

    def decide(self, now: float, receivers: Collection[PeerView], groups: Sequence[Group], *, healthy: bool) -> float:
        """Decide whether the node is idle and pauses, before it sends a heartbeat. Return the time to the next one."""
        options, detector = self._ctx.options, self._detector
        if self.active or not healthy:
            self.active = False
            self._idle_at = now + options.idle_after_s
        self.pause_s = 0.0
        interval_s = min(HEARTBEAT_S, options.suspicion_s / 5)
        if now >= self._idle_at and self._may_idle():
            detector.idle = True
            if all(view.idle for view in receivers if view.connected):
                self.pause_s = min(IDLE_PAUSE_S, options.suspicion_s)
            return interval_s + self.pause_s
        if detector.idle:
            detector.end_idle()
        return min(interval_s, URGENT_HEARTBEAT_S) if self._urgent(now, groups) else interval_s

    def _may_idle(self) -> bool:
        detector = self._detector
        return self._ctx.recorded_level >= levels.IDLE_HEARTBEATS and all(
            detector.linked(peer) for peer, view in detector.neighbours.items() if view.connected
        )

    def _urgent(self, now: float, groups: Sequence[Group]) -> bool:
        """Return whether writes are waiting while a neighbour is gone or about to be suspected."""
        neighbours = self._detector.neighbours
        if self._ctx.spread and len(neighbours) > URGENT_NEIGHBOURS_MAX:
            return False
        since = now - OVERDUE * self._detector.suspicion_s
        for view in neighbours.values():
            if view.acknowledged_at < since or not view.connected:
                return any(group.busy for group in groups)
        return False
