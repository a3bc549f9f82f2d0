"""Which messages to one peer must have been answered by now, according to both nodes' byte counts.

A live connection loses nothing, so silence alone is no reason to repeat a message. A message is known to be unanswered
only after these steps:

1. The peer's count of received bytes includes everything that this node had queued when it sent the message.
2. A later heartbeat says that everything which the peer had to write or send at that time has arrived here.

Nothing is recorded for each message. Each step is a time, up to which all messages have taken it.
"""

from collections import deque
from math import inf

from corgi.base.ids import GroupId
from corgi.core.paxos.node_messages import Flow

MARKS_MAX = 1024
HANDLING_S = 0.05  # from the arrival of a message until its answer is queued, if no disk is involved
BUSY_S = 0.25  # a Paxos group that the peer has reported as busy may stay so for this long without another report


class Transit:
    """Times are local monotonic seconds.

    Attributes:
        delivered_to: This node's messages from before this time have arrived at the peer.
        arrived_to: The peer's messages that were due before this time have arrived here.
        answered_to: This node's messages from before this time have been answered, or never will be.
        marked_at: The time of the latest report. A message that is queued now was sent at or after it.
    """

    __slots__ = ("_busy_at", "_deliveries", "_marks", "answered_to", "arrived_to", "delivered_to", "marked_at")

    def __init__(self, now: float) -> None:
        """Start on a new connection. Messages from before ``now`` are lost."""
        self.delivered_to = self.arrived_to = self.answered_to = self.marked_at = now
        self._marks: deque[tuple[int, float]] = deque()  # a byte count, and the ``delivered_to`` that it proves
        self._deliveries: deque[tuple[float, float]] = deque()  # a time, and the ``delivered_to`` of that time
        self._busy_at: dict[GroupId, float] = {}

    def on_report(self, flow: Flow, queued: int, waiting_since: float, now: float) -> None:
        """Take a heartbeat. The connection has been given ``queued`` bytes, and all messages before ``waiting_since``.

        Beyond MARKS_MAX, the newest entry is replaced, which only delays its conclusion.
        """
        marks, deliveries = self._marks, self._deliveries
        if len(marks) >= MARKS_MAX:
            marks.pop()
        self.marked_at = now
        marks.append((queued, min(now, waiting_since)))
        while marks and marks[0][0] <= flow.received:
            self.delivered_to = marks.popleft()[1]
        if len(deliveries) >= MARKS_MAX:
            deliveries.pop()
        deliveries.append((now, self.delivered_to))
        self.arrived_to = now - flow.backlog_ms / 1000
        while deliveries and deliveries[0][0] + HANDLING_S <= self.arrived_to:
            self.answered_to = deliveries.popleft()[1]
        for group in flow.busy:
            self._busy_at[group] = now

    def is_answered(self, sent_at: float, group: GroupId | None) -> bool:
        """Return whether a message cannot be answered any more. With ``group``, it waits for that group's log."""
        is_busy = group is not None and self._busy_at.get(group, -inf) + BUSY_S > self.arrived_to
        return sent_at < self.answered_to and not is_busy
