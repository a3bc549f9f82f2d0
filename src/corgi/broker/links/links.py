"""The node's data links, with flow control (ADR 65). All messages to other nodes pass through here.

A connection is a queue that nothing can overtake. So a link is given only as many bytes as it delivers in a fraction of
a second, and the rest waits here, where it can be ordered:

1. Votes, requests and other small messages leave at once.
2. Large messages wait in ``lanes`` until the peer's heartbeats show that earlier bytes have arrived.
3. A small message waits too if an earlier message of its Paxos group does.
4. A message that is large for its link leaves in ``parts``. A value does so only once the link has proved slow.

The lanes are bounded by their senders: a leader by its windows of votes (``paxos.followers``), and a node that catches
up by its outstanding requests. A sender repeats a message only once ``is_answered`` says that it is not on the way.
"""

from collections.abc import Callable

from corgi.base.cluster.command import Buffer
from corgi.base.ids import GroupId, NodeId
from corgi.base.ports import Clock, Message, Network
from corgi.broker.links.lanes import NO_GROUP
from corgi.broker.links.link import Link
from corgi.broker.options import NodeOptions
from corgi.core.paxos.messages import Accepted, Learn, Learned, Round
from corgi.core.paxos.node_messages import (
    AskSnapshot,
    Flow,
    Gossip,
    LinkProbe,
    ReadSlot,
    ReadSlots,
    SlotRead,
    SlotsRead,
    SnapshotPart,
)

COPY_FLIGHTS_MAX = 16  # waiting copies, in multiples of ``flight_bytes_max``; the peer requests dropped ones again

_UNORDERED: set[type] = {Accepted, Round, Learn, ReadSlot, ReadSlots, AskSnapshot, Gossip, LinkProbe}
_COPIES: set[type] = {Learned, SlotRead, SlotsRead, SnapshotPart}


class Links:
    """``crowded`` has the links with waiting messages. ``port`` bypasses the lanes."""

    def __init__(self, port: Network, clock: Clock, options: NodeOptions) -> None:
        self.port = port
        self.crowded: dict[NodeId, Link] = {}
        self.listen: Callable[[NodeId], bool] = lambda _: True  # requests heartbeats; returns whether they may come
        self._clock = clock
        self._options = options
        self._small_bytes = options.small_bytes
        self._links: dict[NodeId, Link] = {}

    def to(self, peer: NodeId) -> Link:
        link = self._links.get(peer)
        if link is None:
            link = self._links[peer] = Link(peer, self.port, self._options)
        return link

    def send(self, peer: NodeId, message: Message, payload: Buffer = b"") -> None:
        """Send a message now, or once it is its turn. It is dropped if the peer is not connected."""
        if (len(payload) < self._small_bytes and peer not in self.crowded) or type(message) in _UNORDERED:
            self.port.send(peer, message, payload)
            return
        link = self.to(peer)
        is_copy = type(message) in _COPIES
        lane = link.lanes.copies if is_copy else link.lanes.values
        group = getattr(message, "group", NO_GROUP)
        if not link.is_connected or (len(payload) < self._small_bytes and group not in lane.queues):
            self.port.send(peer, message, payload)
        elif not is_copy or lane.bytes < COPY_FLIGHTS_MAX * self._options.flight_bytes_max:
            link.put(lane, group, message, payload)
            link.send_waiting()
            self._note_crowding(peer, link)

    def _note_crowding(self, peer: NodeId, link: Link) -> None:
        if link.lanes:
            self.crowded[peer] = link
        else:
            self.crowded.pop(peer, None)
        if link.lanes or 2 * link.budget.in_flight > link.budget.limit:
            self.listen(peer)

    def has_waiting(self, peer: NodeId, group: int) -> bool:
        """Return whether a value of this Paxos group waits for the link."""
        return peer in self.crowded and group in self.crowded[peer].lanes.values.queues

    def bytes_due(self, peer: NodeId) -> int:
        """Return the count that the peer will report once it has all that writers wait for."""
        waiting = self.crowded[peer].lanes.values.bytes if peer in self.crowded else 0
        return self.port.bytes_queued(peer) + waiting

    def is_answered(self, peer: NodeId, sent_at: float, group: GroupId | None = None) -> bool:
        """Return False while a message that was sent at this time, or its answer, may be on the way.

        Give ``group`` if the answer needs a slot in the log of that Paxos group, which the peer leads.
        """
        link = self.to(peer)
        return not link.is_connected or link.transit.is_answered(sent_at, group) or not self.listen(peer)

    def has_arrived(self, peer: NodeId, at: float) -> bool:
        """Return False while something that the peer had to send at this time may be on the way."""
        link = self.to(peer)
        return not link.is_connected or at < link.transit.arrived_to or not self.listen(peer)

    def connected(self, peer: NodeId) -> None:
        self.crowded.pop(peer, None)
        self.to(peer).reset(self._clock.now(), is_connected=True)

    def lost(self, peer: NodeId) -> None:
        self.crowded.pop(peer, None)
        self.to(peer).reset(self._clock.now(), is_connected=False)

    def on_report(self, peer: NodeId, flow: Flow, trip_s: float) -> bool:
        """Take the counts of a heartbeat. Return whether messages were waiting for them."""
        link = self.to(peer)
        was_crowded = peer in self.crowded
        link.on_report(flow, trip_s, self._clock.now(), is_crowded=was_crowded)
        if was_crowded:
            self._note_crowding(peer, link)
        return was_crowded

    def gauges(self) -> dict[str, float]:
        waiting = [link.lanes.values.bytes + link.lanes.copies.bytes for link in self.crowded.values()]
        sent = [self.port.bytes_queued(peer) for peer in self._links]
        return {"link_waiting_bytes": float(sum(waiting)), "link_sent_bytes": float(sum(sent))}
