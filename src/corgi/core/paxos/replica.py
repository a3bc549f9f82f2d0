"""One node's replica of a Paxos group: dispatches to acceptor, learner and proposer, and decides when to take over.

It knows nothing of commands or offsets. Events arrive as method calls, and effects go out through ``Host``. Sources:
Lamport, "Paxos Made Simple"; van Renesse and Altinbuken, "Paxos Made Moderately Complex"; Ongaro's thesis (leadership
transfer). The consensus page of the manual lists the rules.

Takeover on write:

1. The link to the leader breaks, or the leader is silent for the suspicion time.
2. The first node in the order of succession prepares at once. The others prepare only if they have a command and their
   rank's delay has passed.
3. An acceptor that still hears a leader with a quorum answers LeaderLives instead of promising, and relays.
4. If that acceptor loses the leader a moment later, it answers the Prepare that it declined.
"""

from collections.abc import Iterable

from corgi.base.cluster.command import Buffer, check_value, same_bytes
from corgi.base.ids import Ballot, GroupId, NodeId, Slot, ballot_node
from corgi.base.ports import LogRecord, RecordKind
from corgi.core.paxos.acceptor import Acceptor
from corgi.core.paxos.host import Host
from corgi.core.paxos.leader import Tenure
from corgi.core.paxos.leader_view import UNHEARD, LeaderView
from corgi.core.paxos.learner import Learner
from corgi.core.paxos.messages import (
    Accept,
    Accepted,
    BallotConfirmed,
    Commit,
    ConfirmBallot,
    Handover,
    LeaderLives,
    Learned,
    Prepare,
    Promise,
    Refuse,
)
from corgi.core.paxos.proposer import PREPARE_RETRY_S, RENEWAL_S, Proposer
from corgi.core.paxos.quorum import Members
from corgi.core.paxos.takeover import Takeover

IDLE_TAKEOVER_S = 0.25  # takeover delay per rank in a group without writes


