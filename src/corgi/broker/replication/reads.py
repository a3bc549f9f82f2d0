"""Barriers that write nothing: a majority confirms the leader, and the reader waits for the leader's last slot.

This is ReadIndex (Ongaro's thesis, section 6.4), with rules 32 to 36 of the consensus page. The barriers of one event
loop iteration share a *question*:

1. A leader notes the highest slot that it has proposed, and asks the voters whether they have promised a higher ballot.
2. Any other node asks the leader, which runs a barrier of its own, and answers with the slot.
3. The barrier has passed once that slot is applied here, and this node's earlier commands have their outcomes.

This needs a leader that answers directly. In every other case, also in a group that does not serve, the barrier
becomes a BARRIER command. That is always correct, and starts a takeover like any command.
"""

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from typing import NamedTuple

from corgi.base import errors
from corgi.base.cluster.command import CommandKind
from corgi.base.ids import Ballot, GroupId, NodeId, Offset, Slot
from corgi.base.limits import FORWARD_RETRY_S
from corgi.broker.paxos_groups.context import META_GROUP, NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.replication.rounds import Rounds
from corgi.broker.replication.submitter import Submitter
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.core.paxos.leader import Tenure
from corgi.core.paxos.messages import AskReadSlot, BallotConfirmed, Commit, ConfirmBallot, ReadSlotFound
from corgi.core.state.outcomes import Outcome

PEER_READ_S = 5.0  # how long a leader works on a peer's question


class _Read(NamedTuple):
    """A barrier of this node.

    Attributes:
        after: The counter of the last command that it waits for.
        was_refused: Whether a full disk has refused it as a command.
    """

    done: Callable[[Outcome], None]
    deadline: float
    fence: Ballot | None
    frees_space: bool
    after: int
    was_refused: bool = False


class _PeerRead(NamedTuple):
    """A peer's question, at the leader."""

    peer: NodeId
    request: AskReadSlot
    deadline: float


class _Source(NamedTuple):
    """The leader that confirms a Paxos group's barriers, and whether this node reads from a replica of its own."""

    leader: NodeId
    ballot: Ballot
    is_serving: bool


class _Question:
    """The barriers that arrived before one question left. ``voters`` is the mask of those that have confirmed it."""

    __slots__ = ("is_answered", "number", "reads", "sent_at", "slot", "voters")

    def __init__(self, number: int, reads: list[_Read | _PeerRead], sent_at: float) -> None:
        self.number = number
        self.reads = reads
        self.sent_at = sent_at
        self.slot = Slot(0)
        self.voters = 0
        self.is_answered = False


class _GroupReads:
    """The barriers of one Paxos group, by stage. Those in ``confirmed`` wait only for this node's earlier commands."""

    __slots__ = ("confirmed", "questions", "soonest", "source", "unasked")

    def __init__(self, source: _Source) -> None:
        self.source = source
        self.unasked: list[_Read | _PeerRead] = []
        self.questions: deque[_Question] = deque()
        self.confirmed: deque[_Read] = deque()
        self.soonest = inf  # no deadline is earlier

    def __iter__(self) -> Iterator[_Read | _PeerRead]:
        yield from self.confirmed
        for question in self.questions:
            yield from question.reads
        yield from self.unasked

    def add(self, read: _Read | _PeerRead) -> None:
        self.unasked.append(read)
        self.soonest = min(self.soonest, read.deadline)

    def take_expired(self, now: float) -> list[_Read | _PeerRead]:
        expired = [read for read in self if read.deadline <= now]
        self.confirmed = deque(read for read in self.confirmed if read.deadline > now)
        for reads in (self.unasked, *[question.reads for question in self.questions]):
            reads[:] = [read for read in reads if read.deadline > now]
        self.soonest = min((read.deadline for read in self), default=inf)
        return expired


