"""The acceptor: promises and votes of one Paxos group.

Invariants (Lamport, "Paxos Made Simple", section 2.2):

- It answers a Prepare or an Accept only after the promise or the vote is durable.
- It never votes below its promise.
- Promises and votes are separate state: one promise per group, one (ballot, value) per slot.

The disk preserves the order of ``persist`` calls, so a durable promise implies that all earlier votes are durable.
"""

from collections.abc import Iterator

from corgi.base.cluster.command import Buffer
from corgi.base.cluster.replica_sets import may_change_set
from corgi.base.errors import InvariantError, check
from corgi.base.ids import Ballot, GroupId, NodeId, Slot, ballot_node
from corgi.base.limits import LINK_BYTES_S, PROMISE_CHUNK_BYTES
from corgi.base.ports import FaultyRecord, LogRecord, RecordKind
from corgi.core.paxos.host import Host
from corgi.core.paxos.messages import Accepted, Promise

UNREADABLE = -1  # the length that a Promise reports for a vote whose value is corrupt


class Vote:
    """The highest-ballot value accepted in one slot above the chosen prefix.

    A vote whose ``value`` is None is faulty: its ballot is known, but the payload of its record is corrupt. ``below``
    is then the vote of the next lower ballot found on disk, if any. ``doubtful`` means that the log has a hole after
    this vote, which may have contained a later vote in the same slot.
    """

    __slots__ = ("ballot", "below", "doubtful", "durable", "value")

    def __init__(self, ballot: Ballot, value: Buffer | None, durable: bool, below: Vote | None = None) -> None:
        self.ballot = ballot
        self.value = value
        self.durable = durable
        self.below = below
        self.doubtful = False

    def to_report(self) -> Iterator[tuple[Ballot, Buffer | None]]:
        """Yield the votes that a Promise must report: in descending ballot order, down to the first readable one."""
        vote: Vote | None = self
        while vote is not None:
            yield vote.ballot, vote.value
            vote = vote.below if vote.value is None else None


