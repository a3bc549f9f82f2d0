"""Sending a leader's slots to its followers, with flow control. ``spares`` delays small values for some of them.

A follower acknowledges each slot when its vote is durable. The values of all Paxos groups that await one node's vote
share a window (``paxos.window``), so they wait for its link, its processor and its disk for about half a second. The
leader proposes a large value only while a majority has room for it (``has_room``).

A follower that is slower than that majority is skipped once its window is overfull. Sending later resumes where it
stopped, and the follower fetches the slots that were chosen without it (``paxos.learner``). Invariant: per group and
follower, at most ``window_bytes`` plus one value are in flight.

A link loses nothing while it is up, but a follower may drop an Accept. So a slot is retransmitted, with exponential
backoff, only once the byte counts show that neither it nor the vote is on the way.
"""

from collections.abc import Iterable

from corgi.base.cluster.command import Buffer
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.limits import FLIGHT_BYTES_MAX, HEDGE_S, RETRANSMIT_S
from corgi.base.support.tuples import new
from corgi.core.paxos.host import Host
from corgi.core.paxos.leader import Flight, Tenure
from corgi.core.paxos.messages import Accept, Commit
from corgi.core.paxos.progress import Follower, Sent
from corgi.core.paxos.quorum import Members
from corgi.core.paxos.spares import Spares
from corgi.core.paxos.window import WindowShare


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
        self.own = WindowShare(host.window(me))  # the values that await this node's disk
        self._followers: dict[NodeId, Follower] = {}
        self.spares = Spares(group, host, self._followers, self._tenure)
        self.hold((*members.others(me), *observers))

    def hold(self, nodes: Iterable[NodeId]) -> None:
        """Set the nodes to replicate to. A new node is sent only new slots, and fetches the earlier ones itself."""
        peers = dict.fromkeys(nodes)
        for peer in [peer for peer in self._followers if peer not in peers]:
            self._followers.pop(peer).begin()
        for peer in peers:
            if peer != self._me and peer not in self._followers:
                self._followers[peer] = follower = Follower(
                    self._tenure.members.bit.get(peer, 0), self._host.window(peer)
                )
                follower.next = self._tenure.next_slot

    def begin(self, tenure: Tenure) -> None:
        """Start a tenure, with nothing sent to any follower."""
        self._tenure = self.spares.tenure = tenure
        self._commit_sent = Slot(0)
        self._forget_sent()
        self.hold((*self._followers, *tenure.members.nodes))
        for peer, follower in self._followers.items():
            follower.begin()
            follower.bit = tenure.members.bit.get(peer, 0)

    def end(self) -> None:
        """End the tenure. Withheld Accepts are lost, like those on a broken link."""
        ended = self._tenure
        self._tenure = Tenure(ended.ballot, ended.members, ended.next_slot)  # without the values in flight
        self.spares.tenure = self._tenure
        self._forget_sent()

    def _forget_sent(self) -> None:
        self.spares.forget()
        for share in (self.own, *[follower.share for follower in self._followers.values()]):
            share.clear()
        self._host.window_opened()

    def has_room(self) -> bool:
        """Return whether a majority can take a large value without a long delay."""
        tenure = self._tenure
        able = int(self.own.window.has_room)
        for follower in self._followers.values():
            is_stuck = tenure.flights and (follower.ignores or follower.next < tenure.next_slot)
            if follower.bit and follower.share.window.has_room and not is_stuck:
                able += 1
        return able >= tenure.members.majority

    def value_bytes(self) -> int:
        """Return the size up to which commands should share a value: half of the window of the majority."""
        limits = [follower.share.window.limit for follower in self._followers.values() if follower.bit]
        limits = sorted([self.own.window.limit, *limits], reverse=True)
        return limits[min(self._tenure.members.majority, len(limits)) - 1] // 2

    def stored(self, slot: Slot) -> None:
        """Handle this node's own vote for a slot in ``own``."""
        if self.own.complete(slot, self._host.now()):
            self._host.window_opened()

    def proposed(self, slot: Slot, value: Buffer, commit: Slot) -> None:
        """Send a new slot to every follower that has been sent all earlier slots."""
        host, members = self._host, self._tenure.members
        message = Accept(self._group, self._tenure.ballot, slot, commit)
        size, now = len(value), host.now()
        sent = new(Sent, (size, now, 0))
        is_large = size >= host.small_bytes
        if is_large:
            self.own.add(slot, size, now)
        everybody = True
        spared: list[NodeId] = []
        spared_max = len(members.nodes) - members.majority if host.spares and size < host.spared_bytes else 0
        if 0 < spared_max < len(host.spares):  # other replica sets have added spares, which this group may need
            spared_max -= sum(1 for peer in members.others(self._me) if not host.linked(peer))
        for peer, follower in self._followers.items():
            if follower.next < slot:
                self._send(peer, follower, commit, slot)
            is_full = follower.bytes >= self.window_bytes or (is_large and follower.is_overfull(self.window_bytes))
            if follower.next < slot or is_full:
                everybody = False
                continue
            follower.next = Slot(slot + 1)
            follower.unanswered[slot] = sent
            follower.bytes += size
            if is_large:
                follower.share.add(slot, size, now)
            if peer in host.spares and len(spared) < spared_max and follower.bit:
                spared.append(peer)
            else:
                host.send_accept(peer, message, value)
        if spared:
            self.spares.withheld[slot] = spared
            host.hedges.setdefault(self._group, now + HEDGE_S)
        elif everybody:
            self._commit_sent = commit

    def are_idle(self) -> bool:
        """Return whether every follower has answered all slots, so that ``tick`` has nothing to do."""
        for follower in self._followers.values():
            if follower.unanswered or follower.next < self._tenure.next_slot:
                return False
        return True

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
        if follower.ignores or follower.next < self._tenure.next_slot:
            follower.ignores = False
            self._host.window_opened()
        if slot in follower.share.slots and follower.share.complete(slot, follower.answered_at):
            self._host.window_opened()
        if follower.forget(slot) and follower.next < self._tenure.next_slot:
            self._send(peer, follower, commit, self._tenure.next_slot)

    def connected(self, peer: NodeId, commit: Slot) -> None:
        """Resend the open slots over a new link, since those in flight on the old link may be lost."""
        follower = self._followers.get(peer)
        if follower is None:
            return
        follower.begin()
        self._host.active.add(self._group)
        self._send(peer, follower, commit, self._tenure.next_slot)
        self._host.send(peer, Commit(self._group, self._tenure.ballot, commit))

    def tick(self, now: float, commit: Slot) -> None:
        """Retransmit slots that have timed out, and fill each follower's window."""
        for peer, follower in self._followers.items():
            behind = follower.next < self._tenure.next_slot
            oldest = next(iter(follower.unanswered.values()), None)  # they are in the order of sending
            is_overdue = oldest is not None and now - oldest.at > RETRANSMIT_S
            if not (behind or is_overdue) or not self._host.linked(peer):
                continue
            for slot, sent in list(follower.unanswered.items()):
                if now - sent.at <= RETRANSMIT_S or not self._host.is_answered(peer, sent.at):
                    break
                self._unanswered(peer, follower, slot, commit, now)
            if follower.next < self._tenure.next_slot:
                self._send(peer, follower, commit, self._tenure.next_slot)

    def _unanswered(self, peer: NodeId, follower: Follower, slot: Slot, commit: Slot, now: float) -> None:
        """Handle a slot that has reached the follower, and for which no vote is on the way."""
        sent = follower.unanswered[slot]
        flight = self._tenure.flights.get(slot)
        if flight is None or flight.mask & follower.bit:
            # Chosen without this follower. It may still be writing the slot, so wait until it has gone silent.
            follower.share.withdraw(slot)
            if now - max(sent.at, follower.answered_at) > follower.timeout_s(0):
                follower.forget(slot)
                follower.ignores = True
        elif now - sent.at > follower.timeout_s(sent.repeats):
            self._host.count("retransmits")
            follower.share.withdraw(slot)
            follower.forget(slot)
            follower.ignores = True
            self._accept(peer, follower, slot, flight, commit, sent.repeats + 1)

    def _send(self, peer: NodeId, follower: Follower, commit: Slot, end: Slot) -> None:
        """Resume sending to the follower, with slots below ``end``."""
        for slot, flight in self._tenure.flights.items():
            if not follower.next <= slot < end or flight.mask & follower.bit:
                continue
            is_large = len(flight.value) >= self._host.small_bytes
            if follower.bytes >= self.window_bytes or (is_large and follower.is_overfull(self.window_bytes)):
                return
            if is_large:
                follower.share.add(slot, len(flight.value), self._host.now())
            follower.next = Slot(slot + 1)
            self._accept(peer, follower, slot, flight, commit, 0)
        follower.next = end

    def _accept(self, peer: NodeId, follower: Follower, slot: Slot, flight: Flight, commit: Slot, repeats: int) -> None:
        follower.sent(slot, Sent(len(flight.value), self._host.now(), repeats))
        self._host.send_accept(peer, Accept(self._group, self._tenure.ballot, slot, commit), flight.value)