class Replica:
    """The acceptor, learner and proposer of one Paxos group on one node."""

    def __init__(
        self, group: GroupId, me: NodeId, members: Members, host: Host, observers: Iterable[NodeId] = ()
    ) -> None:
        self.group, self.me, self.host = group, me, host
        self.members = members
        self.undecided = Slot(0)  # a chosen but unapplied slot that may change the replica set
        self._resume_as_leader: bool | None = None  # role to resume after a set change: True leader, False candidate
        self._successor_until = 0.0  # grace period of the forced ballot that this node last promised
        self.acceptor = Acceptor(group, me, host)
        self.learner = Learner(group, self.acceptor, host)
        self.takeover = Takeover(group, me, members, host)
        self.view = LeaderView(group, me, host, self.takeover)
        self.proposer = Proposer(
            group, me, members, host, self.acceptor, self.learner, self.view, self.takeover, observers
        )
        self.learner.set_may_change = self._set_may_change

    # -- queries --------------------------------------------------------------------------------------------------

    @property
    def prefix(self) -> Slot:
        """The chosen prefix: every slot up to it is chosen."""
        return self.learner.prefix

    @property
    def leader(self) -> NodeId:
        """The leader known to this node, or 0."""
        return self.view.leader

    @property
    def ballot(self) -> Ballot:
        """The leader's ballot."""
        return self.view.ballot

    @property
    def leadership_changes(self) -> int:
        return self.view.changes

    @property
    def tenure(self) -> Tenure | None:
        """This node's tenure, if it has won a ballot. Unlike ``leader``, this is certain for that ballot."""
        return self.proposer.tenure

    @property
    def leading(self) -> bool:
        """Whether this node has won its ballot and applied its own epoch record."""
        tenure = self.proposer.tenure
        return tenure is not None and 0 < tenure.epoch_slot <= self.learner.prefix

    @property
    def proposing(self) -> bool:
        """Whether this node may propose now. Its epoch record may still be in flight."""
        tenure = self.proposer.tenure
        return tenure is not None and tenure.proposes

    @property
    def replicas(self) -> tuple[NodeId, ...]:
        """The voting members, in order of preference as leader."""
        return self.members.order(self.group)

    @property
    def votes(self) -> bool:
        """Whether this node is in the latest replica set that it knows."""
        return self.me in self.members.bit

    @property
    def open_slots(self) -> int:
        tenure = self.proposer.tenure
        return len(tenure.flights) if tenure is not None else len(self.acceptor.votes)

    @property
    def role(self) -> str:
        if self.proposer.tenure is not None:
            return "leader"
        if not self.acceptor.voting:
            return "recovering"
        return "follower" if self.proposer.candidate is None else "candidate"

    def route(self) -> NodeId:
        """Return the node to send a command to: this node, the leader, a relay, or 0 if there is none."""
        return self.me if self.proposer.tenure is not None else self.view.route()

    # -- replica set changes --------------------------------------------------------------------------------------

    def _set_may_change(self, slot: Slot) -> None:
        """End the current ballot, because the chosen ``slot`` may change the replica set when it is applied.

        A leader or candidate prepares again with the new set (rule 25, one replica set a ballot).
        """
        self.undecided = slot
        self._end_ballot()

    def _end_ballot(self) -> None:
        proposer = self.proposer
        if proposer.tenure is not None:
            self._resume_as_leader = True
        elif proposer.candidate is not None:
            self._resume_as_leader = False
        proposer.step_down("the replica set changes")

    def set_decided(self, members: Members, slot: Slot) -> None:
        """Install ``members``, the replica set after applying everything up to ``slot``."""
        self.host.active.add(self.group)
        if members.nodes != self.members.nodes:
            self._end_ballot()  # needed after a snapshot, which shows only the result of a change
        self.members = self.takeover.members = self.proposer.members = members
        if slot < self.undecided:
            return
        self.undecided = Slot(0)
        as_leader, self._resume_as_leader = self._resume_as_leader, None
        if as_leader is None:
            self._drop_removed_leader()
        elif self._may_lead():
            self.proposer.prepare(forced=as_leader, renews=as_leader)
        elif as_leader:
            for successor in self.host.successors(self.group)[:1]:
                self.host.send(successor, Handover(self.group, self.acceptor.promised))

    def _drop_removed_leader(self) -> None:
        """Forget the leader if it has been removed from the replica set."""
        gone = self.view.leader and self.view.leader not in self.members.bit
        if gone and self.learner.known <= self.prefix:
            self.view.leader = NodeId(0)
            self._leader_lost()

    def _may_lead(self) -> bool:
        return self.votes and not self.undecided and self.host.may_lead(self.group)

    def change_set(self, value: Buffer) -> bool:
        """See ``Proposer.change_set``."""
        return self.proposer.change_set(value)

    # -- recovery and durability ----------------------------------------------------------------------------------

    def recover(self, record: LogRecord) -> None:
        """Replay one log record, in log order."""
        self.learner.recover(record)
        if record.kind is not RecordKind.ACCEPT or record.slot > self.prefix:
            self.acceptor.recover(record)
        else:
            self.acceptor.promised = self.acceptor.promised_durable = max(self.acceptor.promised, record.ballot)
            self.acceptor.highest = max(self.acceptor.highest, record.slot)
        self.proposer.saw(self.acceptor.promised)
        self.learner.recorded = self.prefix

    def recover_promise(self, record: LogRecord) -> None:
        """Replay only the promise of a record that was written before this node dropped the group."""
        self.acceptor.promised = self.acceptor.promised_durable = max(self.acceptor.promised, record.ballot)
        self.proposer.saw(self.acceptor.promised)

    def give_up(self) -> None:
        """Step down, because this node is about to drop the group and its chosen values."""
        self.proposer.step_down("the group moved to other nodes")
        self.undecided, self._resume_as_leader = Slot(0), None

    def state_record(self) -> LogRecord:
        """Return the STATE record that precedes this group's other records in a new segment.

        Its promise may be ahead of records that are queued after it. Its prefix must not be, because recovery takes the
        last value written before a recorded prefix to be the chosen one.
        """
        return LogRecord(RecordKind.STATE, self.group, self.acceptor.promised, *(self.learner.recorded,) * 2)

    def durable(self, record: LogRecord) -> None:
        """Handle a record of this group becoming durable."""
        self.learner.recorded = max(self.learner.recorded, record.commit)
        self.acceptor.durable(record)
        if record.kind is RecordKind.PROMISE:
            self._promise_durable(record.ballot)
        elif record.kind is RecordKind.ACCEPT and self.proposer.tenure is not None:
            self.proposer.own_vote_durable(record.ballot, record.slot)

    def _promise_durable(self, ballot: Ballot) -> None:
        if ballot != self.acceptor.promised or not self.acceptor.takes(ballot):
            return  # in doubt, or superseded: a Promise now would report votes above its own ballot
        if ballot_node(ballot) != self.me:
            self.acceptor.send_promise(ballot, self.prefix, self.host.readable(self.group))
        else:
            self.proposer.own_promise_durable(ballot)

    # -- phase 1 --------------------------------------------------------------------------------------------------

    def on_prepare(self, sender: NodeId, message: Prepare) -> None:
        acceptor = self.acceptor
        if sender not in self.members.bit:
            self.host.count("strangers_prepares")  # the replica set changed, and one of the two nodes does not know yet
            self.host.send(sender, Refuse(self.group, message.ballot, acceptor.promised, self.prefix))
            return
        self.proposer.saw(message.ballot)
        if not acceptor.takes(message.ballot):
            self.host.count("not_voting")
            return
        if message.ballot < acceptor.promised:
            self.host.count("conflicts")
            self.host.send(sender, Refuse(self.group, message.ballot, acceptor.promised, self.prefix))
        elif message.ballot == acceptor.promised:
            if acceptor.promised_durable >= message.ballot and not acceptor.answering:
                acceptor.send_promise(message.ballot, self.prefix, self.host.readable(self.group))  # a repeated Prepare
        elif not message.forced and sender != self.view.leader and self._leader_lives():
            self.view.declined = (sender, message)
            self.host.count("polite_refusals")
            self.host.send(sender, LeaderLives(self.group, message.ballot, self.view.ballot, self.prefix))
        elif not message.forced and self._awaits_candidate(sender):
            self.host.count("polite_refusals")  # the sender will retry
        else:
            self.view.declined = None
            self._successor_until = self.host.now() + RENEWAL_S if message.forced else 0.0
            self.takeover.overtaken(self.proposer.candidate)
            self.proposer.step_down("a higher ballot was prepared")
            acceptor.promise(message.ballot, self.prefix)

    def _leader_lives(self) -> bool:
        """Return whether the leader is alive and still in the replica set."""
        ballot = self.view.ballot
        return ballot_node(ballot) in self.members.bit and self.host.leader_lives(self.group, ballot)

    def _awaits_candidate(self, other: NodeId) -> bool:
        """Return whether a large promise is in transit to or from this node.

        A new ballot would restart the transfer.
        """
        asker = ballot_node(self.acceptor.promised)
        if asker == self.me:
            return self.proposer.candidate is not None and self.proposer.candidate.receives()
        return asker != other and self.acceptor.answering and self.host.linked(asker)

    def on_promise(self, sender: NodeId, message: Promise, payload: memoryview) -> None:
        self.proposer.on_promise(sender, message, payload)

    def on_refuse(self, sender: NodeId, message: Refuse) -> None:
        """Handle a refusal. A leader falls back to phase 1; a candidate backs off and retries.

        See rule 5, prepare is skipped only by the owner.
        """
        proposer = self.proposer
        proposer.saw(message.promised)
        self.host.count("refusals")
        if sender not in self.members.bit:
            return  # an observer's promise is irrelevant, since its vote is not needed
        if proposer.tenure is not None and proposer.tenure.ballot == message.ballot:
            # A node that refuses because of its own ballot is returning from a partition, and no other node is about to
            # lead. The exception is the successor in a handover, whose refusal can overtake its Prepare.
            rival, successor = ballot_node(message.promised), proposer.tenure.handing_to
            is_successor = bool(successor) and rival == successor
            forced = rival == sender and not is_successor
            if is_successor:
                self.takeover.postpone(RENEWAL_S)
            proposer.step_down("refused")
            self._takeover_in(0.0 if forced else 2 * self.takeover.turn_s, forced=forced)
        elif proposer.candidate is not None and proposer.candidate.ballot == message.ballot:
            if message.promised < message.ballot and message.prefix < self.prefix:
                return  # the sender has not yet learned that this node is a member; the Prepare will be resent
            proposer.candidate = None
            self.takeover.back_off()

    def on_leader_lives(self, sender: NodeId, message: LeaderLives) -> None:
        """Handle a declined Prepare.

        The candidate is kept briefly, since the sender may be about to lose the leader.
        """
        candidate = self.proposer.candidate
        if candidate is None or candidate.ballot != message.ballot:
            return
        candidate.polite |= self.members.bit.get(sender, 0)
        view = self.view
        view.leader, view.ballot = ballot_node(message.leader_ballot), message.leader_ballot
        view.relay = sender
        view.heard_at = self.host.now() if sender == view.leader else UNHEARD
        if message.prefix > self.prefix:
            self.learner.request(sender, message.prefix)

    # -- phase 2 --------------------------------------------------------------------------------------------------

    def on_accepted(self, sender: NodeId, message: Accepted) -> None:
        self.proposer.on_accepted(sender, message)

    def on_accept(self, sender: NodeId, message: Accept, value: Buffer) -> None:
        if message.ballot < self.acceptor.promised:
            self.proposer.saw(message.ballot)
            self.host.send(sender, Refuse(self.group, message.ballot, self.acceptor.promised, self.prefix))
            return
        check_value(value)
        self._follow(message.ballot)
        self.learner.commit(message.ballot, min(message.commit, Slot(message.slot - 1)), sender)
        if not self.acceptor.takes(message.ballot):
            self.learner.known = max(self.learner.known, message.commit)
            return
        known = self.host.in_memory(self.group, message.slot) if message.slot <= self.prefix else value
        if known is None or not same_bytes(known, value):
            # A partitioned leader is proposing in a slot that a higher ballot has since chosen, with a majority that
            # excluded this node. Do not vote. The next heartbeat shows the leader how far the others are.
            self.host.count("stale_accepts")
            return
        self._vote(sender, message, value)

    def on_next_accept(self, sender: NodeId, message: Accept, value: Buffer) -> bool:
        """Handle the usual Accept like ``on_accept``: a new slot in the ballot that is followed and promised.

        Return False for any other, which must then be passed to ``on_accept``.
        """
        view, learner, ballot = self.view, self.learner, message.ballot
        is_following = view.leader == sender and view.heard_at > UNHEARD and self.proposer.candidate is None
        if not (is_following and ballot == view.ballot == self.acceptor.promised):
            return False
        check_value(value)
        earlier = min(message.commit, Slot(message.slot - 1))
        if earlier > learner.prefix:
            learner.commit(ballot, earlier, sender)
        if message.slot <= learner.prefix or not self.acceptor.voting:
            return False
        self._vote(sender, message, value)
        return True

    def _vote(self, sender: NodeId, message: Accept, value: Buffer) -> None:
        is_chosen = message.commit >= message.slot
        self.acceptor.accept(message.ballot, message.slot, value, self.learner.prefix, unhurried=is_chosen)
        if is_chosen:
            self.learner.commit(message.ballot, message.commit, sender)

    def on_commit(self, sender: NodeId, message: Commit) -> None:
        if message.ballot < self.acceptor.promised:
            if message.commit > self.prefix:
                self.learner.request(sender, message.commit)  # chosen values are valid regardless of the current leader
            return
        self._follow(message.ballot)
        self.learner.commit(message.ballot, message.commit, sender)

    def on_confirm_ballot(self, sender: NodeId, message: ConfirmBallot) -> None:
        """Answer as for a vote, without writing anything (rule 32, a majority confirms the ballot)."""
        if message.ballot < self.acceptor.promised:
            self.host.send(sender, Refuse(self.group, message.ballot, self.acceptor.promised, self.prefix))
        elif self.acceptor.voting:
            self.host.send(sender, BallotConfirmed(self.group, message.ballot, message.origin, message.number))

    def on_learned(self, sender: NodeId, message: Learned, payload: memoryview) -> None:
        self.learned(self.learner.on_learned(sender, message, payload))

    def learned(self, lost: Ballot) -> None:
        """See ``Proposer.learned``."""
        self.proposer.learned(lost)

    # -- leadership -----------------------------------------------------------------------------------------------

    def on_heartbeat_entry(self, sender: NodeId, ballot: Ballot, prefix: Slot, *, lives: bool) -> bool:
        """Process a heartbeat's entry for this group. Return False if nothing but the chosen prefix may have changed.

        ``lives`` means that the sender leads in ``ballot`` or hears its leader.
        """
        view, proposer = self.view, self.proposer
        if ballot == view.ballot and prefix <= self.learner.prefix:  # the common case: nothing new
            if proposer.tenure is not None:
                return False
            follows = view.heard_at > UNHEARD and proposer.candidate is None
            if follows and (not lives or sender == view.leader or view.relay or self.host.linked(view.leader)):
                return False
        is_stable = ballot == view.ballot == self.acceptor.promised and proposer.candidate is None
        if is_stable and lives and sender == view.leader and view.heard_at > UNHEARD and sender in self.members.bit:
            self.learner.commit(ballot, prefix, sender, ahead=True)  # the next most common case: a new prefix
            return False
        if ballot_node(ballot) in self.members.bit or not ballot:
            return self._on_leader_heartbeat(sender, ballot, prefix, lives=lives)
        if prefix > self.prefix:
            self.learner.request(sender, prefix)  # learn the set change that added or removed that leader
        return prefix > self.prefix

    def _on_leader_heartbeat(self, sender: NodeId, ballot: Ballot, prefix: Slot, *, lives: bool) -> bool:
        """Implement ``on_heartbeat_entry`` for a ballot that belongs to a member."""
        view, proposer = self.view, self.proposer
        proposer.saw(ballot)
        leader = ballot_node(ballot)
        if proposer.tenure is not None and ballot > proposer.tenure.ballot:  # a majority now refuses our Accepts
            proposer.step_down("a higher ballot was won")
            if not lives:
                self._takeover_in(2 * self.takeover.turn_s)
        if lives and leader == sender and (ballot >= self.acceptor.promised or not self.votes):
            self._follow(ballot)  # a non-voter has no promise to protect
            self.learner.commit(ballot, prefix, sender, ahead=True)
            return True
        stands = view.leader == 0 and self.acceptor.voting and not self.host.may_lead(self.group)
        if lives and leader == sender and stands:
            self.host.send(sender, Refuse(self.group, ballot, self.acceptor.promised))  # we can neither follow nor lead
        if lives and leader not in (self.me, sender) and ballot >= view.ballot and not self.host.linked(leader):
            if proposer.tenure is None and (view.leader == 0 or ballot > view.ballot):
                view.set(leader, ballot)
            if ballot == view.ballot and view.relay == 0:
                view.relay = sender
        if prefix > self.prefix:
            if view.heard_at > UNHEARD and self.host.linked(view.leader):
                self.learner.note_chosen(sender, prefix, view.leader)
            else:
                self.learner.request(sender, prefix)
        return True

    def peer_connected(self, peer: NodeId) -> None:
        """Resend the messages that the peer may have missed."""
        self.proposer.peer_connected(peer)

    def peer_lost(self, peer: NodeId) -> None:
        self.learner.peer_lost(peer)
        self.acceptor.peer_lost(peer)
        self.proposer.peer_lost(peer)
        if peer == self.view.relay:
            self.view.relay = NodeId(0)
        if peer == self.view.leader and self.proposer.tenure is None:
            self.view.heard_at = UNHEARD
            self._leader_lost()

    def want_leader(self) -> None:
        """Schedule a takeover by rank, because a command is waiting and there is no route to a leader."""
        if self.proposer.tenure is None and self.proposer.candidate is None and self.view.route() == 0:
            self._takeover_in(self.takeover.rank(self.view.leader) * self.takeover.turn_s)

    def leader_denies(self, sender: NodeId, ballot: Ballot) -> None:
        """Handle the presumed leader of ``ballot`` reporting that it does not lead."""
        if sender == self.view.leader and ballot == self.view.ballot and self.proposer.tenure is None:
            self.view.leader = NodeId(0)
            self._leader_lost()

    def handover(self, to: NodeId) -> None:
        """Stop proposing, and ask ``to`` to take over once no slot is in flight."""
        self.proposer.hand_over(to)

    def on_handover(self, sender: NodeId, message: Handover) -> None:
        if message.ballot >= self.acceptor.promised and self.acceptor.voting and self._may_lead():
            self.proposer.prepare(forced=True)

    def prepare_fresh_ballot(self) -> None:
        """Prepare a fresh ballot as the leader, such as for a recovering acceptor that must not take part in it."""
        if self.proposer.tenure is not None:
            self.proposer.prepare(forced=True, renews=True)

    def tick(self, now: float) -> None:
        """Run due timers. Called with every heartbeat while in ``Host.active``, and after ``Host.wake_at``."""
        if self.takeover.at is not None and self.takeover.due(now):
            self._takeover()
        proposer, view = self.proposer, self.view
        if proposer.tenure is not None or proposer.candidate is not None:
            proposer.tick(now)
        follows = proposer.tenure is None and proposer.candidate is None
        if follows and self.takeover.at is None and view.route() == 0:
            self._leader_lost()
        if self.learner.known > self.learner.prefix and view.leader not in (0, self.me):
            source = view.relay or view.leader
            self.learner.note_chosen(source, self.learner.known, source)

    def _follow(self, ballot: Ballot) -> None:
        """Follow the leader of ``ballot``. This node has promised nothing higher, or is not a voter."""
        view, proposer = self.view, self.proposer
        proposer.saw(ballot)
        if ballot == view.ballot and view.leader and view.heard_at > UNHEARD and proposer.candidate is None:
            return
        if proposer.tenure is not None and ballot > proposer.tenure.ballot:
            proposer.step_down("another leads")
        if proposer.candidate is not None and ballot > proposer.candidate.ballot:
            proposer.candidate = None
        if ballot > view.ballot:
            self.takeover.ended()
        if ballot >= view.ballot:
            view.set(ballot_node(ballot), ballot)
            view.heard_at = self.host.now()

    def _leader_lost(self) -> None:
        """Handle the loss of the leader. The first successor prepares at once; the others wait, or act on a write."""
        self.host.active.add(self.group)
        declined, self.view.declined = self.view.declined, None
        if declined is not None:
            self.on_prepare(*declined)
            if self.view.declined is None:
                return
        if self.proposer.candidate is None and self.takeover.at is None:
            self._takeover_in(self.takeover.rank(self.view.leader) * IDLE_TAKEOVER_S)

    def _takeover_in(self, delay: float, *, forced: bool = False) -> None:
        if self.takeover.plan(delay, forced=forced):
            self._takeover()

    def _takeover(self) -> None:
        forced = self.takeover.take()
        proposer = self.proposer
        if proposer.tenure is not None or proposer.candidate is not None or not self.acceptor.answers:
            return
        if not forced and self._awaits_candidate(self.me):
            self._takeover_in(PREPARE_RETRY_S)
            return
        if (not forced and self.view.route() != 0) or not self._may_lead():
            return
        if (
            not forced
            and self.host.now() < self._successor_until
            and self.host.linked(ballot_node(self.acceptor.promised))
        ):
            self._takeover_in(self.takeover.turn_s)
            return
        # Without a quorum, retry at a later tick. A newly connected peer may know a leader, so wait for its heartbeat.
        reached = self.takeover.quorum_in_reach(everybody=self.acceptor.lossy != 0)
        if reached and (self.view.leader or self.host.has_all_heartbeats()):
            proposer.prepare(forced=forced)
