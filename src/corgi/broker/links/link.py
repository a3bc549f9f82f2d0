"""The flow control of the data link to one peer: its budget of bytes in flight, and the messages that wait for it."""

from math import inf

from corgi.base.cluster.command import Buffer
from corgi.base.ids import NodeId
from corgi.base.ports import Message, Network
from corgi.broker.links.lanes import Lane, Lanes, Waiting
from corgi.broker.links.parts import Reassembly, last_part
from corgi.broker.links.transit import Transit
from corgi.broker.options import NodeOptions
from corgi.core.paxos.node_messages import Flow, Part
from corgi.core.paxos.window import Window

QUEUE_S = 0.15  # how long bytes may be in flight beyond a round trip. A heartbeat interval is a part of it
VOTE_DELAY_S = 0.5  # how long a vote may take beyond a round trip
PARTS_IN_BUDGET = 4


def vote_window(options: NodeOptions) -> Window:
    """Return the window of the values that one replica has not voted for."""
    bytes_min = max(options.flight_bytes_max // 16, options.small_bytes)
    return Window(2 * bytes_min, bytes_min, VOTE_DELAY_S)


class Link:
    """One peer's link, over all its connections.

    Attributes:
        budget: The bytes that are in the connection, and not yet counted by the peer.
        votes: The values of all Paxos groups that the peer has not voted for.
    """

    __slots__ = (
        "_bytes_min", "_last_end", "_number", "_peer", "_port", "_reported_at", "_small_bytes", "_trip_s", "budget",
        "is_connected", "lanes", "reassembly", "transit", "votes",
    )  # fmt: skip

    def __init__(self, peer: NodeId, port: Network, options: NodeOptions) -> None:
        self._peer = peer
        self._port = port
        self._small_bytes = options.small_bytes
        self._bytes_min = max(options.flight_bytes_max // 128, 2 * options.small_bytes)
        self._number = 0  # of the last message that had to wait
        self._trip_s = 0.0  # a round trip without this node's queue
        self.budget = Window(max(options.flight_bytes_max // 8, self._bytes_min), self._bytes_min, QUEUE_S)
        self.votes = vote_window(options)
        self.reset(0.0, is_connected=False)

    def reset(self, now: float, *, is_connected: bool) -> None:
        """Start or end a connection. The limits stay, since they belong to the path."""
        self.is_connected = is_connected
        self.lanes = Lanes()
        self.transit = Transit(now)
        self.reassembly = Reassembly()
        self.budget.sent = self.budget.completed = 0
        self._last_end = 0  # the count that includes the last message from a lane
        self._reported_at = -inf

    def put(self, lane: Lane, group: int, message: Message, payload: Buffer) -> None:
        """Queue a message. It is dated to the latest report, because the present time would be too late.

        1. The sender reads the clock, and keeps that as the time of its message.
        2. The clock advances, and the message is queued here.
        3. A report shows that all messages before the oldest waiting one have arrived. By its time, so has this one.
        """
        self._number += 1
        lane.put(group, Waiting(message, payload, self._number, self.transit.marked_at))

    def send_waiting(self) -> None:
        """Send from the lanes while the budget has capacity. Small messages alone cannot keep it full."""
        budget, lanes = self.budget, self.lanes
        budget.sent = self._port.bytes_queued(self._peer)
        while lanes and (budget.has_room or budget.completed >= self._last_end):
            lane = lanes.next_lane()
            is_split = budget.was_too_large or lane is lanes.copies
            self._send_next(lane, may_split=is_split)
            budget.sent = self._last_end = self._port.bytes_queued(self._peer)

    def _send_next(self, lane: Lane, *, may_split: bool) -> None:
        first = lane.first
        size = max(self.budget.limit // PARTS_IN_BUDGET, self._bytes_min // 2)
        if (may_split or first.offset) and first.bytes_left > size:
            part = memoryview(first.payload)[first.offset : first.offset + size]
            self._port.send(self._peer, Part(lane.number, first.number, first.offset), part)
            lane.advance(size)
            return
        for waiting in lane.finish(self._small_bytes):
            if waiting.offset:
                last = last_part(lane.number, waiting.number, waiting.offset, waiting.message)
                self._port.send(self._peer, last, memoryview(waiting.payload)[waiting.offset :])
            else:
                self._port.send(self._peer, waiting.message, waiting.payload)

    def on_report(self, flow: Flow, trip_s: float, now: float, *, is_crowded: bool) -> None:
        """Take the counts of a heartbeat, and send the messages that now fit in the budget."""
        budget = self.budget
        queued = self._port.bytes_queued(self._peer)
        if flow.received > queued:  # it is the count of an earlier connection
            return
        budget.sent = queued
        budget.completed = flow.received
        if trip_s < self._trip_s or queued - flow.received <= 2 * self._bytes_min:
            self._trip_s = trip_s
            budget.delay_s = QUEUE_S + trip_s
            self.votes.delay_s = VOTE_DELAY_S + trip_s
        if is_crowded:
            self.send_waiting()
        if now - self._reported_at > budget.delay_s:  # the report is late, which says nothing about the link
            budget.begin(now)
        else:
            budget.measure(now)
        self._reported_at = now
        waiting_since = inf
        if is_crowded:
            self.send_waiting()  # the limit may have risen
            waiting_since = self.lanes.oldest_since
        self.transit.on_report(flow, budget.sent, waiting_since, now)

    def backlog_s(self, now: float) -> float:
        """Return the age of the oldest message that may not have arrived, at most."""
        is_empty = self._port.bytes_queued(self._peer) == self.budget.completed  # then the lanes are empty too
        return 0.0 if is_empty else now - self.transit.delivered_to
