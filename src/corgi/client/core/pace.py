"""Pacing of produce requests per Paxos group: keeps batches large without limiting throughput to distant nodes.

Two requests in flight hide the latency to a nearby node, and the next batches grow in the meantime. To a distant node
that would allow only two batches per round trip at any load. So there, another request is sent after each fraction of
the round trip. The round trip is the node's fastest response so far, so that a busy node is not mistaken for a distant
one. While requests of other groups keep the nearby nodes busy, a second one would only queue, so it needs a full batch.

A nearby node answers so quickly that a publisher in a tight loop would send small batches, each with a consensus round.
Its batches therefore grow for as long as every loop iteration adds many records. They are sent as soon as it pauses.
"""

from collections.abc import Iterable

from corgi.base.ids import NodeId
from corgi.base.limits import PRODUCER_WINDOW
from corgi.client.core.batch import GroupQueue

FAR_S = 0.004  # a node that responds faster than this is nearby
APART_MIN_S = 0.002  # minimum interval between a group's requests, since each has a cost on the nodes
REQUESTS_MAX = 16  # in flight per group, however slow the responses are
BUSY_REQUESTS = 3  # in flight in the other groups
FLOOD_RECORDS = 32  # in each loop iteration
FLOOD_S = 0.020  # the longest interval between the requests of such a publisher


class Pace:
    """``at_once`` requests per group may be in flight to a nearby node. A value of 1 is a strict limit."""

    __slots__ = ("_at_once", "_fastest_s", "_gathered", "_sent_at", "_waiting")

    def __init__(self, at_once: int) -> None:
        self._at_once = at_once
        self._fastest_s: dict[NodeId, float] = {}
        self._waiting: dict[GroupQueue, float] = {}  # groups with data to send, and when they may send it
        self._gathered = 0  # the unsent records at the end of the previous iteration
        self._sent_at = float("-inf")

    def gathers(self, groups: Iterable[GroupQueue], now: float, *, in_flight: bool) -> bool:
        """Return whether these groups should wait for the next loop iteration, which will probably add more records.

        That begins only while a request is ``in_flight``. Otherwise the publishers probably wait for their receipts.
        """
        if now - self._sent_at >= FLOOD_S or not (in_flight or self._gathered):
            return False
        before, self._gathered = self._gathered, 0
        for group in groups:
            for queue in group.ready:
                if queue.filling is None or queue.sealed or queue.stale:
                    return False
                self._gathered += queue.filling.builder.count
        return self._gathered - before >= FLOOD_RECORDS

    def sent(self, now: float) -> None:
        self._sent_at, self._gathered = now, 0

    def answered(self, node: NodeId, seconds: float) -> None:
        """Record a response time of ``node``."""
        if seconds < self._fastest_s.get(node, float("inf")):
            self._fastest_s[node] = seconds

    def allows(self, group: GroupQueue, node: NodeId, now: float, in_flight: int) -> bool:
        """Return whether the group may send to ``node`` now. If it only has to wait, ``due`` returns it later."""
        if not group.requests:
            return True
        trip_s = self._fastest_s.get(node, 0.0)
        if group.requests < self._at_once:
            busy = in_flight - group.requests >= BUSY_REQUESTS and 0 < trip_s < FAR_S
            return not busy or any(queue.sealed or queue.stale for queue in group.ready)
        if trip_s < FAR_S or self._at_once == 1 or group.requests >= REQUESTS_MAX:
            return False
        # Two are sent when responses arrive. With the paced ones, that fills a partition's window in each round trip.
        at = group.sent_at + max(APART_MIN_S, trip_s / (PRODUCER_WINDOW - 1))
        if now < at:
            self._waiting[group] = at
            return False
        return True

    def due(self, now: float) -> dict[GroupQueue, None]:
        """Remove and return the groups whose wait is over."""
        due = dict.fromkeys([group for group, at in self._waiting.items() if at <= now])
        for group in due:
            del self._waiting[group]
        return due

    def next_deadline(self) -> float | None:
        return min(self._waiting.values(), default=None)

    def forget(self) -> None:
        """Drop all waiting groups."""
        self._waiting.clear()
