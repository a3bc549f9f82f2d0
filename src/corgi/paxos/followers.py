"""Per-follower replication progress and flow control for a leader's ballot.

A follower acknowledges each slot when its vote is durable. A follower with a slow disk or link is sent only a window of
bytes ahead of its acknowledgements. Sending then resumes where it stopped, and the follower fetches the slots that were
chosen without it (``paxos.learner``). Invariant: per group and follower, at most ``window_bytes`` plus one value are in
flight.

A majority does not need every follower. Those whose votes came too late last time are spares, and their Accepts may
wait a few milliseconds so that several share a write and a sync. If a spare's vote is needed after all, because another
replica is slow, it stops being a spare.

A slot is retransmitted only after a slow disk could have written everything in flight, with exponential backoff. A link
loses nothing while it is up, so a missing acknowledgement is usually just late.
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
    """An unacknowledged slot: its size, send time and number of retransmissions."""

    size: int
    at: float
    repeats: int


class _Follower:
    """Progress of one peer. ``next`` is the first unsent slot, and ``bytes`` the size of the unacknowledged ones."""

    __slots__ = ("answered_at", "bit", "bytes", "next", "unanswered")

    def __init__(self, bit: int) -> None:
        self.bit = bit
        self.next = Slot(0)
        self.bytes = 0
        self.unanswered: dict[Slot, _Sent] = {}
        self.answered_at = float("-inf")

    def begin(self) -> None:
        """Reset the progress: the slots in flight are lost or no longer relevant."""
        self.next = Slot(0)
        self.bytes = 0
        self.unanswered.clear()

    def sent(self, slot: Slot, sent: _Sent) -> None:
        self.unanswered[slot] = sent
        self.bytes += sent.size

    def forget(self, slot: Slot) -> bool:
        """Remove ``slot`` from the window. Return False if it was not in flight."""
        sent = self.unanswered.pop(slot, None)
        if sent is None:
            return False
        self.bytes -= sent.size
        return True

    def timeout_s(self, repeats: int) -> float:
        """Return the retransmission timeout."""
        return min(RETRANSMIT_S * (1 << repeats), RETRANSMIT_MAX_S) + self.bytes / SLOW_BYTES_S


class Followers:
    """Sends the slots of the current tenure to the followers. ``commit`` is always the leader's chosen prefix."""

    def __init__(
        self, group: GroupId, me: NodeId, members: Members, host: Host, observers: Iterable[NodeId] = ()
    ) -> None:
        """``observers`` receive everything that members do, but their votes do not count."""
        self.window_bytes = FLIGHT_BYTES_MAX
        self._commit_sent = Slot(0)  # highest commit index sent to all followers
        self._group = group
        self._me = me
        self._host = host
        self._tenure = Tenure(Ballot(0), members, Slot(0))
        peers = dict.fromkeys((*members.others(me), *observers))
        self._followers = {peer: _Follower(members.bit.get(peer, 0)) for peer in peers if peer != me}

    def hold(self, nodes: Iterable[NodeId]) -> None:
        """Set the nodes to replicate to. A new node is sent only new slots, and fetches the earlier ones itself."""
        peers = dict.fromkeys(nodes)
        for peer in [peer for peer in self._followers if peer not in peers]:
            del self._followers[peer]
        for peer in peers:
            if peer != self._me and peer not in self._followers:
                self._followers[peer] = follower = _Follower(self._tenure.members.bit.get(peer, 0))
                follower.next = self._tenure.next_slot

    def begin(self, tenure: Tenure) -> None:
        """Start a tenure, with nothing sent to any follower."""
        self._tenure = tenure
        self._commit_sent = Slot(0)
        self.hold((*self._followers, *tenure.members.nodes))
        for peer, follower in self._followers.items():
            follower.begin()
            follower.bit = tenure.members.bit.get(peer, 0)

    def proposed(self, slot: Slot, value: Buffer, commit: Slot) -> None:
        """Send a new slot to every follower that has been sent all earlier slots."""
        message = Accept(self._group, self._tenure.ballot, slot, commit)
        sent = _Sent(len(value), self._host.now(), 0)
        everybody = True
        host, members = self._host, self._tenure.members
        unneeded = len(members.nodes) - members.majority
        for peer, follower in self._followers.items():
            if follower.next < slot:
                self._send(peer, follower, commit, slot)
            if follower.next < slot or follower.bytes >= self.window_bytes:
                everybody = False
                continue
            follower.next = Slot(slot + 1)
            follower.sent(slot, sent)
            if peer in host.spares and unneeded and follower.bit:
                unneeded -= 1
                host.send_unhurried(peer, message, value)
            else:
                host.send(peer, message, value)
        if everybody:
            self._commit_sent = commit

    def chosen(self, voters: int) -> None:
        """Note which followers were needed, given the mask of the members that have chosen a slot."""
        spares = self._host.spares
        for peer, follower in self._followers.items():
            if follower.bit & voters:
                spares.discard(peer)
            elif follower.bit:
                spares.add(peer)

    def broadcast_commit(self, commit: Slot) -> None:
        """Broadcast the commit index now, unless an Accept has already carried it."""
        if self._commit_sent < commit:
            self._commit_sent = commit
            message = Commit(self._group, self._tenure.ballot, commit)
            for peer in self._followers:
                self._host.send(peer, message)

    def answered(self, peer: NodeId, slot: Slot, commit: Slot) -> None:
        """Handle the peer's vote in ``slot``, and send more if that opens its window."""
        follower = self._followers.get(peer)
        if follower is None:
            return
        follower.answered_at = self._host.now()
        if follower.forget(slot) and follower.next < self._tenure.next_slot:
            self._send(peer, follower, commit, self._tenure.next_slot)

    def connected(self, peer: NodeId, commit: Slot) -> None:
        """Resend the open slots over a new link, since those in flight on the old link may be lost."""
        follower = self._followers.get(peer)
        if follower is None:
            return
        follower.begin()
        self._send(peer, follower, commit, self._tenure.next_slot)
        self._host.send(peer, Commit(self._group, self._tenure.ballot, commit))

    def tick(self, now: float, commit: Slot) -> None:
        """Retransmit slots that have timed out, and fill each follower's window."""
        for peer, follower in self._followers.items():
            behind = follower.next < self._tenure.next_slot
            if not (behind or follower.unanswered) or not self._host.linked(peer):
                continue
            for slot, sent in list(follower.unanswered.items()):
                flight = self._tenure.flights.get(slot)
                if flight is None or flight.mask & follower.bit:
                    # Chosen without this follower. It may still be writing the slot, so release the window only once it
                    # has gone silent.
                    if now - max(sent.at, follower.answered_at) > follower.timeout_s(0):
                        follower.forget(slot)
                elif now - sent.at > follower.timeout_s(sent.repeats):
                    self._host.count("retransmits")
                    follower.forget(slot)
                    self._accept(peer, follower, slot, flight, commit, sent.repeats + 1)
            if follower.next < self._tenure.next_slot:
                self._send(peer, follower, commit, self._tenure.next_slot)

    def _send(self, peer: NodeId, follower: _Follower, commit: Slot, end: Slot) -> None:
        """Resume sending to the follower, with slots below ``end``."""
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
