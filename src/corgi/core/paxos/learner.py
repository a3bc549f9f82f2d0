"""The learner: tracks a group's chosen prefix and passes chosen values to the state machine.

A commit index makes a slot chosen locally only if this node voted for that slot in the committing ballot. Any other
value is fetched from a peer that knows it is chosen. Slots are applied in order, without gaps, exactly once.

A value is requested only when its Accept cannot be on the way any more, and one request is outstanding at a time.
"""

from collections.abc import Callable

from corgi.base.cluster.command import Buffer, check_value, same_bytes
from corgi.base.cluster.replica_sets import may_change_set
from corgi.base.errors import CorgiError, InvariantError
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.limits import RETRANSMIT_MAX_S
from corgi.base.ports import FaultyRecord, LogRecord, RecordKind
from corgi.core.paxos.acceptor import Acceptor
from corgi.core.paxos.host import Host
from corgi.core.paxos.messages import Learn, Learned

LEARN_RETRY_S = 0.3  # initial timeout of a Learn request; doubles on each retry
COMING_S = 0.3  # how long to wait for a value in transit after a heartbeat reports it chosen
LEARN_SLOTS_MAX = 1024  # per request; processing the response takes tens of microseconds per slot
FAR_SLOTS = 4096  # lag above which a snapshot may be cheaper


