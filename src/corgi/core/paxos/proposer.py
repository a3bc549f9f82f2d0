"""The proposer of one Paxos group: prepares a ballot and, once it leads, proposes values in it.

This module connects the phase state in ``leader`` to the acceptor, the learner and the peers. ``replica`` and
``takeover`` decide when to attempt leadership.
"""

from collections.abc import Callable, Iterable

from corgi.base.cluster.command import Buffer
from corgi.base.cluster.replica_sets import may_change_set
from corgi.base.errors import InvariantError
from corgi.base.ids import Ballot, GroupId, NodeId, Slot, ballot_round, make_ballot
from corgi.core.paxos.acceptor import Acceptor
from corgi.core.paxos.followers import Followers
from corgi.core.paxos.host import Host
from corgi.core.paxos.leader import Candidate, Tenure, Undecided
from corgi.core.paxos.leader_view import LeaderView
from corgi.core.paxos.learner import Learner
from corgi.core.paxos.messages import Accepted, Handover, Prepare, Promise
from corgi.core.paxos.quorum import Members
from corgi.core.paxos.takeover import Takeover

PREPARE_RETRY_S = 0.100
RENEWAL_S = 0.15  # how long other nodes let a leader or its successor try to win the next ballot
HANDOVER_TIMEOUT_S = 0.5
CHANGE_TIMEOUT_S = 0.5  # how long a replica set change waits for the slots in flight


