"""The state of the two Paxos phases: a ``Candidate`` collects promises and a ``Tenure`` tracks proposals.

Both belong to one ballot and are discarded with it. Neither deals with takeover timing, forwarding or the disk.
"""

from collections.abc import Callable
from typing import NamedTuple, override

from corgi.base.cluster.command import Buffer
from corgi.base.cluster.replica_sets import may_change_set
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, NodeId, Slot, ballot_node, ballot_round
from corgi.core.paxos.acceptor import Vote
from corgi.core.paxos.messages import Promise
from corgi.core.paxos.quorum import Members


class _Chunks:
    """Reassembles one acceptor's promise from chunks, which may be lost or reordered.

    An acceptor that receives the Prepare twice answers twice. The second answer omits slots chosen in between, so its
    chunk boundaries differ. Chunks are therefore combined only if they report the same acceptor state, in which case no
    vote was added or removed between them. A chunk with a different state restarts the assembly.
    """

    __slots__ = ("_state", "by_number", "last")

    def __init__(self) -> None:
        self._state: tuple[Slot, Slot, int] | None = None
        self.by_number: dict[int, tuple[Promise, memoryview]] = {}
        self.last = -1

    def add(self, message: Promise, payload: memoryview) -> bool:
        """Add a chunk. Return True when the promise is complete."""
        reported = (message.prefix, message.readable, message.lossy)
        if reported != self._state:
            self._state = reported
            self.by_number.clear()
            self.last = -1
        self.by_number[message.chunk] = (message, payload)
        if message.last:
            self.last = message.chunk
        return self.last >= 0 and len(self.by_number) == self.last + 1


