"""Topics with ``availability=available``: when a partition's batches go to a node's spool, to which, and until when.

1. A queue whose first batch has had no success for a while spools: what is in flight, and all that follows.
2. Batches keep their sequences. So one whose answer was lost may be handed to any node again, and one that a leader had
   when the majority went is no different: the partition stores one of all copies.
3. A queue has one request out, and stays with one node while that takes batches: so they keep their order.
4. When the node tells an offset for the last batch, it has none of the queue's left, and the queue publishes as usual.
5. A queue that has spooled never takes its producer's next epoch, which would fence what waits in a spool.
"""

from __future__ import annotations

from collections.abc import Iterable

from corgi.base.errors import BY_CODE, OVERLOADED
from corgi.base.ids import NodeId
from corgi.client.core.batch import GroupQueue, OutgoingBatch, PartitionQueue, Sending
from corgi.client.core.options import QUORUM
from corgi.client.core.routing import NO_NODE, Routing

SPOOL_FULL = BY_CODE["spool-full"].number
STALLED_S = 0.7  # longer than a takeover with a hedge takes
ANSWER_S = 5.0  # after which a node's disk is taken to hang
LEFT_BEHIND_S = 5.0  # others have a new leader, and the node drains nothing: after so long it is left


class SpoolQueue(GroupQueue):
    """The queues of one Paxos group that spool. ``usual``: where they come from. ``node`` takes their batches, since
    the group's ``term``; ``unstored``: those of which something may wait there."""

    __slots__ = ("leave_at", "node", "term", "unstored", "usual")

    def __init__(self, usual: GroupQueue) -> None:
        super().__init__(usual.group, QUORUM)
        self.usual = usual
        self.node = NO_NODE
        self.term = 0
        self.leave_at = float("inf")
        self.unstored: set[PartitionQueue] = set()


class Spooling:
    """Moves queues between their group's usual queue and its ``SpoolQueue``, one of ``groups``."""

    def __init__(self, routing: Routing) -> None:
        self.groups: dict[int, SpoolQueue] = {}
        self._routing = routing
        self._firsts: dict[OutgoingBatch, float] = {}  # since when they are first in their queues

    def look(
        self, active: Iterable[PartitionQueue], queues: Iterable[PartitionQueue], now: float
    ) -> list[PartitionQueue]:
        """Have those of the ``active`` queues spool that stand still; returns all that have changed their way.

        Idle ``queues`` of their topics go with them, so that a publisher does not wait once for each partition.
        """
        before, self._firsts = self._firsts, {}
        moved = []
        for queue in active:
            route = self._routing.topics.get(queue.topic_name)
            if route is None or route.topic != queue.topic or not route.available:
                if isinstance(queue.group, SpoolQueue) and queue.settled:
                    _end(queue, queue.group)
                    moved.append(queue)
            elif queue.safe and queue and not queue.spooling:
                first = queue.unfinished()[0]
                self._firsts[first] = before.get(first, now)
        stalled = [first.queue for first, since in self._firsts.items() if now - since >= STALLED_S]
        if topics := {queue.topic for queue in stalled}:
            idle = [queue for queue in queues if queue.topic in topics and queue.safe and not (queue or queue.spooling)]
            for queue in (*stalled, *idle):
                self._begin(queue)
        return moved + stalled

    def node_for(self, group: SpoolQueue) -> NodeId:
        """The node that has the batches before, unless it is gone or has refused; NO_NODE if no link is up."""
        routing = self._routing
        if group.node in routing.links and group.node not in group.refused_by and (group.unstored or group.requests):
            return group.node
        if group.refused_by >= routing.links.keys():
            group.refused_by.clear()
        node = routing.preferred(group.group)
        if node in group.refused_by:
            node = routing.other_than(group.group, [*group.refused_by, *routing.suspected])
        if node in group.refused_by:
            node = routing.other_than(group.group, group.refused_by)
        group.node, group.term, group.leave_at = node, self._term(group), float("inf")
        return node

    def answered(
        self,
        group: SpoolQueue,
        sending: Sending,
        results: Iterable[tuple[int, int, int]],
        now: float,
        *,
        draining: bool,
    ) -> None:
        """A Spool has its answer, and its batches their verdicts."""
        for batch, (number, offset, _) in zip(sending.batches, results, strict=True):
            queue = batch.queue
            if number:
                batch.unknown |= number == SPOOL_FULL  # a write that failed may yet be read after a restart
                if number != OVERLOADED and not batch.gone:
                    group.refused_by.add(sending.node)
            elif queue.group is group:
                group.unstored.add(queue)
                if offset >= 0 and not queue.in_flight and batch.sequence + batch.count == queue.next_sequence:
                    _end(queue, group)
        if draining or self._term(group) <= group.term or self._routing.leaders[group.group] in (NO_NODE, group.node):
            group.leave_at = float("inf")
        elif now >= group.leave_at:
            group.node = NO_NODE
        else:
            group.leave_at = min(group.leave_at, now + LEFT_BEHIND_S)

    def _term(self, group: SpoolQueue) -> int:
        terms = self._routing.terms
        return terms[group.group] if group.group < len(terms) else 0

    def _begin(self, queue: PartitionQueue) -> None:
        queue.group.ready.pop(queue, None)
        queue.group = self.groups.setdefault(queue.group.group, SpoolQueue(queue.group))
        queue.spooling = queue.has_spooled = True
        queue.stale = bool(queue.in_flight)
        for batch in queue.in_flight:
            batch.unknown |= batch.live
            batch.live = False
            batch.attempt += 1  # of what is still out only success counts


def _end(queue: PartitionQueue, group: SpoolQueue) -> None:
    group.ready.pop(queue, None)
    group.unstored.discard(queue)
    queue.group = group.usual
    queue.spooling = False
