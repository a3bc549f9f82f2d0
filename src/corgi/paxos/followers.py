"""What a leader has sent the other nodes in its ballot: to each in order, and no more than it keeps up with.

A follower answers each slot when its vote is durable. One that is slower than the group, by its disk or its link, is
sent so many bytes ahead of its answers and no more; then it goes on where it stopped, and asks for what was chosen
without it (``paxos.learner``). Invariant: ``window_bytes`` of a group and one value at most are on their way to a node.

A slot is sent again only after a time in which all that is on its way could have been written by a slow disk, and then
after twice that: links lose nothing as long as they hold, so what takes long is late, not lost.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from corgi.base.command import Buffer
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.limits import FLIGHT_BYTES_MAX, RETRANSMIT_MAX_S, RETRANSMIT_S, SLOW_BYTES_S
from corgi.paxos.host import Host
from corgi.paxos.leader import Flight, Tenure
from corgi.paxos.messages import Accept, Commit
from corgi.paxos.quorum import Members


class _Sent(NamedTuple):
    """A slot without an answer: its bytes, when it was sent, and how often before."""

    size: int
    at: float
    repeats: int


class _Follower:
    """One peer: ``next`` is the first slot that it was not sent, ``bytes`` are those of its unanswered ones."""

    __slots__ = ("answered_at", "bit", "bytes", "next", "unanswered")

    def __init__(self, bit: int) -> None:
        self.bit = bit
        self.next = Slot(0)
        self.bytes = 0
        self.unanswered: dict[Slot, _Sent] = {}
        self.answered_at = float("-inf")

    def begin(self) -> None:
        """What was on its way is lost, or of no interest any more."""
        self.next = Slot(0)
        self.bytes = 0
        self.unanswered.clear()

    def sent(self, slot: Slot, sent: _Sent) -> None:
        self.unanswered[slot] = sent
        self.bytes += sent.size

    def forget(self, slot: Slot) -> bool:
        """The slot is no longer on its way; False if it was not."""
        sent = self.unanswered.pop(slot, None)
        if sent is None:
            return False
        self.bytes -= sent.size
        return True

    def patience_s(self, repeats: int) -> float:
        """How long an answer may take."""
        return min(RETRANSMIT_S * (1 << repeats), RETRANSMIT_MAX_S) + self.bytes / SLOW_BYTES_S


class Followers:
    """Sends the slots of a group's present tenure. ``commit`` is always the leader's chosen prefix."""

    def __init__(
        self, group: GroupId, me: NodeId, members: Members, host: Host, observers: Iterable[NodeId] = ()
    ) -> None:
        """``observers`` are sent everything as members are; their votes choose nothing."""
        self.window_bytes = FLIGHT_BYTES_MAX
        self._told = Slot(0)  # everybody has heard, or will, that everything up to here is chosen
        self._group = group
        self._me = me
        self._host = host
        self._tenure = Tenure(Ballot(0), members, Slot(0))
        peers = dict.fromkeys((*members.others(me), *observers))
        self._followers = {peer: _Follower(members.bit.get(peer, 0)) for peer in peers if peer != me}

    def hold(self, nodes: Iterable[NodeId]) -> None:
        """The group lies on these nodes, and is to: who comes is sent what is new, and asks for what was before."""
        peers = dict.fromkeys(nodes)
        for peer in [peer for peer in self._followers if peer not in peers]:
            del self._followers[peer]
        for peer in peers:
            if peer != self._me and peer not in self._followers:
                self._followers[peer] = follower = _Follower(self._tenure.members.bit.get(peer, 0))
                follower.next = self._tenure.next_slot

    def begin(self, tenure: Tenure) -> None:
        """This node leads: nobody has been sent anything yet."""
        self._tenure = tenure
        self._told = Slot(0)
        self.hold((*self._followers, *tenure.members.nodes))
        for peer, follower in self._followers.items():
            follower.begin()
            follower.bit = tenure.members.bit.get(peer, 0)

    def proposed(self, slot: Slot, value: Buffer, commit: Slot) -> None:
        """A new slot: send it to all who have been sent everything before."""
        message = Accept(self._group, self._tenure.ballot, slot, commit)
        sent = _Sent(len(value), self._host.now(), 0)
        everybody = True
        for peer, follower in self._followers.items():
            if follower.next < slot:
                self._send(peer, follower, commit, slot)
            if follower.next < slot or follower.bytes >= self.window_bytes:
                everybody = False
                continue
            follower.next = Slot(slot + 1)
            follower.sent(slot, sent)
            self._host.send(peer, message, value)
        if everybody:
            self._told = commit

    def tell(self, commit: Slot) -> None:
        """Tell at once what became chosen, if no new slot has told it."""
        if self._told < commit:
            self._told = commit
            message = Commit(self._group, self._tenure.ballot, commit)
            for peer in self._followers:
                self._host.send(peer, message)

    def answered(self, peer: NodeId, slot: Slot, commit: Slot) -> None:
        """The peer has voted in ``slot``: there may be room for more."""
        follower = self._followers.get(peer)
        if follower is None:
            return
        follower.answered_at = self._host.now()
        if follower.forget(slot) and follower.next < self._tenure.next_slot:
            self._send(peer, follower, commit, self._tenure.next_slot)

    def connected(self, peer: NodeId, commit: Slot) -> None:
        """A new link: what was on its way on the old one may be lost."""
        follower = self._followers.get(peer)
        if follower is None:
            return
        follower.begin()
        self._send(peer, follower, commit, self._tenure.next_slot)
        self._host.send(peer, Commit(self._group, self._tenure.ballot, commit))

    def tick(self, now: float, commit: Slot) -> None:
        """Send again what has been without an answer for too long, and what there is room for."""
        for peer, follower in self._followers.items():
            behind = follower.next < self._tenure.next_slot
            if not (behind or follower.unanswered) or not self._host.linked(peer):
                continue
            for slot, sent in list(follower.unanswered.items()):
                flight = self._tenure.flights.get(slot)
                if flight is None or flight.mask & follower.bit:
                    # Chosen without it. It may still write it down, so room for more comes when it has fallen silent.
                    if now - max(sent.at, follower.answered_at) > follower.patience_s(0):
                        follower.forget(slot)
                elif now - sent.at > follower.patience_s(sent.repeats):
                    self._host.count("retransmits")
                    follower.forget(slot)
                    self._accept(peer, follower, slot, flight, commit, sent.repeats + 1)
            if follower.next < self._tenure.next_slot:
                self._send(peer, follower, commit, self._tenure.next_slot)

    def _send(self, peer: NodeId, follower: _Follower, commit: Slot, end: Slot) -> None:
        """Go on where the follower stopped, with slots below ``end``."""
        for slot, flight in self._tenure.flights.items():
            if not follower.next <= slot < end or flight.mask & follower.bit:
                continue
            if follower.bytes >= self.window_bytes:
                return
            follower.next = Slot(slot + 1)
            self._accept(peer, follower, slot, flight, commit, 0)
        follower.next = end

    def _accept(
        self, peer: NodeId, follower: _Follower, slot: Slot, flight: Flight, commit: Slot, repeats: int
    ) -> None:
        follower.sent(slot, _Sent(len(flight.value), self._host.now(), repeats))
        self._host.send(peer, Accept(self._group, self._tenure.ballot, slot, commit), flight.value)
