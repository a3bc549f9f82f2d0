"""Accepts and votes that share one frame: a round of all Paxos groups with one peer (ADR 52).

Two kinds of messages are collected for each peer:

- The Accepts of one flush, and the votes of one sync. They leave at its end.
- Accepts for values that are already chosen, and the votes for those. Nobody waits for them, so they leave with the
  next message that is urgent, or with the next heartbeat.

Each group keeps its own ballots and slots, so to Paxos this is only a slower link.

Invariant: the Accepts to one peer leave in their order, and before any later message from ``send``.
"""

from corgi.base.cluster.command import Buffer
from corgi.base.ids import NodeId
from corgi.base.limits import ROUND_BYTES_MAX, SMALL_ACCEPT_BYTES
from corgi.base.ports import Message
from corgi.broker.paxos_groups.context import NodeContext
from corgi.core.paxos.messages import Accept, Accepted, Round

ENTRY_BYTES = 128  # each message counts as this much, besides its value


class _Waiting:
    """The messages that wait for one peer."""

    __slots__ = ("accepts", "bytes", "values", "votes")

    def __init__(self) -> None:
        self.accepts: list[Accept] = []
        self.values: list[Buffer] = []
        self.votes: list[Accepted] = []
        self.bytes = 0


class Rounds:
    """``waiting`` has the peers with unsent messages."""

    def __init__(self, ctx: NodeContext) -> None:
        self._ctx = ctx
        self._crowded = ctx.network.crowded
        self.waiting: dict[NodeId, _Waiting] = {}
        self._due: dict[NodeId, None] | None = None  # between ``open`` and ``close``: the peers with urgent messages

    def open(self) -> None:
        """Collect urgent messages too, until ``close``."""
        self._due = {}

    def close(self) -> None:
        """Send the urgent messages, and the others for the same peers."""
        due, self._due = self._due, None
        for peer in due or ():
            self.send_waiting(peer)

    def send(self, peer: NodeId, message: Message, payload: Buffer = b"") -> None:
        """Send any other message of Paxos."""
        if peer in self.waiting:
            self.send_waiting(peer)
        self._ctx.network.send(peer, message, payload)

    def send_accept(self, peer: NodeId, accept: Accept, value: Buffer) -> None:
        is_urgent = accept.commit < accept.slot
        waiting = self.waiting.get(peer)
        if waiting is None and is_urgent and self._due is None:
            self._ctx.network.send(peer, accept, value)
            return
        if len(value) >= SMALL_ACCEPT_BYTES or (peer in self._crowded and self._must_queue(peer, accept, value)):
            self.send(peer, accept, value)  # a round would copy the value, and would bypass flow control
            return
        if waiting is None:
            waiting = self.waiting[peer] = _Waiting()
        waiting.accepts.append(accept)
        waiting.values.append(value)
        waiting.bytes += ENTRY_BYTES + len(value)
        if waiting.bytes >= ROUND_BYTES_MAX or (is_urgent and self._due is None):
            self.send_waiting(peer)
        elif is_urgent and self._due is not None:
            self._due[peer] = None

    def _must_queue(self, peer: NodeId, accept: Accept, value: Buffer) -> bool:
        return len(value) >= self._ctx.options.small_bytes or self._ctx.network.has_waiting(peer, accept.group)

    def send_vote(self, peer: NodeId, vote: Accepted, value_bytes: int, *, is_urgent: bool) -> None:
        """Send a vote. It counts with the size of its value, which it frees in the leader's window."""
        waiting = self.waiting.get(peer)
        if waiting is None:
            if is_urgent and self._due is None:
                self._ctx.network.port.send(peer, vote)
                return
            waiting = self.waiting[peer] = _Waiting()
        waiting.votes.append(vote)
        waiting.bytes += ENTRY_BYTES + (0 if is_urgent else value_bytes)
        if waiting.bytes >= ROUND_BYTES_MAX or (is_urgent and self._due is None):
            self.send_waiting(peer)
        elif is_urgent and self._due is not None:
            self._due[peer] = None

    def send_waiting(self, peer: NodeId) -> None:
        """Send everything that waits for the peer, in one frame."""
        waiting = self.waiting.pop(peer, None)
        if waiting is None:
            return
        network = self._ctx.network
        if len(waiting.accepts) + len(waiting.votes) > 1:
            lengths = tuple(map(len, waiting.values))
            network.send(peer, Round(tuple(waiting.votes), tuple(waiting.accepts), lengths), b"".join(waiting.values))
        elif waiting.accepts:
            network.send(peer, waiting.accepts[0], waiting.values[0])
        else:
            network.send(peer, waiting.votes[0])

    def peer_lost(self, peer: NodeId) -> None:
        self.waiting.pop(peer, None)
