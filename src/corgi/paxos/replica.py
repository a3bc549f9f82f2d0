"""One Paxos group on one node: acceptor, learner and proposer behind one dispatch, and when to try to lead.

It knows neither commands nor offsets. Facts come in as calls, requests go out through ``Host``. Sources: Lamport,
"Paxos Made Simple"; van Renesse and Altinbuken, "Paxos Made Moderately Complex"; Ongaro's thesis (leadership transfer);
docs/consensus.md.

Takeover on write, as a story: (1) the link to the leader breaks, or it was silent for the suspicion time; (2) the first
in the line of succession prepares at once, the others only if they hold a command and their turn has come; (3) an
acceptor that still hears a living leader with a quorum says so instead of promising, and relays; (4) if that acceptor
loses the leader a moment later, it answers the Prepare that it declined.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from corgi.base.command import Buffer, check_value, same_bytes
from corgi.base.ids import Ballot, GroupId, NodeId, Slot, ballot_node
from corgi.base.ports import LogRecord, RecordKind
from corgi.paxos.acceptor import Acceptor
from corgi.paxos.host import Host
from corgi.paxos.leader import Tenure
from corgi.paxos.leader_view import UNHEARD, LeaderView
from corgi.paxos.learner import Learner
from corgi.paxos.messages import Accept, Accepted, Commit, Handover, LeaderLives, Learned, Prepare, Promise, Refuse
from corgi.paxos.proposer import PREPARE_RETRY_S, RENEWAL_S, Proposer
from corgi.paxos.quorum import Members
from corgi.paxos.takeover import Takeover

IDLE_TAKEOVER_S = 0.25  # so long waits each rank in a group without writes


class Replica:
    """See the module."""

    def __init__(
        self, group: GroupId, me: NodeId, members: Members, host: Host, observers: Iterable[NodeId] = ()
    ) -> None:
        self.group, self.me, self.host = group, me, host
        self.members = members
        self._undecided = Slot(0)  # it may have changed the set, and is not applied yet
        self._leads_on: bool | None = None  # with the new set: True if it led until then, False if it was about to
        self._heir_until = 0.0  # whom it has promised was asked to lead by the leader, and has until then
        self.acceptor = Acceptor(group, me, host)
        self.learner = Learner(group, self.acceptor, host)
        self.takeover = Takeover(group, me, members, host)
        self.view = LeaderView(group, me, host, self.takeover)
        self.proposer = Proposer(
            group, me, members, host, self.acceptor, self.learner, self.view, self.takeover, observers
        )
        self.learner.set_may_change = self._set_may_change

    # -- what others ask ------------------------------------------------------------------------------------------

    @property
    def prefix(self) -> Slot:
        """Everything up to here is chosen."""
        return self.learner.prefix

    @property
    def leader(self) -> NodeId:
        """Who leads, as far as this node knows; 0: nobody."""
        return self.view.leader

    @property
    def ballot(self) -> Ballot:
        """In which ballot the leader leads."""
        return self.view.ballot

    @property
    def leader_heard_at(self) -> float:
        """When the leader first spoke as such on its present link, in seconds; minus infinity if it has not."""
        return self.view.heard_at

    @property
    def leadership_changes(self) -> int:
        return self.view.changes

    @property
    def tenure(self) -> Tenure | None:
        """Of this node, while it leads: that is certain for its ballot."""
        return self.proposer.tenure

    @property
    def leading(self) -> bool:
        """This node won its ballot and has applied its own epoch record."""
        tenure = self.proposer.tenure
        return tenure is not None and 0 < tenure.epoch_slot <= self.learner.prefix

    @property
    def proposing(self) -> bool:
        """This node may propose now (its epoch record may still be in flight)."""
        tenure = self.proposer.tenure
        return tenure is not None and tenure.proposes

    @property
    def replicas(self) -> tuple[NodeId, ...]:
        """Who votes, in the order in which they lead."""
        return self.members.order(self.group)

    @property
    def votes(self) -> bool:
        """This node is one of the replica set, as far as it knows."""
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
        """Where a command goes now: this node, the leader, a relay, or 0 if there is nobody."""
        return self.me if self.proposer.tenure is not None else self.view.route()

    # -- who votes ------------------------------------------------------------------------------------------------

    def _set_may_change(self, slot: Slot) -> None:
        """The slot is chosen, and what it says of the replica set is known when it is applied. Each ballot has one set:
        whoever led, or was about to, prepares anew with the next one (rule 25, one replica set a ballot)."""
        self._undecided = slot
        self._begin_again()

    def _begin_again(self) -> None:
        proposer = self.proposer
        if proposer.tenure is not None:
            self._leads_on = True
        elif proposer.candidate is not None:
            self._leads_on = False
        proposer.step_down("the replica set changes")

    def set_decided(self, members: Members, slot: Slot) -> None:
        """What is chosen up to ``slot`` is applied, and makes this the replica set."""
        if members.nodes != self.members.nodes:
            self._begin_again()  # unless the change was seen: a snapshot tells only what came of it
        self.members = self.takeover.members = self.proposer.members = members
        if slot < self._undecided:
            return
        self._undecided = Slot(0)
        leads_on, self._leads_on = self._leads_on, None
        if leads_on is None:
            self._look_at_leader()
        elif self._may_lead():
            self.proposer.prepare(forced=leads_on, renews=leads_on)
        elif leads_on:
            for heir in self.host.heirs(self.group)[:1]:
                self.host.send(heir, Handover(self.group, self.acceptor.promised))

    def _look_at_leader(self) -> None:
        """Who led may have been taken out."""
        gone = self.view.leader and self.view.leader not in self.members.bit
        if gone and self.learner.known <= self.prefix:
            self.view.leader = NodeId(0)
            self._leader_lost()

    def _may_lead(self) -> bool:
        return self.votes and not self._undecided and self.host.may_lead(self.group)

    def change_set(self, value: Buffer) -> bool:
        """As the proposer's."""
        return self.proposer.change_set(value)

    # -- recovery and durability ----------------------------------------------------------------------------------

    def recover(self, record: LogRecord) -> None:
        """Take one record of the disk scan, in order."""
        self.learner.recover(record)
        if record.kind is not RecordKind.ACCEPT or record.slot > self.prefix:
            self.acceptor.recover(record)
        else:
            self.acceptor.promised = self.acceptor.promised_durable = max(self.acceptor.promised, record.ballot)
            self.acceptor.highest = max(self.acceptor.highest, record.slot)
        self.proposer.saw(self.acceptor.promised)
        self.learner.claimed = self.prefix

    def recover_promise(self, record: LogRecord) -> None:
        """Of a record from before the group was given up only this counts."""
        self.acceptor.promised = self.acceptor.promised_durable = max(self.acceptor.promised, record.ballot)
        self.proposer.saw(self.acceptor.promised)

    def give_up(self) -> None:
        """The group goes from this node, which is about to forget what it knows chosen."""
        self.proposer.step_down("the group lies elsewhere")
        self._undecided, self._leads_on = Slot(0), None

    def state_record(self) -> LogRecord:
        """What a new segment must know of this group before anything else in it.

        The promise may run ahead of records that wait for their place behind this one; the prefix may not, because a
        scan takes the last value before a claim for the chosen one.
        """
        return LogRecord(RecordKind.STATE, self.group, self.acceptor.promised, *(self.learner.claimed,) * 2)

    def durable(self, record: LogRecord) -> None:
        """A record of this group is on disk."""
        self.learner.claimed = max(self.learner.claimed, record.commit)
        self.acceptor.durable(record)
        if record.kind is RecordKind.PROMISE:
            self._promise_durable(record.ballot)
        elif record.kind is RecordKind.ACCEPT:
            self.proposer.own_vote_durable(record.ballot, record.slot)

    def _promise_durable(self, ballot: Ballot) -> None:
        if ballot != self.acceptor.promised or not self.acceptor.takes(ballot):
            return  # in doubt, or overtaken: an answer now would tell votes above its own ballot
        if ballot_node(ballot) != self.me:
            self.acceptor.send_promise(ballot, self.prefix, self.host.readable(self.group))
        else:
            self.proposer.own_promise_durable(ballot)

    # -- phase 1 --------------------------------------------------------------------------------------------------

    def on_prepare(self, sender: NodeId, message: Prepare) -> None:
        acceptor = self.acceptor
        if sender not in self.members.bit:
            self.host.count("strangers_prepares")  # it was taken out, or put in, and one of the two has yet to hear it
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
                acceptor.send_promise(message.ballot, self.prefix, self.host.readable(self.group))  # asked again
        elif not message.forced and sender != self.view.leader and self._leader_lives():
            self.view.declined = (sender, message)
            self.host.count("polite_refusals")
            self.host.send(sender, LeaderLives(self.group, message.ballot, self.view.ballot, self.prefix))
        elif not message.forced and self._awaits_candidate(sender):
            self.host.count("polite_refusals")  # it asks again
        else:
            self.view.declined = None
            self._heir_until = self.host.now() + RENEWAL_S if message.forced else 0.0
            self.takeover.overtaken(self.proposer.candidate)
            self.proposer.step_down("a higher ballot was prepared")
            acceptor.promise(message.ballot, self.prefix)

    def _leader_lives(self) -> bool:
        """Somebody leads, and was not taken out of the set."""
        ballot = self.view.ballot
        return ballot_node(ballot) in self.members.bit and self.host.leader_lives(self.group, ballot)

    def _awaits_candidate(self, other: NodeId) -> bool:
        """Many bytes of a promise are on their way, from here or to here: another ballot would have them sent again."""
        asker = ballot_node(self.acceptor.promised)
        if asker == self.me:
            return self.proposer.candidate is not None and self.proposer.candidate.receives()
        return asker != other and self.acceptor.answering and self.host.linked(asker)

    def on_promise(self, sender: NodeId, message: Promise, payload: memoryview) -> None:
        self.proposer.on_promise(sender, message, payload)

    def on_refuse(self, sender: NodeId, message: Refuse) -> None:
        """Somebody promised higher. A leader falls back to Prepare, a candidate backs off and tries again (rule 5,
        prepare is skipped only by the owner)."""
        proposer = self.proposer
        proposer.saw(message.promised)
        self.host.count("refusals")
        if sender not in self.members.bit:
            return  # whatever an observer has promised, nobody needs its vote
        if proposer.tenure is not None and proposer.tenure.ballot == message.ballot:
            proposer.step_down("refused")
            # A refuser that holds its own ballot was cut off and came back: nobody else is about to lead.
            forced = ballot_node(message.promised) == sender
            self._takeover_in(0.0 if forced else 2 * self.takeover.turn_s, forced=forced)
        elif proposer.candidate is not None and proposer.candidate.ballot == message.ballot:
            if message.promised < message.ballot and message.prefix < self.prefix:
                return  # it has yet to learn that this node is a member, and is asked again
            proposer.candidate = None
            self.takeover.back_off()

    def on_leader_lives(self, sender: NodeId, message: LeaderLives) -> None:
        """A polite refusal. The candidate stays for a moment: the sender may be about to lose the leader as well."""
        candidate = self.proposer.candidate
        if candidate is None or candidate.ballot != message.ballot:
            return
        candidate.polite |= self.members.bit.get(sender, 0)
        view = self.view
        view.leader, view.ballot = ballot_node(message.leader_ballot), message.leader_ballot
        view.relay = sender
        view.heard_at = self.host.now() if sender == view.leader else UNHEARD
        if message.prefix > self.prefix:
            self.learner.ask(sender, message.prefix)

    # -- phase 2 --------------------------------------------------------------------------------------------------

    def propose(self, value: Buffer, on_own_disk: Callable[[], None] | None = None) -> Slot:
        """Give ``value`` the next slot; the caller has checked ``proposing``."""
        return self.proposer.propose(value, on_own_disk)

    def on_accepted(self, sender: NodeId, message: Accepted) -> None:
        self.proposer.on_accepted(sender, message)

    def send_commit(self) -> None:
        """End of a turn: tell what became chosen if no Accept told it."""
        self.proposer.send_commit()

    def on_accept(self, sender: NodeId, message: Accept, value: Buffer) -> None:
        if message.ballot < self.acceptor.promised:
            self.proposer.saw(message.ballot)
            self.host.send(sender, Refuse(self.group, message.ballot, self.acceptor.promised, self.prefix))
            return
        check_value(value)
        self._follow(message.ballot)
        self.learner.commit(message.ballot, message.commit, sender)
        if not self.acceptor.takes(message.ballot):
            self.learner.known = max(self.learner.known, message.commit)
            return
        known = self.host.in_memory(self.group, message.slot) if message.slot <= self.prefix else value
        if known is None or not same_bytes(known, value):
            # A leader that was cut off proposes in a slot that a higher ballot has chosen since, by a majority without
            # this node. No vote is needed or stored: the next heartbeat tells the leader how far the others are.
            self.host.count("stale_accepts")
            return
        self.acceptor.accept(message.ballot, message.slot, value, self.prefix)

    def on_commit(self, sender: NodeId, message: Commit) -> None:
        if message.ballot < self.acceptor.promised:
            if message.commit > self.prefix:
                self.learner.ask(sender, message.commit)  # chosen is chosen, whoever leads now
            return
        self._follow(message.ballot)
        self.learner.commit(message.ballot, message.commit, sender)

    def on_learned(self, sender: NodeId, message: Learned, payload: memoryview) -> None:
        self.learned(self.learner.on_learned(sender, message, payload))

    def learned(self, lost: Ballot) -> None:
        """Slots were chosen elsewhere; in ``lost`` this node had voted for something else."""
        self.proposer.learned(lost)

    # -- who leads ------------------------------------------------------------------------------------------------

    def heard_of(self, sender: NodeId, ballot: Ballot, prefix: Slot, *, lives: bool) -> bool:
        """A heartbeat's line on this group; ``lives``: the sender leads in ``ballot`` or hears its leader. False if it
        told nothing new."""
        if ballot_node(ballot) in self.members.bit or not ballot:
            return self._hears(sender, ballot, prefix, lives=lives)
        if prefix > self.prefix:
            self.learner.ask(sender, prefix)  # why it leads, or leads no more
        return prefix > self.prefix

    def _hears(self, sender: NodeId, ballot: Ballot, prefix: Slot, *, lives: bool) -> bool:
        """The same of a ballot of a member."""
        view, proposer = self.view, self.proposer
        if ballot == view.ballot and prefix <= self.learner.prefix:  # nothing new, nearly always
            if proposer.tenure is not None:
                return False
            follows = view.heard_at > UNHEARD and proposer.candidate is None
            if follows and (not lives or sender == view.leader or view.relay or self.host.linked(view.leader)):
                return False
        proposer.saw(ballot)
        leader = ballot_node(ballot)
        if proposer.tenure is not None and ballot > proposer.tenure.ballot:  # a majority refuses its Accepts by now
            proposer.step_down("a higher ballot was won")
            if not lives:
                self._takeover_in(2 * self.takeover.turn_s)
        if lives and leader == sender and (ballot >= self.acceptor.promised or not self.votes):
            self._follow(ballot)  # who does not vote has nothing to keep from it
            self.learner.commit(ballot, prefix, sender, ahead=True)
            return True
        stands = view.leader == 0 and self.acceptor.voting and not self.host.may_lead(self.group)
        if lives and leader == sender and stands:
            self.host.send(sender, Refuse(self.group, ballot, self.acceptor.promised))  # it can neither follow nor lead
        if lives and leader not in (self.me, sender) and ballot >= view.ballot and not self.host.linked(leader):
            if proposer.tenure is None and (view.leader == 0 or ballot > view.ballot):
                view.set(leader, ballot)
            if ballot == view.ballot and view.relay == 0:
                view.relay = sender
        if prefix > self.prefix:
            coming = view.heard_at > UNHEARD and self.host.linked(view.leader)
            (self.learner.hear_of if coming else self.learner.ask)(sender, prefix)
        return True

    def peer_connected(self, peer: NodeId) -> None:
        """Send again what the peer may have missed."""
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
        """There is a command and nobody to give it to: take over when this node's turn has come."""
        if self.proposer.tenure is None and self.proposer.candidate is None and self.view.route() == 0:
            self._takeover_in(self.takeover.rank(self.view.leader) * self.takeover.turn_s)

    def leader_denies(self, sender: NodeId, ballot: Ballot) -> None:
        """The node believed to lead in ``ballot`` says that it does not."""
        if sender == self.view.leader and ballot == self.view.ballot and self.proposer.tenure is None:
            self.view.leader = NodeId(0)
            self._leader_lost()

    def handover(self, to: NodeId) -> None:
        """Stop proposing and, when nothing is in flight any more, ask ``to`` to take over."""
        self.proposer.hand_over(to)

    def on_handover(self, sender: NodeId, message: Handover) -> None:
        if message.ballot >= self.acceptor.promised and self.acceptor.voting and self._may_lead():
            self.proposer.prepare(forced=True)

    def prepare_anew(self) -> None:
        """The leader takes a fresh ballot, for an acceptor that recovers and must not be part of it."""
        if self.proposer.tenure is not None:
            self.proposer.prepare(forced=True, renews=True)

    def tick(self, now: float) -> None:
        """Run what is due. Called at every heartbeat and when ``Host.wake_at`` asked for it."""
        if self.takeover.at is not None and self.takeover.due(now):
            self._takeover()
        proposer, view = self.proposer, self.view
        if proposer.tenure is not None or proposer.candidate is not None:
            proposer.tick(now)
        follows = proposer.tenure is None and proposer.candidate is None
        if follows and self.takeover.at is None and view.route() == 0:
            self._leader_lost()
        if self.learner.known > self.prefix and view.leader not in (0, self.me):
            self.learner.hear_of(view.relay or view.leader, self.learner.known)

    def _follow(self, ballot: Ballot) -> None:
        """The node of ``ballot`` leads: nothing higher was promised, or nobody asks this node."""
        view, proposer = self.view, self.proposer
        proposer.saw(ballot)
        if ballot == view.ballot and view.leader and view.heard_at > UNHEARD and proposer.candidate is None:
            return
        if proposer.tenure is not None and ballot > proposer.tenure.ballot:
            proposer.step_down("another leads")
        if proposer.candidate is not None and ballot > proposer.candidate.ballot:
            proposer.candidate = None
        if ballot > view.ballot:
            self.takeover.settled()
        if ballot >= view.ballot:
            view.set(ballot_node(ballot), ballot)
            view.heard_at = self.host.now()

    def _leader_lost(self) -> None:
        """Nobody leads as far as this node sees: the first in line prepares at once, the others wait for a write."""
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
        if not forced and self.host.now() < self._heir_until and self.host.linked(ballot_node(self.acceptor.promised)):
            self._takeover_in(self.takeover.turn_s)
            return
        # Without a quorum it is tried again at a later tick. Somebody just met may know a leader: its beat will tell.
        reached = self.takeover.quorum_in_reach(everybody=self.acceptor.lossy != 0)
        if reached and (self.view.leader or self.host.heard_all()):
            proposer.prepare(forced=forced)