class Reads:
    """The barriers of all Paxos groups. ``waiting`` has the groups with any."""

    def __init__(self, ctx: NodeContext, submitter: Submitter, rounds: Rounds) -> None:
        self._ctx = ctx
        self._submitter = submitter
        self._rounds = rounds
        self._number = 0  # of the last question
        self.waiting: dict[GroupId, _GroupReads] = {}

    def barrier(
        self,
        group: GroupId,
        done: Callable[[Outcome], None],
        *,
        timeout_s: float,
        frees_space: bool = False,
        fence: Ballot | None = None,
    ) -> None:
        """Call ``done`` once this node has applied every write that was acknowledged before, if it hosts the group.

        With ``fence``, it fails unless this node still leads in that ballot. The errors, and the guarantees for
        ``done``, are those of ``Submitter.submit``.
        """
        ctx, found = self._ctx, self._ctx.groups[group]
        proposals = found.proposals
        proposals.hurry()
        bound = partial(ctx.scopes.call_as, ctx.scopes.current, done)
        read = _Read(bound, ctx.clock.now() + timeout_s, fence, frees_space, proposals.last_counter)
        if proposals.abandoned_to or found.forwarded.waiting:  # only a command is ordered after those
            self._write(found, read)
        else:
            self._begin(found, read)

    def _begin(self, group: Group, read: _Read) -> None:
        if read.fence is None or (group.replica.leading and group.replica.ballot == read.fence):
            self._add(group, read)
        else:
            self._write(group, read)  # which reports the error

    def _add(self, group: Group, read: _Read | _PeerRead) -> None:
        self._ctx.flush_again = True
        source = self._source(group)
        if group.id in self.waiting and self.waiting[group.id].source != source:
            self._give_up(group)
        if source is None:
            self._fall_back(group, read)
            return
        if group.id not in self.waiting:
            self.waiting[group.id] = _GroupReads(source)
        self.waiting[group.id].add(read)

    def _source(self, group: Group) -> _Source | None:
        replica = group.replica
        if group.is_gated or group.stopped_at:
            return None
        if replica.tenure is not None:
            return _Source(replica.me, replica.tenure.ballot, group.is_serving) if replica.acceptor.voting else None
        is_direct = replica.leader and replica.route() == replica.leader
        return _Source(replica.leader, replica.ballot, group.is_serving) if is_direct else None

    # -- asking --------------------------------------------------------------------------------------------------------

    def ask(self) -> None:
        """Send one question for the new barriers of each group. Call it before this iteration's commands leave."""
        for number, reads in list(self.waiting.items()):
            group = self._ctx.groups[number]
            if reads.source != self._source(group):
                self._give_up(group)
            elif reads.unasked and len(reads.questions) < self._ctx.options.window_slots:
                self._ask(group, reads)

    def _ask(self, group: Group, reads: _GroupReads) -> None:
        ctx, replica = self._ctx, group.replica
        self._number += 1
        question = _Question(self._number, reads.unasked, ctx.clock.now())
        reads.unasked = []
        reads.questions.append(question)
        ctx.count("read_questions")
        leader, ballot, _ = reads.source
        if (tenure := replica.tenure) is None:
            ctx.network.send(leader, AskReadSlot(group.id, ballot, ctx.origin, question.number, replica.prefix))
            return
        question.slot = self._slot_to_await(group, tenure)
        self._count_voter(tenure, question, replica.me)
        for peer in tenure.members.others(replica.me):
            ctx.network.send(peer, ConfirmBallot(group.id, ballot, ctx.origin, question.number))

    def _slot_to_await(self, group: Group, tenure: Tenure) -> Slot:
        """Return the last slot that the leader has used, which is never before those that it has recovered."""
        return Slot(tenure.next_slot - 1)

    def _count_voter(self, tenure: Tenure, question: _Question, voter: NodeId) -> None:
        question.voters |= tenure.members.bit.get(voter, 0)
        question.is_answered = tenure.members.has_majority(question.voters)

    def peer_handlers(self) -> PeerHandlers:
        groups = self._ctx.groups
        return {
            ConfirmBallot: lambda sender, m, _: groups[m.group].replica.on_confirm_ballot(sender, m),
            BallotConfirmed: self._confirmed,
            AskReadSlot: self._asked,
            ReadSlotFound: self._found,
        }

    def _confirmed(self, sender: NodeId, message: BallotConfirmed, _: memoryview) -> None:
        tenure = self._ctx.groups[message.group].replica.tenure
        if tenure is not None and tenure.ballot == message.ballot:
            for question in self._answered_by(message):
                self._count_voter(tenure, question, sender)

    def _asked(self, sender: NodeId, message: AskReadSlot, _: memoryview) -> None:
        group = self._ctx.groups[message.group]
        read = _PeerRead(sender, message, self._ctx.clock.now() + PEER_READ_S)
        if group.replica.tenure is not None and group.replica.tenure.ballot == message.ballot:
            self._add(group, read)
        else:
            self._fall_back(group, read)

    def _found(self, sender: NodeId, message: ReadSlotFound, _: memoryview) -> None:
        group = self._ctx.groups[message.group]
        questions = self._answered_by(message)
        lacks_meta = not group.is_serving and message.meta_end > self._ctx.meta.end
        if questions and (not message.slot or lacks_meta):
            self._give_up(group)
            return
        for question in questions:
            question.slot = message.slot
            question.is_answered = True

    def _answered_by(self, message: BallotConfirmed | ReadSlotFound) -> list[_Question]:
        """Return the open questions that left no later than the one to which a message replies."""
        reads = self.waiting.get(message.group)
        if reads is None or message.origin != self._ctx.origin or message.ballot != reads.source.ballot:
            return []
        return [one for one in reads.questions if one.number <= message.number and not one.is_answered]

    # -- ending --------------------------------------------------------------------------------------------------------

    def finish(self) -> None:
        """Report the barriers that have passed. Call it after this iteration's values are applied."""
        for number in list(self.waiting):
            group = self._ctx.groups[number]
            reads = self.waiting.get(number)
            if reads is None:
                continue
            if reads.source != self._source(group):
                self._give_up(group)
                continue
            passed = self._take_passed(group, reads)
            if not (reads.unasked or reads.questions or reads.confirmed):
                del self.waiting[number]
            outcome = Outcome(self._ctx.origin, 0, errors.OK, (), group.machine.log_time_ms)
            for read in passed:
                if group.proposals.abandoned_to and not read.was_refused:
                    self._write(group, read)
                else:
                    read.done(outcome)

    def _take_passed(self, group: Group, reads: _GroupReads) -> list[_Read]:
        while reads.questions and self._is_applied(group, reads.questions[0]):
            question = reads.questions.popleft()
            self._ctx.flush_again |= bool(reads.unasked)
            for read in question.reads:
                if isinstance(read, _PeerRead):
                    self._answer(group, read, question.slot)
                else:
                    reads.confirmed.append(read)
        passed = []
        while reads.confirmed and group.proposals.has_resolved(reads.confirmed[0].after):
            passed.append(reads.confirmed.popleft())
        return passed

    def _is_applied(self, group: Group, question: _Question) -> bool:
        has_state = group.is_serving or group.replica.tenure is not None
        return question.is_answered and (not has_state or group.machine.applied >= question.slot)

    def _answer(self, group: Group, read: _PeerRead, slot: Slot) -> None:
        """Send a peer the slot that it has to apply, after the commit index. Slot 0 is a refusal."""
        request = read.request
        if slot > request.prefix and read.peer in group.replica.members.bit:
            self._rounds.send(read.peer, Commit(group.id, request.ballot, group.replica.prefix))
        meta_end = self._ctx.meta.end if group.id == META_GROUP else Offset(0)
        reply = ReadSlotFound(group.id, request.ballot, request.origin, request.number, slot, meta_end)
        self._ctx.network.send(read.peer, reply)

    def check(self, now: float) -> None:
        """Fail the barriers that are past their deadline, and give up the questions that were lost."""
        for number, reads in list(self.waiting.items()):
            group = self._ctx.groups[number]
            if now >= reads.soonest:
                outcome = Outcome(self._ctx.origin, 0, errors.TIMEOUT, (), -1)
                for read in reads.take_expired(now):
                    if isinstance(read, _Read):
                        self._ctx.later(partial(read.done, outcome))
            question = next((one for one in reads.questions if not one.is_answered), None)
            if question is not None and self._is_lost(group, reads.source, question, now):
                self._give_up(group)

    def _is_lost(self, group: Group, source: _Source, question: _Question, now: float) -> bool:
        """Return whether an answer is overdue although nothing is on the way."""
        if now - question.sent_at < FORWARD_RETRY_S:
            return False
        network, replica = self._ctx.network, group.replica
        if source.leader != replica.me:
            return network.is_answered(source.leader, question.sent_at, group.id)
        return all(network.is_answered(peer, question.sent_at) for peer in replica.members.others(replica.me))

    # -- the barrier as a command --------------------------------------------------------------------------------------

    def _give_up(self, group: Group) -> None:
        for read in self.waiting.pop(group.id):
            self._fall_back(group, read)

    def _fall_back(self, group: Group, read: _Read | _PeerRead) -> None:
        if isinstance(read, _PeerRead):
            self._answer(group, read, Slot(0))
        else:
            self._write(group, read)

    def _write(self, group: Group, read: _Read) -> None:
        def applied(outcome: Outcome) -> None:
            if outcome.error == errors.DISK_FULL and not read.was_refused:
                self._begin(group, read._replace(was_refused=True))
                return
            if not outcome.error:
                group.proposals.ordered_after(outcome.counter)
            read.done(outcome)

        self._ctx.count("barriers_written")
        self._submitter.submit(
            group.id,
            CommandKind.BARRIER,
            b"",
            applied,
            timeout_s=read.deadline - self._ctx.clock.now(),
            frees_space=read.frees_space,
            fence=read.fence,
        )