class Learner:
    """Every slot up to ``prefix`` is chosen and has been passed to the state machine."""

    def __init__(self, group: GroupId, acceptor: Acceptor, host: Host) -> None:
        self.group = group
        self.acceptor = acceptor
        self.host = host
        self.prefix = Slot(0)
        self.known = Slot(0)  # highest chosen prefix known on any node
        self.recorded = Slot(0)  # highest prefix recorded in the log after all the values that it covers
        self.damaged = False  # the local log has lost records
        self.no_snapshot_until = 0.0  # after a failed snapshot transfer, fetch values whatever the lag
        self.far_slots = FAR_SLOTS
        self._asked: NodeId | None = None
        self._asked_from = Slot(0)  # first slot of the latest request
        self._asked_at = 0.0
        self._ask_again_at = 0.0
        self._missed = Slot(0)  # no Accept for a slot up to this one is on the way
        self._repeats = 0
        self._committed = (Ballot(0), Slot(0))  # ballot and index of the highest commit index received
        self._waits_in = (Slot(0), Slot(0))  # prefix and highest vote at the last progress
        self._waits_since = 0.0  # time of the last progress
        self._waits_for = Slot(0)  # ``known`` at that time
        self.set_may_change: Callable[[Slot], None] = lambda _: None  # called before the slot is applied

    @property
    def is_fetching(self) -> bool:
        """Whether a request for chosen values, or its response, is on the way."""
        return self._asked is not None and not self.host.is_answered(self._asked, self._asked_at)

    def choose(self, slot: Slot, value: Buffer) -> None:
        """Mark slot ``prefix + 1`` as chosen with ``value``."""
        if slot != self.prefix + 1:
            raise InvariantError(f"group {self.group}: slot {slot} chosen after {self.prefix}")
        self.prefix = slot
        self.host.active.add(self.group)
        self.acceptor.votes.pop(slot, None)
        if may_change_set(value):
            self.set_may_change(slot)
        self.host.chosen(self.group, slot, value)

    def choose_unread(self, slot: Slot) -> None:
        """Mark slot ``prefix + 1`` as chosen although its local value is corrupt."""
        self.prefix = slot
        self.host.active.add(self.group)
        self.acceptor.forget_chosen(slot)
        self.host.chosen_unread(self.group, slot)

    def begin_from(self, slot: Slot) -> None:
        """Advance to a snapshot taken at ``slot``. All slots up to it are chosen, regardless of the local votes."""
        self.prefix = max(self.prefix, slot)
        self.host.active.add(self.group)
        for old in [old for old in self.acceptor.votes if old <= slot]:
            self.acceptor.forget_chosen(old)
        self._asked = None

    def cut(self, slot: Slot) -> None:
        """Move the prefix back to ``slot`` after the loss of later values was accepted. Readable votes are kept."""
        self.prefix = self.known = self._missed = self._waits_for = min(self.prefix, slot)
        self.recorded = min(self.recorded, slot)
        self.host.active.add(self.group)
        self._committed = (Ballot(0), Slot(0))
        self.damaged = True
        self.acceptor.forget_faulty()

    def commit(self, ballot: Ballot, index: Slot, source: NodeId, *, ahead: bool = False) -> None:
        """Process a commit index: choose the slots up to ``index`` that this node voted for in ``ballot``.

        ``ahead`` means that the index came in a heartbeat, which may have overtaken the values.
        """
        if index > self._committed[1]:
            self._committed = (ballot, index)
        if self.prefix < index:
            self._choose_voted(ballot, index)
        if self.prefix < index:
            if ahead:
                self.note_chosen(source, index, source)
            else:
                self.request(source, index)

    def _choose_voted(self, ballot: Ballot, index: Slot) -> None:
        votes = self.acceptor.votes
        while self.prefix < index:
            slot = Slot(self.prefix + 1)
            vote = votes.get(slot)
            if vote is None or vote.ballot != ballot or vote.value is None:
                break
            self.choose(slot, vote.value)

    def note_chosen(self, source: NodeId, index: Slot, leader: NodeId) -> None:
        """Note that ``source`` knows the slots up to ``index`` are chosen, which ``leader`` may still be sending.

        They are requested only after a period without progress, and once the leader's link has delivered what it had
        when that period began. An early request would transfer them twice.
        """
        now = self.host.now()
        state = (self.prefix, self.acceptor.highest)
        if self.known <= self.prefix or state != self._waits_in or self._waits_for <= self.prefix:
            self._waits_in, self._waits_since = state, now
            self._waits_for = max(self.known, index)
        self.known = max(self.known, index)
        self.host.active.add(self.group)
        if now - self._waits_since >= COMING_S and self.host.has_arrived(leader, self._waits_since):
            self.request(source, min(index, self._waits_for))

    def request(self, source: NodeId, index: Slot) -> None:
        """Request chosen values up to ``index`` from ``source``, stopping at the next slot this node has voted for.

        Only one request is outstanding at a time. Learned values must be written, so they would accumulate in memory if
        the disk could not take them. While the disk is full, one value is requested at a time and a snapshot is
        preferred: it is small and may make earlier values unnecessary. For the same reason, nothing is requested while
        many learned values are still unwritten.
        """
        self.known = max(self.known, index)
        self._missed = max(self._missed, index)
        self.host.active.add(self.group)
        now = self.host.now()
        if self._awaits_reply(now, source) or self.host.writes_copies():
            return
        self._repeats = self._repeats + 1 if source == self._asked else 0
        self._asked = source
        self._asked_at = now
        self._ask_again_at = now + min(LEARN_RETRY_S * (1 << self._repeats), RETRANSMIT_MAX_S)
        first = self._asked_from = Slot(self.prefix + 1)
        self.host.count("learn_requests")
        lean = not self.host.may_copy()
        last = first if lean else self._gap_end(first, Slot(min(index, first + LEARN_SLOTS_MAX)))
        far = self.known - self.prefix >= self.far_slots and now >= self.no_snapshot_until
        self.host.send(source, Learn(self.group, first, last, lean, far))

    def _awaits_reply(self, now: float, source: NodeId) -> bool:
        """Return whether the outstanding request is a better prospect than a new one to ``source``."""
        if self._asked is None or (now >= self._ask_again_at and not self.is_fetching):
            return False
        return self.host.linked(self._asked) or not self.host.linked(source)

    def _gap_end(self, first: Slot, last: Slot) -> Slot:
        """Return the last slot of the gap that starts at ``first``. Local votes cover the slots just after it."""
        ballot, index = self._committed
        votes = self.acceptor.votes
        for slot in range(first + 1, min(last, index) + 1):
            vote = votes.get(Slot(slot))
            if vote is not None and vote.ballot == ballot and vote.value is not None:
                return Slot(slot - 1)
        return last

    def on_learned(self, source: NodeId, message: Learned, payload: memoryview) -> Ballot:
        """Process chosen values from a peer. They are stored as LEARNED records, which do not count as votes.

        Return the highest ballot in which this node had voted for a different value in one of the slots, or 0.
        """
        lost = Ballot(0)
        if sum(message.lengths) != len(payload):
            raise CorgiError("malformed-frame", "the value lengths of a Learned message do not match its payload")
        at = 0
        slot = message.first
        refused = False
        for length in message.lengths:
            value = payload[at : at + length]
            at += length
            if slot == self.prefix + 1:
                check_value(value)
                if not self.host.may_learn(value):
                    refused = True  # the disk is full, so an immediate retry would fail too
                    break
                lost = max(lost, self._take(slot, bytes(value)))
            slot = Slot(slot + 1)
        self._choose_voted(*self._committed)
        self._repeats = 0
        self.known = max(self.known, message.prefix)
        if source != self._asked or message.first != self._asked_from or refused:
            return lost  # following up a duplicate response would double the requests
        self._asked = None
        wanted = min(message.prefix, self._missed)
        if message.lengths and self.prefix < wanted:
            self.request(source, wanted)
        return lost

    def peer_lost(self, peer: NodeId) -> None:
        if peer == self._asked:
            self._asked = None

    def _take(self, slot: Slot, value: bytes) -> Ballot:
        self.host.count("learned_slots")
        self.host.count("learned_bytes", len(value))
        vote = self.acceptor.votes.get(slot)
        against = Ballot(0)
        has_value = vote is not None and vote.value is not None and same_bytes(vote.value, value)
        if vote is not None and vote.value is not None and not has_value:
            against = vote.ballot
        if not has_value:
            record = LogRecord(RecordKind.LEARNED, self.group, Ballot(0), slot, self.prefix, value)
            self.host.persist(record)
        self.choose(slot, value)
        return against

    def recover(self, record: LogRecord) -> None:
        """Replay one log record. Its ``commit`` field is this node's chosen prefix when the record was written.

        The value of each chosen slot is that of the last earlier record for the slot: a chosen value never changes, and
        a learned value is written before the prefix passes it. If that record is corrupt or may be in a hole, the slot
        is still chosen, but its value must be fetched from a peer.
        """
        bound = record.slot if record.kind is RecordKind.STATE else record.commit
        self._recover_to(bound)
        if record.kind is RecordKind.LEARNED:
            self._recover_to(Slot(record.slot - 1))
            if record.slot == self.prefix + 1 and isinstance(record, FaultyRecord):
                self.choose_unread(record.slot)
            elif record.slot == self.prefix + 1:
                self.choose(record.slot, record.payload)

    def recover_hole(self, *, alone: bool = False) -> None:
        """Handle a hole in the log.

        The votes of a sole member (``alone``) stay valid: it never proposes another value.
        """
        self.damaged = True
        if not alone:
            self.acceptor.recover_hole()

    def _recover_to(self, bound: Slot) -> None:
        while self.prefix < bound:
            slot = Slot(self.prefix + 1)
            vote = self.acceptor.votes.get(slot)
            if vote is None and not self.damaged and not self.acceptor.lazy:
                raise CorgiError(
                    "log-damaged",
                    f"group {self.group}: slots up to {bound} are chosen, but the value of slot {slot} is missing",
                )
            if vote is None or vote.value is None or vote.doubtful:
                self.choose_unread(slot)
            else:
                self.choose(slot, vote.value)