class Candidate:
    """Phase 1 of one ballot, covering all slots from the proposer's first unchosen one."""

    def __init__(self, ballot: Ballot, first: Slot, members: Members, *, forced: bool, now: float) -> None:
        self.ballot = ballot
        self.first = first
        self.members = members
        self.forced = forced
        self.heard_at = now  # time of the last promise chunk, initially the start time
        self.sent_at = now
        self.first_sent_at = now
        self.sent = 0  # number of times the Prepare was sent
        self.own_durable = False
        self.waits = False  # needs more promises, because a vote is unreadable on all acceptors so far
        self.mask = 0
        self.lossy: dict[NodeId, int] = {}  # acceptors that may have lost votes
        self.removed: Callable[[NodeId], bool] = lambda _: False  # see ``Host.removed``
        self.polite = 0  # mask of the acceptors that answered LeaderLives
        self.votes: dict[Slot, dict[Ballot, _BallotVotes]] = {}
        self.prefix = Slot(0)  # highest chosen prefix among the promises
        self.prefix_holder = NodeId(0)
        self._prefixes: dict[NodeId, tuple[Slot, Slot]] = {}  # each acceptor's chosen and readable prefix
        self._chunks: dict[NodeId, _Chunks] = {}

    def asks(self, now: float) -> None:
        """Record that the Prepare is being sent or resent."""
        if not self.sent:
            self.first_sent_at = now
        self.sent_at = now
        self.sent += 1

    def receives(self) -> bool:
        """Return whether a promise has been partly received."""
        return bool(self._chunks)

    def on_promise(self, sender: NodeId, message: Promise, payload: memoryview) -> None:
        """Handle one chunk of a promise. The acceptor counts once all chunks have arrived, if it is a member."""
        if sender not in self.members.bit or self.mask & self.members.bit[sender]:
            return
        chunks = self._chunks.setdefault(sender, _Chunks())
        if not chunks.add(message, payload):
            return
        for part, values in chunks.by_number.values():
            self._merge(sender, part, values)
        del self._chunks[sender]
        if message.lossy:
            self.lossy[sender] = message.lossy
        self.answered(sender, message.prefix, message.readable)
        if message.prefix > self.prefix:
            self.prefix = message.prefix
            self.prefix_holder = sender

    def answered(self, node: NodeId, prefix: Slot, readable: Slot) -> None:
        """Count the complete promise of ``node``."""
        self.mask |= self.members.bit[node]
        self._prefixes[node] = (prefix, readable)

    def own_promise(self, me: NodeId, prefix: Slot, votes: dict[Slot, Vote], lossy: int = 0) -> None:
        """Count the durable promise of the proposer's own acceptor."""
        self.own_durable = True
        if lossy:
            self.lossy[me] = lossy
        self.answered(me, prefix, Slot(-1))
        for slot, vote in votes.items():
            if slot > prefix:
                for ballot, value in vote.to_report():
                    self.record_vote(me, slot, ballot, value)

    def record_vote(self, node: NodeId, slot: Slot, ballot: Ballot, value: Buffer | None) -> None:
        """Record a vote of ``node``. ``value`` is None if it is corrupt on that node."""
        reported = self.votes.setdefault(slot, {}).setdefault(ballot, _BallotVotes())
        reported.mask |= self.members.bit[node]
        if value is not None and reported.value is None:
            reported.value = bytes(value)

    def _merge(self, sender: NodeId, message: Promise, values: memoryview) -> None:
        at = 0
        for slot, ballot, length in message.entries:
            if length < 0:
                self.record_vote(sender, slot, ballot, None)
                continue
            value = values[at : at + length]
            if len(value) != length:
                raise CorgiError("malformed-frame", "the payload of a Promise is truncated")
            at += length
            self.record_vote(sender, slot, ballot, value)

    def has_quorum(self) -> bool:
        """Return whether a majority with intact state has promised, or else every member has.

        If every member has promised, no other acceptor can know more.
        """
        return self.members.has_majority(self._reliable(self.mask)) or self.unanimous

    @property
    def unanimous(self) -> bool:
        """Whether every member has promised and those with intact state are not a majority."""
        everybody = bool(self.lossy) and self.members.has_everybody(self.mask, self.removed)
        return everybody and not self.members.has_majority(self._reliable(self.mask))

    def won(self, first: Slot) -> Tenure:
        """Return the tenure of this ballot, whose first slot is ``first``."""
        tenure = Tenure(self.ballot, self.members, first)
        tenure.lossy = self.lossy if self.unanimous else {}
        tenure.doubt = self.lossy.get(ballot_node(self.ballot), 0)
        return tenure

    def _reliable(self, mask: int) -> int:
        for node in self.lossy:
            mask &= ~self.members.bit[node]
        return mask

    def has_quorum_within(self, prefix: Slot) -> bool:
        """Return whether a majority has promised, not counting acceptors that cannot serve slots after ``prefix``.

        Those acceptors know later slots to be chosen but cannot read them. A majority voted for each such slot, and it
        intersects the remaining majority.
        """
        mask = 0
        for node, (chosen, readable) in self._prefixes.items():
            if chosen > prefix and not 0 <= readable <= prefix:
                return False  # the values can be fetched from this node
            if chosen <= prefix:
                mask |= self.members.bit[node]
        return self.members.has_majority(self._reliable(mask))

    def plan(self, prefix: Slot, noop: Callable[[], bytes]) -> list[tuple[Slot, bytes, bool]] | Undecided:
        """Return the consecutive slots to re-propose after ``prefix``, as (slot, value, fills a gap).

        Each slot gets the highest-ballot value among the promises, or a no-op if it has no votes. The plan ends at a
        value that may change the replica set, because the voters of later slots are unknown until it is chosen. The
        proposer must already have learned every slot up to the highest prefix among the promises that count.
        """
        if prefix < self.prefix and not self.has_quorum_within(prefix):
            raise CorgiError("invariant-failed", f"re-proposal below a chosen prefix ({prefix} < {self.prefix})")
        last = max(self.votes, default=Slot(0))
        plan: list[tuple[Slot, bytes, bool]] = []
        for number in range(prefix + 1, last + 1):
            found = self._value(Slot(number))
            if isinstance(found, Undecided):
                return found
            plan.append((Slot(number), noop() if found is None else found, found is None))
            if found is not None and may_change_set(found):
                break
        return plan

    def _value(self, slot: Slot) -> bytes | Undecided | None:
        """Return the value of the highest ballot in which ``slot`` may have been chosen.

        A ballot whose votes are all corrupt is skipped only if its voters, plus the members that did not report on this
        slot, are fewer than a majority. Nothing was chosen in such a ballot, and nothing will be, because the other
        members have promised the current one. Each acceptor reports its faulty votes down to a readable one, so a
        faulty vote never hides an earlier vote.
        """
        reported = self.votes.get(slot, {})
        silent = len(self.members.nodes) - sum(chosen < slot for chosen, _ in self._prefixes.values())
        for ballot in sorted(reported, reverse=True):
            found = reported[ballot]
            if found.value is not None:
                return found.value
            if found.mask.bit_count() + silent >= self.members.fewest:
                return Undecided(slot, ballot)
        return None