class Proposer:
    """``candidate`` is set during phase 1 and ``tenure`` during phase 2, never both."""

    def __init__(
        self,
        group: GroupId,
        me: NodeId,
        members: Members,
        host: Host,
        acceptor: Acceptor,
        learner: Learner,
        view: LeaderView,
        takeover: Takeover,
        observers: Iterable[NodeId] = (),
    ) -> None:
        self.candidate: Candidate | None = None
        self.tenure: Tenure | None = None
        self.members = members  # takes effect with the next ballot
        self.followers = Followers(group, me, members, host, observers)
        self.highest_seen = Ballot(0)
        self._renews_until = 0.0
        self._undecided = Slot(0)  # the slot with an unreadable vote that last stopped a candidacy
        self._group, self._me, self._host = group, me, host
        self._acceptor = acceptor
        self._learner = learner
        self._view = view
        self._takeover = takeover

    def saw(self, ballot: Ballot) -> None:
        """Record a ballot that this node's next ballot must exceed."""
        self.highest_seen = max(self.highest_seen, ballot)

    @property
    def renewing(self) -> bool:
        """Whether this node was the leader a moment ago and is preparing its next ballot."""
        return self.candidate is not None and self._host.now() < self._renews_until

    @property
    def awaits_unreadable_vote(self) -> bool:
        """Whether a slot that is still open has kept this node from leading. It stays true between its attempts."""
        return self._undecided > self._learner.prefix

    def step_down(self, why: str) -> None:
        """Abandon the current ballot, in either phase."""
        self._host.active.add(self._group)
        if self.tenure is not None:
            self.followers.end()
            self._host.note("stepped-down", self._group, why)
            self._host.count("step_downs")
            self.tenure = None
            self._view.leader = NodeId(0)
        self.candidate = None

    # -- phase 1 --------------------------------------------------------------------------------------------------

    def prepare(self, *, forced: bool, renews: bool = False) -> None:
        """Start phase 1 in a new ballot.

        ``forced`` makes acceptors promise even if they hear a leader. ``renews`` is set by the current leader.
        """
        ballot = make_ballot(ballot_round(max(self.highest_seen, self._acceptor.promised)) + 1, self._me)
        self.saw(ballot)
        self.step_down("prepares anew")
        now = self._host.now()
        self._renews_until = now + RENEWAL_S if renews else 0.0
        self.candidate = Candidate(ballot, Slot(self._learner.prefix + 1), self.members, forced=forced, now=now)
        self.candidate.removed = self._host.removed
        self._host.prepares(self._group, self._view.leader, self._view.ballot, forced=forced)
        self._acceptor.promise(ballot, self._learner.prefix)  # the Prepare is sent once this is durable
        self._host.wake_at(now + PREPARE_RETRY_S)

    def own_promise_durable(self, ballot: Ballot) -> None:
        candidate = self.candidate
        if candidate is None or candidate.ballot != ballot or candidate.own_durable:
            return
        candidate.own_promise(self._me, self._learner.prefix, self._acceptor.votes, self._acceptor.lossy)
        self._host.note("prepare-sent", self._group, f"ballot {ballot_round(ballot)}.{self._me}")
        self._send_prepare(candidate)
        self.try_to_lead()

    def on_promise(self, sender: NodeId, message: Promise, payload: memoryview) -> None:
        if self.candidate is not None and self.candidate.ballot == message.ballot:
            self.candidate.heard_at = self._host.now()
            self.candidate.on_promise(sender, message, payload)
            self.try_to_lead()
        elif message.ballot > self._view.ballot:
            self._takeover.late_promise(self.candidate)

    def try_to_lead(self) -> None:
        """Enter phase 2 once a quorum has promised and this node has learned its highest chosen prefix."""
        candidate = self.candidate
        if candidate is None or not candidate.own_durable or not candidate.has_quorum():
            return
        prefix = self._learner.prefix
        if prefix < candidate.prefix:
            # Never propose at or below the highest prefix among the promises. Learn those slots first.
            self._learner.request(candidate.prefix_holder, candidate.prefix)
            if not candidate.has_quorum_within(prefix):
                return
        plan = candidate.plan(prefix, self._host.noop_value)
        if not isinstance(plan, Undecided):
            self._lead(candidate, plan)
        elif not candidate.waits:
            candidate.waits = True
            self._undecided = plan.slot
            self._host.note("vote-unreadable", self._group, str(plan))

    def _send_prepare(self, candidate: Candidate) -> None:
        candidate.asks(self._host.now())
        message = Prepare(self._group, candidate.ballot, candidate.first, candidate.forced)
        for peer in candidate.members.others(self._me):
            if not candidate.mask & candidate.members.bit[peer]:
                self._host.send(peer, message)

    def _lead(self, candidate: Candidate, plan: list[tuple[Slot, bytes, bool]]) -> None:
        self.candidate = None
        self._takeover.won()
        self.tenure = tenure = candidate.won(Slot(self._learner.prefix + 1))
        self.followers.begin(tenure)
        self._view.set(self._me, candidate.ballot)
        self._host.count("takeovers")
        if tenure.lossy:
            self._host.loss_accepted(self._group, tenure.next_slot)
        self._host.note("promise-quorum", self._group, f"ballot {ballot_round(candidate.ballot)}.{self._me}")
        for slot, value, gap in plan:
            self._host.count("noop_fills" if gap else "reproposals")
            if self._propose(tenure, value) != slot:
                raise InvariantError(f"group {self._group}: slots re-proposed out of order")
            if may_change_set(value):
                tenure.changing = True
                return
        tenure.epoch_slot = self._propose(tenure, self._host.epoch_value(self._group, candidate.ballot))

    # -- phase 2 --------------------------------------------------------------------------------------------------

    def propose(self, value: Buffer, on_own_disk: Callable[[], None] | None = None) -> Slot:
        """Propose ``value`` in the next slot. Requires a tenure."""
        assert self.tenure is not None
        return self._propose(self.tenure, value, on_own_disk)

    def _propose(self, tenure: Tenure, value: Buffer, on_own_disk: Callable[[], None] | None = None) -> Slot:
        slot = tenure.open(value, on_own_disk)
        self._host.active.add(self._group)
        tenure.opened_at = self._host.now()
        self._acceptor.accept(tenure.ballot, slot, value, self._learner.prefix)
        self.followers.proposed(slot, value, self._learner.prefix)
        return slot

    def change_set(self, value: Buffer) -> bool:
        """Propose a replica set change once no slot is in flight. Return False if it cannot be accepted now.

        The tenure ends when the change is chosen.
        """
        tenure = self.tenure
        if tenure is None or not tenure.proposes or not 0 < tenure.epoch_slot <= self._learner.prefix:
            return False
        self._host.active.add(self._group)
        tenure.change, tenure.change_until = value, self._host.now() + CHANGE_TIMEOUT_S
        self._propose_change(tenure)
        return True

    def _propose_change(self, tenure: Tenure) -> None:
        if tenure.change is not None and not tenure.flights:
            value, tenure.change = tenure.change, None
            tenure.changing = True
            self._propose(tenure, value)

    def own_vote_durable(self, ballot: Ballot, slot: Slot) -> None:
        if self.tenure is None or ballot != self.tenure.ballot:
            return
        if slot in self.followers.own.slots:
            self.followers.stored(slot)
        flight = self.tenure.flights.get(slot)
        if flight is not None and flight.on_own_disk is not None:
            flight.on_own_disk()
            flight.on_own_disk = None
        if flight is not None and self.tenure.vote(self._me, slot):
            self._won_slot(self.tenure, slot)

    def on_accepted(self, sender: NodeId, message: Accepted) -> None:
        tenure = self.tenure
        if tenure is None or message.ballot != tenure.ballot:
            return
        if message.slot in tenure.flights and tenure.vote(sender, message.slot):
            self._won_slot(tenure, message.slot)
        self.followers.answered(sender, message.slot, self._learner.prefix)

    def _won_slot(self, tenure: Tenure, slot: Slot) -> None:
        self.followers.spares.chosen(tenure.flights[slot].mask)
        self._choose_in_order(tenure)

    def _choose_in_order(self, tenure: Tenure) -> None:
        learner = self._learner
        while (flight := tenure.flights.get(Slot(learner.prefix + 1))) is not None and flight.chosen:
            slot = Slot(learner.prefix + 1)
            del tenure.flights[slot]
            if tenure is self.tenure:
                self.followers.spares.decided(slot, flight.value)
            if tenure.changing and may_change_set(flight.value):
                self.followers.broadcast_commit(slot)  # this value ends the ballot
            learner.choose(slot, flight.value)
            if slot == tenure.epoch_slot:
                self._host.note("leading", self._group, f"ballot {ballot_round(tenure.ballot)}.{self._me}")
        if tenure.handing_to and not tenure.flights:
            self._hand_over(tenure)
        if tenure.change is not None:
            self._propose_change(tenure)

    def learned(self, lost: Ballot) -> None:
        """Handle slots learned from a peer. ``lost`` is the ballot in which this node voted for a different value.

        If that is its own ballot, the leader was partitioned and must step down: its commit index would make followers
        choose the values they voted for in that ballot.
        """
        tenure = self.tenure
        if tenure is not None and (lost == tenure.ballot or not tenure.learned_to(self._learner.prefix)):
            self.step_down("slots were chosen past this leader")
        elif tenure is not None:
            self._choose_in_order(tenure)  # later slots may have been waiting for the learned ones
        self.try_to_lead()

    def send_commit(self) -> None:
        """Broadcast the commit index at the end of a loop iteration, unless an Accept has carried it."""
        if self.tenure is not None:
            self.followers.broadcast_commit(self._learner.prefix)

    def hand_over(self, to: NodeId) -> None:
        """Stop proposing, and ask ``to`` to take over once no slot is in flight."""
        tenure = self.tenure
        if tenure is None or not tenure.proposes:
            return
        self._host.active.add(self._group)
        tenure.handing_to = to
        tenure.handing_until = self._host.now() + HANDOVER_TIMEOUT_S
        if not tenure.flights:
            self._hand_over(tenure)

    def _hand_over(self, tenure: Tenure) -> None:
        self.send_commit()
        self._host.send(tenure.handing_to, Handover(self._group, tenure.ballot))

    # -- links and time -------------------------------------------------------------------------------------------

    def peer_connected(self, peer: NodeId) -> None:
        """Resend the messages that the peer may have missed."""
        if self.candidate is not None and self.candidate.own_durable:
            self._send_prepare(self.candidate)
        if self.tenure is not None:
            self.followers.connected(peer, self._learner.prefix)

    def peer_lost(self, peer: NodeId) -> None:
        """Cancel a handover to ``peer`` and resume proposing."""
        if self.tenure is not None and self.tenure.handing_to == peer:
            self.tenure.handing_to = NodeId(0)

    def hedge(self) -> None:
        """Ask the spare followers to vote, at the time in ``Host.hedges``."""
        self.followers.spares.hedge(self._learner.prefix)

    def is_idle(self) -> bool:
        """Return whether this node leads, and ``tick`` has nothing to do."""
        tenure = self.tenure
        return tenure is not None and not tenure.flights and tenure.proposes and self.followers.are_idle()

    def tick(self, now: float) -> None:
        """Retransmit unanswered messages and expire stalled attempts."""
        if self.candidate is not None:
            self._tick_candidate(self.candidate, now)
        if self.tenure is not None:
            if self.tenure.handing_to and now > self.tenure.handing_until:
                self.tenure.handing_to = NodeId(0)  # the handover timed out: resume proposing
            if self.tenure.change is not None and now > self.tenure.change_until:
                self.tenure.change = None  # slots stayed in flight too long; the caller will retry
            self.followers.tick(now, self._learner.prefix)

    def _tick_candidate(self, candidate: Candidate, now: float) -> None:
        retry_s = max(PREPARE_RETRY_S, self._takeover.congestion_s)
        if now - max(candidate.sent_at, candidate.heard_at) < retry_s * max(1, candidate.sent):
            return
        if candidate.polite and self._view.route() != 0:
            self.candidate = None  # the leader is alive and reachable through a relay
            return
        is_overdue = now - candidate.heard_at > max(10 * PREPARE_RETRY_S, 4 * self._takeover.turn_s)
        if is_overdue and not self._awaits_data(candidate):
            self.candidate = None
            self._takeover.back_off()
            return
        if candidate.own_durable:
            self._send_prepare(candidate)
            self.try_to_lead()

    def _awaits_data(self, candidate: Candidate) -> bool:
        """Return whether promises or chosen values are on the way, which a new ballot would request again."""
        if candidate.has_quorum():
            return self._learner.is_fetching
        silent = [
            peer for peer in candidate.members.others(self._me) if not candidate.mask & candidate.members.bit[peer]
        ]
        asked_at = max(candidate.heard_at, candidate.first_sent_at)
        return any(self._host.linked(peer) and not self._host.is_answered(peer, asked_at) for peer in silent)