class Acceptor:
    """The acceptor of one Paxos group on one node.

    Attributes:
        voting: False while its state is in doubt (rule 15, doubtful disks do not vote).
        lazy: Set in a memory group, where votes count once written, before they are synced.
        lossy: Nonzero if its state is in doubt and the operator has accepted data loss; the value identifies that
            recovery. Its promises then count only if all other members have promised too.
        floor: While ``lossy``, it ignores ballots up to this one, because the lost disk may have promised more.
    """

    def __init__(self, group: GroupId, me: NodeId, host: Host) -> None:
        self.group = group
        self.me = me
        self.host = host
        self.voting = True
        self.lazy = False
        self.lossy = 0
        self.floor = Ballot(0)
        self.promised = Ballot(0)
        self.promised_durable = Ballot(0)
        self.votes: dict[Slot, Vote] = {}
        self.highest = Slot(0)  # highest slot ever voted in
        self.highest_ballot = Ballot(0)  # highest ballot voted in, as far back as the log goes
        self.chunk_bytes = PROMISE_CHUNK_BYTES  # value bytes per Promise chunk; a larger value is sent alone
        self._answered_until = 0.0  # when the last Promise sent will have arrived, for a peer that reports nothing
        self._sent_at: dict[NodeId, float] = {}  # when each proposer was last sent a Promise with values

    def promise(self, ballot: Ballot, prefix: Slot) -> None:
        """Promise ``ballot``, which exceeds all earlier ones. ``Replica.durable`` replies once it is on disk."""
        check(ballot > self.promised, "a promise must exceed the previous one")
        self.promised = ballot
        self.host.persist(LogRecord(RecordKind.PROMISE, self.group, ballot, Slot(0), prefix))

    def accept(self, ballot: Ballot, slot: Slot, value: Buffer, prefix: Slot, *, unhurried: bool = False) -> None:
        """Vote for ``value``. The caller has checked that ``ballot`` is not below the promise.

        A vote in an already chosen slot is stored too: a new leader that does not know the slot is chosen proposes the
        same value again. Nobody waits for an ``unhurried`` vote.
        """
        if ballot < self.promised:
            raise InvariantError("a vote must not be below the promise")
        self.promised = ballot
        leader = ballot_node(ballot)
        old = self.votes.get(slot)
        if old is not None and old.ballot == ballot and old.value is not None:
            if old.durable and leader != self.me:
                self.host.send(leader, Accepted(self.group, ballot, slot))
            return
        if slot > prefix:
            self.votes[slot] = Vote(ballot, value, durable=False)
        if ballot > self.highest_ballot:
            self.highest_ballot = ballot
        if slot > self.highest:
            self.highest = slot
        release = None if leader == self.me else (leader, Accepted(self.group, ballot, slot))
        kind = RecordKind.ACCEPT
        lazy = self.lazy and not may_change_set(value)  # sync set changes: power loss must not revive an old set
        self.host.persist(
            LogRecord(kind, self.group, ballot, slot, prefix, value, release, lazy=lazy, unhurried=unhurried)
        )

    def durable(self, record: LogRecord) -> None:
        """Handle a record of this group becoming durable. Its release message has already been sent."""
        self.promised_durable = max(self.promised_durable, record.ballot)
        if record.kind is RecordKind.ACCEPT:
            vote = self.votes.get(record.slot)
            if vote is not None and vote.ballot == record.ballot:
                vote.durable = True

    def forget_chosen(self, slot: Slot) -> None:
        """Drop the vote of a slot that is now chosen."""
        self.votes.pop(slot, None)

    def send_promise(self, ballot: Ballot, prefix: Slot, readable: Slot) -> None:
        """Answer a Prepare in ``ballot`` with the chosen prefix and every vote above it, in chunks.

        Faulty votes are reported as faulty. A proposer that took one for absent could choose a second value in a slot
        that is already decided.

        Nothing is sent while an earlier Promise is on the way to that node; the proposer repeats its Prepare. Otherwise
        the answers to repeated requests would queue faster than a slow link carries them, and all arrive too late.
        """
        to = ballot_node(ballot)
        if self._is_on_the_way(to):
            return
        entries: list[tuple[Slot, Ballot, int]] = []
        values: list[Buffer] = []
        size = reported = 0
        chunk = 0
        for slot in sorted(self.votes):
            if slot <= prefix:
                continue
            for voted, value in self.votes[slot].to_report():
                if value is None:
                    self.host.count("faulty_votes_told")
                    entries.append((slot, voted, UNREADABLE))
                    continue
                if values and size + len(value) > self.chunk_bytes:
                    message = Promise(self.group, ballot, prefix, tuple(entries), chunk, False, readable, self.lossy)
                    self.host.send(to, message, b"".join(values))
                    chunk += 1
                    entries, values, size = [], [], 0
                entries.append((slot, voted, len(value)))
                values.append(value)
                size += len(value)
                reported += len(value)
        self._answered_until = self.host.now() + reported / LINK_BYTES_S
        last = Promise(self.group, ballot, prefix, tuple(entries), chunk, True, readable, self.lossy)
        self.host.send(to, last, b"".join(values))
        if reported >= self.host.small_bytes:
            self._sent_at[to] = self.host.now()

    def _is_on_the_way(self, to: NodeId) -> bool:
        return to in self._sent_at and not self.host.is_answered(to, self._sent_at[to])

    @property
    def answering(self) -> bool:
        """Whether the last Promise may still be in transit."""
        return self.host.now() < self._answered_until or self._is_on_the_way(ballot_node(self.promised))

    def peer_lost(self, peer: NodeId) -> None:
        """Handle a broken link: any Promise in transit to ``peer`` is lost."""
        self._sent_at.pop(peer, None)
        if peer == ballot_node(self.promised):
            self._answered_until = 0.0

    @property
    def answers(self) -> bool:
        """Whether this acceptor takes part in any ballot."""
        return self.voting or self.lossy != 0

    def takes(self, ballot: Ballot) -> bool:
        """Return whether this acceptor takes part in ``ballot``."""
        return self.voting or (self.lossy != 0 and ballot > self.floor)

    def holds(self, ballot: Ballot, first: Slot, last: Slot) -> bool:
        """Return whether every slot from ``first`` to ``last`` has a readable vote in ``ballot``."""
        votes = map(self.votes.get, map(Slot, range(first, last + 1)))
        return all(vote is not None and vote.ballot == ballot and vote.value is not None for vote in votes)

    def forget_votes(self) -> None:
        """Drop all votes, because the node has run on a different disk since it cast them."""
        self.votes.clear()
        self.highest = Slot(0)

    def forget_faulty(self) -> None:
        """Drop the faulty votes, after their loss has been accepted."""
        self.votes = {slot: vote for slot, vote in self.votes.items() if vote.value is not None}
        for vote in self.votes.values():
            vote.doubtful = False

    def recover(self, record: LogRecord) -> None:
        """Replay one log record, in log order. An accept also counts as a promise of its ballot."""
        if record.kind in (RecordKind.PROMISE, RecordKind.ACCEPT, RecordKind.STATE):
            self.promised = max(self.promised, record.ballot)
            self.promised_durable = self.promised
        if record.kind is RecordKind.ACCEPT:
            self.highest = max(self.highest, record.slot)
            self.highest_ballot = max(self.highest_ballot, record.ballot)
            self._recover_vote(record)

    def recover_hole(self) -> None:
        """Handle a hole in the log: any earlier vote may have been superseded by a lost one."""
        for vote in self.votes.values():
            vote.doubtful = True

    def _recover_vote(self, record: LogRecord) -> None:
        old = self.votes.get(record.slot)
        if not isinstance(record, FaultyRecord):
            self.votes[record.slot] = Vote(record.ballot, record.payload, durable=True)
        elif old is None or old.ballot != record.ballot or old.value is None:
            self.votes[record.slot] = Vote(record.ballot, None, durable=True, below=old)