class _BallotVotes:
    """The reported votes for one slot in one ballot."""

    __slots__ = ("mask", "value")

    def __init__(self) -> None:
        self.mask = 0
        self.value: bytes | None = None


class Undecided(NamedTuple):
    """A slot whose value in ``ballot`` may be chosen, but is unreadable on every acceptor that has promised."""

    slot: Slot
    ballot: Ballot

    @override
    def __str__(self) -> str:
        return (
            f"slot {self.slot}: the votes in ballot {ballot_round(self.ballot)}.{ballot_node(self.ballot)} are damaged"
        )


class Flight:
    """A slot in flight: proposed, but not yet known to be chosen."""

    __slots__ = ("chosen", "mask", "on_own_disk", "value")

    def __init__(self, value: Buffer, on_own_disk: Callable[[], None] | None) -> None:
        self.value = value
        self.mask = 0
        self.chosen = False
        self.on_own_disk = on_own_disk


class Tenure:
    """Phase 2 of one ballot: the slots in flight and their votes."""

    def __init__(self, ballot: Ballot, members: Members, next_slot: Slot) -> None:
        self.ballot = ballot
        self.members = members
        self.next_slot = next_slot
        self.opened_at = float("-inf")  # when the latest slot was opened, in seconds
        self.epoch_slot = Slot(0)
        self.flights: dict[Slot, Flight] = {}
        self.lossy: dict[NodeId, int] = {}  # the lossy promises that were needed to win the ballot
        self.doubt = 0  # the ``lossy`` value of the leader's own promise, whether needed or not
        self.handing_to = NodeId(0)
        self.handing_until = 0.0
        self.change: Buffer | None = None  # replica set change to propose once no slot is in flight
        self.change_until = 0.0  # deadline after which that change is abandoned
        self.changing = False  # a set change was proposed, so nothing may follow in this ballot

    @property
    def proposes(self) -> bool:
        """Whether this tenure accepts new proposals."""
        return not self.handing_to and self.change is None and not self.changing

    def open(self, value: Buffer, on_own_disk: Callable[[], None] | None = None) -> Slot:
        """Assign the next slot to ``value``."""
        slot = self.next_slot
        self.next_slot = Slot(slot + 1)
        self.flights[slot] = Flight(value, on_own_disk)
        return slot

    def learned_to(self, prefix: Slot) -> bool:
        """Drop the flights up to ``prefix``, which were learned from a peer.

        Return False if ``prefix`` covers slots that this leader has not used.
        """
        for slot in [slot for slot in self.flights if slot <= prefix]:
            del self.flights[slot]
        return self.next_slot > prefix

    def vote(self, node: NodeId, slot: Slot) -> bool:
        """Count a durable vote in this ballot. Return True if it completes a majority."""
        flight = self.flights.get(slot)
        if flight is None:
            return False
        flight.mask |= self.members.bit.get(node, 0)
        if flight.chosen or not self.members.has_majority(flight.mask):
            return False
        flight.chosen = True
        return True
