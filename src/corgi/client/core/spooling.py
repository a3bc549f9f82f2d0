"""Spooling for topics with ``availability=available``: when batches go to a node's spool, and to which node.

1. A queue starts spooling when its first batch has stalled. That covers its in-flight batches and all later ones.
   A batch that is still crossing a narrow link has not stalled: a spool could only get it over the same link.
2. Batches keep their sequence numbers. A batch whose response was lost, or that a leader held when the quorum was lost,
   can therefore be resent to any node: the partition stores only one copy.
3. A queue has one request in flight and stays with one node while that node accepts batches, which preserves order.
4. When the node returns an offset for the latest batch, its spool holds nothing of this queue, and spooling ends.
5. A queue that has spooled never bumps its producer epoch, which would fence batches that are still in a spool.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable

from corgi.base.errors import OVERLOADED, TOPIC_FULL
from corgi.base.ids import NodeId
from corgi.client.core.batch import GroupQueue, OutgoingBatch, PartitionQueue, ProduceRequest
from corgi.client.core.congestion import grace_s
from corgi.client.core.options import QUORUM
from corgi.client.core.routing import NO_NODE, Routing

STALLED_S = 0.7  # longer than a takeover plus a hedge
ANSWER_S = 5.0  # after this long without a response, the node's disk is presumed stalled
LEFT_BEHIND_S = 5.0  # how long to stay with a node that does not drain although the group has a new leader


class SpoolQueue(GroupQueue):
    """The spooling queues of one Paxos group.

    ``usual`` is their normal group queue. ``node`` has received their batches since the group's ``term``. ``unstored``
    are the queues that may still have batches in its spool.
    """

    __slots__ = ("leave_at", "node", "term", "unstored", "usual")

    def __init__(self, usual: GroupQueue) -> None:
        super().__init__(usual.group, QUORUM)
        self.usual = usual
        self.node = NO_NODE
        self.term = 0
        self.leave_at = float("inf")
        self.unstored: set[PartitionQueue] = set()


class Spooling:
    """Moves partition queues between their normal ``GroupQueue`` and the ``SpoolQueue`` in ``groups``."""

    def __init__(self, routing: Routing) -> None:
        self.groups: dict[int, SpoolQueue] = {}
        self._routing = routing
        self._firsts: dict[OutgoingBatch, float] = {}  # when each batch became the first in its queue
        self._crossing: set[OutgoingBatch] = set()  # those that may not have reached their leader yet

    def switch_stalled(
        self, active: Collection[PartitionQueue], queues: Iterable[PartitionQueue], now: float
    ) -> list[PartitionQueue]:
        """Start spooling the ``active`` queues that have stalled. Return the active queues that changed mode.

        Idle ``queues`` of the same topics switch too, so that a publisher does not stall once per partition.
        """
        before, self._firsts = self._firsts, {}
        moved = []
        for queue in active:
            route = self._routing.topics.get(queue.topic_name)
            if route is None or route.topic != queue.topic or not route.available:
                if isinstance(queue.group, SpoolQueue) and queue.is_answered:
                    _end(queue, queue.group)
                    moved.append(queue)
            elif queue.safe and queue and not queue.spooling:
                first = queue.unfinished()[0]
                self._firsts[first] = before.get(first, now)
        self._follow_crossings(active, now)
        waits = [(first, now - since) for first, since in self._firsts.items() if first not in self._crossing]
        stalled = [first.queue for first, waited_s in waits if waited_s >= STALLED_S]
        if topics := {queue.topic for queue in stalled}:
            idle = [queue for queue in queues if queue.topic in topics and queue.safe and not (queue or queue.spooling)]
            for queue in (*stalled, *idle):
                self._begin(queue)
        return moved + stalled

    def remove(self, queue: PartitionQueue) -> None:
        """Forget a queue that is dropped."""
        if isinstance(queue.group, SpoolQueue):
            _end(queue, queue.group)

    def node_for(self, group: SpoolQueue) -> NodeId:
        """Return the node that has the earlier batches, unless it is down or has refused. NO_NODE if no link is up."""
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

    def is_overdue(self, sending: ProduceRequest, now: float, grace: Callable[[NodeId], float]) -> bool:
        """Return whether this is a Spool request that should go to another node.

        A node that has been replaced as leader may be half broken. Only earlier batches in its spool are worth a wait.
        """
        group = sending.group
        if not isinstance(group, SpoolQueue):
            return False
        overdue_s = now - sending.sent_at - ANSWER_S
        if overdue_s >= 0 and overdue_s >= grace(sending.node):
            return True
        return not group.unstored and self._routing.replaced(group.group, sending.node, sending.term)

    def answered(
        self,
        group: SpoolQueue,
        sending: ProduceRequest,
        results: Iterable[tuple[int, int, int]],
        now: float,
        *,
        draining: bool,
    ) -> None:
        """Handle the response to a Spool request, after its results were applied to the batches."""
        for batch, (number, offset, _) in zip(sending.batches, results, strict=True):
            queue = batch.queue
            if number:
                if number not in (OVERLOADED, TOPIC_FULL) and not batch.gone:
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

    def _follow_crossings(self, active: Iterable[PartitionQueue], now: float) -> None:
        """Find the batches whose leader has been silent for no longer than the unanswered bytes explain.

        A leader without a quorum still answers pings. That shows that the batch has arrived, and starts its wait.
        """
        before, self._crossing = self._crossing, set()
        if not self._firsts:
            return
        routing = self._routing
        unanswered: Counter[NodeId] = Counter()
        for queue in active:
            unanswered[self._leader(queue)] += sum([batch.bytes for batch in queue.in_flight if batch.live])
        for first, since in self._firsts.items():
            leader = self._leader(first.queue)
            link = routing.links.get(leader)
            if link is None or not first.live or (since < now and first not in before):
                continue
            if link.heard_at() > since:
                self._firsts[first] = link.heard_at()
            elif now - since < grace_s(routing, leader, unanswered[leader]):
                self._crossing.add(first)

    def _leader(self, queue: PartitionQueue) -> NodeId:
        leaders, group = self._routing.leaders, queue.group.group
        return leaders[group] if group < len(leaders) else NO_NODE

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
            batch.attempt += 1  # for requests still in flight, only a success counts


def _end(queue: PartitionQueue, group: SpoolQueue) -> None:
    group.ready.pop(queue, None)
    group.unstored.discard(queue)
    queue.group = group.usual
    queue.spooling = False
