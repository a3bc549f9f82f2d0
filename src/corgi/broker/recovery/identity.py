"""Whether this node may vote after a restart: forgotten votes, wiped disks and old disks (rule 15, doubtful disks do
not vote).

After every start, a node asks its peers what they remember of it. It votes only when a majority, counting itself, has
found nothing beyond what its disk holds, and after a short wait for the other peers. Peers remember the promises and
votes that reached them. They also remember how far its log was durable, which covers a leader's votes for its own
proposals. They log that position about once a second, so they detect an older disk even after their own restart.

A node in doubt recovers group by group:

1. It asks the group's leader for a fresh ballot.
2. The leader prepares again. Its majority cannot include the recovering node, which does not answer Prepare.
3. The leader replies with the ballot and the slot of its epoch record.
4. The node learns everything up to that slot, promises that ballot, and votes again.

Any older ballot that the lost disk had promised needed a majority that overlaps the fresh ballot's majority in another
node, so it cannot complete unnoticed.

Two nodes that start together may each remember a different disk of the other, and then neither would ever vote. But
every recovery leaves votes in its fresh ballot on a majority of the other nodes. So if enough peers know of no vote
above those on a disk, no later disk of that node has voted, and the node need not wait.
"""

from collections.abc import Callable, Iterable
from enum import StrEnum

import msgspec

from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError, check
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.ports import Hole, LogRecord, RecordKind
from corgi.broker.paxos_groups.context import META_GROUP, NodeContext
from corgi.broker.paxos_groups.known_sets import KnownSets
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.paxos_groups.values import Values
from corgi.broker.recovery.node_records import NodeRecord, log_record
from corgi.broker.recovery.peer_disks import PeerDisks
from corgi.broker.recovery.replay import Replay
from corgi.broker.recovery.unsynced_votes import MemoryDoubt
from corgi.broker.replication.applier import Applier
from corgi.broker.replication.submitter import Submitter
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.broker.storage.snapshots import Snapshotter
from corgi.core.paxos.messages import Recall, Rejoin, Rejoined, Remembered
from corgi.core.state.outcomes import Outcome

REJOIN_RETRY_S = 0.5
STANDOFF_S = 5.0  # how long to wait for peers that remember another disk of this node but are unsure of their own
RECALL_PATIENCE_S = 0.15  # how long a peer that has not answered yet may still object
ACCEPTED_MAX = 100  # accepted losses that are repeated in each new segment
CONFIRM_S = 2.0
REAFFIRM_RETRY_S = 1.0
_decode_node_record = msgspec.msgpack.Decoder(NodeRecord).decode


class VotingStatus(StrEnum):
    """Whether this node's votes may count."""

    ASKING = "asking"  # waiting for its peers to check its disk
    RECOVERING = "recovering"
    VOTING = "voting"


NEXT = {
    (VotingStatus.ASKING, VotingStatus.VOTING): "enough peers remember nothing that its disk does not hold",
    (VotingStatus.ASKING, VotingStatus.RECOVERING): (
        "a peer remembers more, the log has a hole, or a recovery was interrupted"
    ),
    (VotingStatus.RECOVERING, VotingStatus.VOTING): "each group has learned all that it may have forgotten",
}  # docs/internals/consensus.md has this table


class Identity:
    """Decides whether this node may vote. ``witness`` answers the same question for its peers."""

    def __init__(
        self,
        ctx: NodeContext,
        submitter: Submitter,
        snapshots: Snapshotter,
        known_sets: KnownSets,
        local_groups: LocalGroups,
        peer_disks: PeerDisks,
        values: Values,
        replay: Replay,
        applier: Applier,
    ) -> None:
        self._ctx = ctx
        self._submitter = submitter
        self._snapshots = snapshots
        self._known_sets = known_sets
        self._local_groups = local_groups
        options = ctx.options
        self.state = VotingStatus.ASKING
        self.recovered: Callable[[], None] | None = None  # called once when a recovery is complete and durable
        self.unsynced_votes = MemoryDoubt(self, ctx, values, applier, snapshots, local_groups, replay)
        self.peer_disks = peer_disks
        self._trusted_by: set[NodeId] = set()
        self._latest_by: set[NodeId] = set()  # those of _trusted_by that know of no later vote
        # peers that remember another disk of this node, or may have an old disk themselves
        self._unsure: set[NodeId] = set()
        self._patience_until = self._standoff_until = float("inf")
        self._holds: dict[NodeId, set[int]] = {}  # the groups that each answering peer hosts
        self._confirming = self._confirmed = False  # that this node knows every group in which it may have voted
        self._peer_promises: dict[NodeId, tuple[Ballot, ...]] = {}  # each peer's promises when this process first asked
        self._nonces: dict[GroupId, int] = {}  # one per recovering group
        self._beginnings = 0  # recovery start records that are not durable yet
        self._targets: dict[GroupId, tuple[Ballot, Slot]] = {}
        self._ask_at = self._rejoin_at = 0.0
        self._doubted = "the disk was replaced" if options.recovering else ""
        self.given_up: list[str] = []  # losses that the operator accepted, before or since the last restart
        self._hole_behind = False  # the log has a hole after the start of the last recovery
        self._reaffirm_at = float("inf")
        self._found: Recall  # set by ``start``

    @property
    def _alone(self) -> bool:
        """Whether the cluster has one node. During the scan, the options list only the configured members."""
        return len(self._ctx.options.members) == 1 and len(self._ctx.meta.nodes.view.nodes) <= 1

    @property
    def voting(self) -> bool:
        return self.state == VotingStatus.VOTING

    def _become(self, standing: VotingStatus) -> None:
        check((self.state, standing) in NEXT, f"a node may not change from {self.state} to {standing}")
        self.state = standing

    def recovers(self, group: GroupId) -> bool:
        """Return whether the group must recover before it votes."""
        return group in self._nonces

    def start(self) -> None:
        self.unsynced_votes.start()
        self._found = self._recall_of()
        if self._doubted and self._alone and self._ctx.options.accept_lost_votes:
            self._accept(self._doubted)
        elif self._doubted:
            self._doubt(self._doubted)
        elif self._alone:
            self._trust()
        else:
            self._set_voting(False)

    def recover(self, record: LogRecord) -> None:
        """Process a NODE record from the scan. The last one about this node wins. Raises CorgiError "log-damaged"."""
        try:
            found = _decode_node_record(record.payload)
        except (msgspec.DecodeError, ValueError) as error:
            what = f"the node record at {record.position} is malformed: {error}"
            raise CorgiError("log-damaged", what) from None
        if found.accepted:
            self.remember_accepted(found.accepted)
        elif found.memory:
            self.unsynced_votes.recover(found, record.position)
        elif found.peer == 0:
            if found.recovering:
                self._doubted = self._doubted or "a recovery was interrupted"
                self._hole_behind &= found.repeated
            elif not self._hole_behind:
                self._doubted = ""
        else:
            self.peer_disks.recover(found)

    def recover_hole(self, hole: Hole) -> None:
        """Process a hole in the log, which may have held promises or votes. A recovery started after it repairs it."""
        if hole.lazy:
            self.unsynced_votes.recover_hole(hole)
            return
        self._hole_behind = True
        self.unsynced_votes.recover_hole(hole)
        where = f"segment {hole.segment:016x} at offset {hole.start}"
        self._ctx.count("log_holes")
        self._ctx.note("log-hole", GroupId(0), f"{where}: {hole.what}")
        for group in self._ctx.groups:
            group.replica.learner.recover_hole(alone=self._alone)
        self._doubted = f"the log is damaged in {where}: {hole.what}"

    # -- asking ---------------------------------------------------------------------------------------------------

    def peer_connected(self, peer: NodeId) -> None:
        if self.state != VotingStatus.VOTING:
            self._recall(peer)

    def _recall(self, peer: NodeId) -> None:
        self._ctx.network.send(peer, self._found)

    def _recall_of(self) -> Recall:
        """Describe the disk's contents at startup.

        Later contents must not be used. Chosen values learned while asking make the log longer, which would hide that
        the disk has forgotten votes.
        """
        marks = tuple(
            (
                group.id,
                group.replica.acceptor.promised_durable,
                max(group.replica.acceptor.highest, group.replica.prefix),
            )
            for group in self._local_groups.here
            if group.id not in self._nonces  # nothing is reported for groups in doubt
        )
        voted = tuple([group.replica.acceptor.highest_ballot for group in self._ctx.groups])
        return Recall(self._ctx.options.incarnation, marks, self._ctx.durable_to, voted)

    def peer_handlers(self) -> PeerHandlers:
        return {
            Remembered: lambda sender, m, _: self.on_remembered(sender, m),
            Rejoined: lambda sender, m, _: self.on_rejoined(sender, m),
        }

    def on_remembered(self, sender: NodeId, message: Remembered) -> None:
        if len(message.promised) >= self._ctx.options.first_groups:
            self._peer_promises.setdefault(sender, message.promised)
        self._holds[sender] = set(range(max(len(message.sets), self._ctx.options.first_groups))) - set(message.absent)
        self._known_sets.learn(message.sets)
        self._release_memory_groups()
        self._finish_groups()
        if self.state != VotingStatus.ASKING:
            return
        if not message.trusted and not any(
            sender in self._known_sets.members(group).bit for group in self._own_groups()
        ):
            self._unsure.discard(sender)
            return  # it gets no heartbeats from this node, and may have missed a recovery
        if not message.sure:
            self._unsure.add(sender)
            self._trusted_by.discard(sender)
            self._standoff_until = min(self._standoff_until, self._ctx.clock.now() + STANDOFF_S)
            return
        self._unsure.discard(sender)
        if not message.trusted:
            if message.reason:
                self._doubt(message.reason, another=message.another)
            return
        self._trusted_by.add(sender)
        if message.latest:
            self._latest_by.add(sender)
        if len(self._trusted_by) == len(self.peer_disks.of):
            self._trust()
        elif self._patience_until == float("inf"):
            self._patience_until = self._ctx.clock.now() + RECALL_PATIENCE_S

    def _release_memory_groups(self) -> None:
        """Let each memory group in doubt proceed once its other members have reported their promises."""
        options, removed = self._ctx.options, self._ctx.meta.nodes.view.is_removed
        for group in options.memory if self.state != VotingStatus.ASKING else ():
            members = self._known_sets.members(group)
            reported = all(peer in self._peer_promises or removed(peer) for peer in members.others(options.node))
            if reported and group in self._nonces and options.node in members.bit:
                self.unsynced_votes.take_part(group, self._nonces[group], self._promised(group))

    def _own_groups(self) -> list[int]:
        """Return the groups in which this node may vote once trusted, including those known only from peers."""
        ctx = self._ctx
        unknown = [
            g
            for g, reported in self._known_sets.reported.items()
            if g >= len(ctx.groups) and ctx.options.node in reported.nodes
        ]
        return [*(group.id for group in self._local_groups.here), *unknown]

    def _form_majorities(self, peers: set[NodeId]) -> bool:
        """Return whether these peers and this node are a majority in each of its groups, counting only hosts of the
        group.
        """
        for group in self._own_groups():
            nodes = self._known_sets.members(group).nodes
            known = {self._ctx.options.node, *(peer for peer in peers if group in self._holds[peer])}
            if 2 * len(known.intersection(nodes)) <= len(nodes):
                return False
        return True

    def _trust(self) -> None:
        self._become(VotingStatus.VOTING)
        self._set_voting(True)
        self._release_memory_groups()

    def _set_voting(self, voting: bool) -> None:
        for group in self._ctx.groups:
            group.replica.acceptor.voting = voting and group.id not in self._nonces and not group.is_absent

    # -- recovering -----------------------------------------------------------------------------------------------

    def _doubt(self, reason: str, *, another: bool = False) -> None:
        """Start a recovery. ``another`` means that a peer remembers a different disk of this node."""
        self._become(VotingStatus.RECOVERING)
        self._set_voting(False)
        self._doubted = reason
        self._ctx.note("recovering", GroupId(0), reason)
        self._ctx.count("recoveries")
        self._targets.clear()
        if another:
            self.unsynced_votes.replaced()
        self.unsynced_votes.doubt(reason)
        self.begin(self._ctx.options.durable, NodeRecord(0, self._ctx.options.incarnation, recovering=True))
        self._release_memory_groups()

    def begin(self, groups: Iterable[int], record: NodeRecord) -> None:
        """Start recovering these groups. The record is durable before any peer is asked, since asked peers forget."""
        for number in groups:
            self._nonces[GroupId(number)] = self._nonce()
            self._ctx.groups[number].replica.acceptor.voting = False
        self._begins(record)

    def added(self, number: GroupId) -> None:
        """Handle a newly known group, in which a disk in doubt may have voted."""
        if self.state == VotingStatus.RECOVERING:
            self._nonces[number] = self._nonce()
        self._ctx.groups[number].replica.acceptor.voting = self.voting

    def arrive(self, number: GroupId) -> None:
        """Start recovering a group that is moving here, because this node has forgotten any earlier votes in it."""
        if number not in self._nonces and self.state != VotingStatus.ASKING:
            self._nonces[number] = self._nonce()
            self._rejoin_at = 0.0

    def fresh_ballot(self, number: GroupId) -> tuple[Ballot, Slot] | None:
        """Return the durably promised fresh ballot and its epoch slot, if an absent group may now be installed."""
        group, target = self._ctx.groups[number], self._targets.get(number)
        if target is None or self._snapshots.is_leaving(number) or not self._above_old_promises(number, target[0]):
            return None
        return target if group.replica.acceptor.promised_durable >= target[0] else None

    def left(self, number: GroupId) -> None:
        """Forget the recovery progress of a group that was dropped."""
        self._targets.pop(number, None)
        if number in self._nonces:
            self._nonces[number] = self._nonce()
        self.peer_disks.forget_group(number)

    def _begins(self, record: NodeRecord) -> None:
        self._beginnings += 1
        self.persist(record)

    def reaffirm(self) -> None:
        """Write all promises and open votes again, after log records were lost while the node was running.

        The running node still knows what those records said. Writing it as a recovery after the loss keeps later
        restarts out of doubt. This waits while the value of an open vote is unreadable: that vote cannot be written
        again, and a restart that cannot find it must be in doubt.
        """
        self._reaffirm_at = float("inf")
        if self.state != VotingStatus.VOTING:
            return  # the running recovery, or the peers, will decide it
        every = [group.replica.acceptor for group in self._ctx.groups]
        acceptors = [acceptor for acceptor in every if acceptor.voting]  # the others are recovering anyway
        if any(vote.value is None for acceptor in acceptors for vote in acceptor.votes.values()):
            self._reaffirm_at = self._ctx.clock.now() + REAFFIRM_RETRY_S
            self._ctx.wake_at(self._reaffirm_at)
            return
        self._rewrite_votes()

    def _rewrite_votes(self) -> None:
        """Log the promises and open votes, enclosed in the start and end records of a recovery."""
        self._ctx.count("reaffirmed")
        incarnation = self._ctx.options.incarnation
        self._begins(NodeRecord(0, incarnation, recovering=True))
        memory = self.unsynced_votes.certain
        if memory:
            self._begins(NodeRecord(0, incarnation, recovering=True, memory=memory))
        for group in self._ctx.groups:
            if not group.replica.acceptor.voting:
                continue  # its running recovery covers it
            acceptor, prefix = group.replica.acceptor, group.replica.prefix
            self._ctx.wal.append(LogRecord(RecordKind.PROMISE, group.id, acceptor.promised, Slot(0), prefix))
            for slot, vote in acceptor.votes.items():
                if vote.value is not None:
                    record = LogRecord(RecordKind.ACCEPT, group.id, vote.ballot, slot, prefix, vote.value)
                    self._ctx.wal.append(record)
        self.persist(NodeRecord(0, incarnation))
        if memory:
            self.persist(NodeRecord(0, incarnation, memory=memory))

    def _accept(self, loss: str) -> None:
        """Vote despite a loss, because there is no peer to recover from and the operator has accepted it.

        The loss is logged and reported from now on. A recovery is logged after it, so later restarts are not in doubt.
        """
        self._doubted = ""
        self._ctx.note("loss-accepted", GroupId(0), loss)
        self.remember_accepted(loss)
        self.persist(NodeRecord(0, self._ctx.options.incarnation, accepted=loss))
        self._trust()
        self._rewrite_votes()

    def remember_accepted(self, loss: str) -> None:
        if loss not in self.given_up and len(self.given_up) < ACCEPTED_MAX:
            self.given_up.append(loss)
            self._ctx.count("losses_accepted")

    def tick(self, now: float) -> None:
        """Repeat unanswered requests, and finish the groups that have learned enough."""
        if self.state == VotingStatus.ASKING and now >= self._patience_until:
            certain = not self._unsure or (now >= self._standoff_until and self._form_majorities(self._latest_by))
            if certain and self._form_majorities(self._trusted_by):
                self._trust()
        if self.state == VotingStatus.ASKING and now >= self._ask_at:
            self._ask_at = now + REJOIN_RETRY_S
            for peer in self.peer_disks.of:
                self._recall(peer)
        self._finish_groups()
        if self._nonces and self.state != VotingStatus.ASKING and not self._beginnings and now >= self._rejoin_at:
            self._rejoin_at = now + REJOIN_RETRY_S
            self._release_memory_groups()  # a silent member may have been removed
            self._request_rejoins()
        if now >= self._reaffirm_at:
            self.reaffirm()

    def _nonce(self) -> int:
        return self._ctx.random.getrandbits(48) or 1

    def _request_rejoins(self) -> None:
        for peer in self.peer_disks.of:
            if peer not in self._peer_promises:
                self._recall(peer)
        for group, nonce in self._nonces.items():
            found = self._ctx.groups[group]
            if group not in self._targets and (found.wanted or not found.is_absent):
                above = max(self._promised(group), found.replica.acceptor.promised if found.is_absent else Ballot(0))
                for peer in self.peer_disks.of:
                    self._ctx.network.send(peer, Rejoin(group, nonce, above, found.is_absent and self.voting))

    def _promised(self, group: GroupId) -> Ballot:
        """Return the highest ballot that any peer had promised when this process asked."""
        return max(
            (reported[group] for reported in self._peer_promises.values() if group < len(reported)), default=Ballot(0)
        )

    def on_rejoined(self, sender: NodeId, message: Rejoined) -> None:
        if self.state == VotingStatus.ASKING or message.nonce != self._nonces.get(message.group):
            return
        absent = self._ctx.groups[message.group].is_absent
        if not absent:
            self.unsynced_votes.give_up(message.group)
        self._targets[message.group] = (message.ballot, message.slot)
        replica = self._ctx.groups[message.group].replica
        if replica.prefix < message.slot and not absent:
            replica.learner.request(sender, message.slot)
        self._finish_groups()

    def _above_old_promises(self, group: GroupId, ballot: Ballot) -> bool:
        """Return whether no promise of the lost disk can elect a leader above the fresh ballot; else request a new
        ballot.

        The race:

        1. A peer that took no part in the fresh ballot prepares a higher one. The lost disk's promise is in flight to
           it.
        2. This node votes in the fresh ballot, and a value is chosen.
        3. The peer counts that promise, and those of other nodes that have seen no vote.

        So the fresh ballot must be at least what each peer had promised, above all to itself, when this process asked.
        That holds automatically if the fresh ballot's majority needed all the other nodes. In a group where this node
        is not a voter, its promises never count.
        """
        found = self._ctx.groups[group]
        if found.is_absent and (found.announced is None or found.announced.ballot < ballot):
            return False  # the voters of that ballot are not known yet
        members = self._known_sets.members(group)
        others = members.others(self._ctx.options.node)
        if len(others) in (members.majority, len(members.nodes)):
            return True
        if any(peer not in self._peer_promises for peer in others):
            return False
        if ballot < self._promised(group):
            del self._targets[group]
            self._nonces[group] = self._nonce()
            return False
        return True

    def _finish_groups(self) -> None:
        if (not self._nonces and self.state == VotingStatus.VOTING) or self.state == VotingStatus.ASKING:
            return
        self._check_own_ballots()
        for group_id, (ballot, slot) in list(self._targets.items()):
            replica = self._ctx.groups[group_id].replica
            acceptor = replica.acceptor
            if not self._above_old_promises(group_id, ballot):
                continue
            if group_id in self._local_groups.absent:
                if acceptor.promised < ballot:
                    acceptor.promise(ballot, replica.prefix)
                continue
            first = Slot(replica.prefix + 1)
            if replica.prefix >= slot or (acceptor.lossy and acceptor.holds(ballot, first, slot)):
                if acceptor.promised < ballot:
                    acceptor.promise(ballot, replica.prefix)
                acceptor.voting, acceptor.lossy = True, 0
                del self._nonces[group_id], self._targets[group_id]
        self._finish_node()

    def _finish_node(self) -> None:
        """End the node's doubt once no affected group is left."""
        options, own = self._ctx.options, self._ctx.options.incarnation
        awaited = list(filter(self._is_awaited, list(self._nonces)))
        if self.state == VotingStatus.RECOVERING and all(map(options.is_memory, awaited)) and self._knows_all_groups():
            self._become(VotingStatus.VOTING)
            self._ctx.note("recovered", GroupId(0), "")
            self.persist(NodeRecord(0, own, recovering=False))
        if not any(map(options.is_memory, awaited)):
            self.unsynced_votes.finish()

    def _is_awaited(self, number: GroupId) -> bool:
        """Return whether a group in doubt must still recover. One hosted elsewhere recovers if it ever moves here."""
        group = self._ctx.groups[number]
        if not group.is_absent or self._snapshots.is_leaving(number):
            return True
        self.unsynced_votes.suspects.discard(number)
        heard = group.announced is not None or any(number in groups for groups in self._holds.values())
        if not heard or self._ctx.options.node in self._known_sets.members(number).bit:
            return True
        if not group.wanted and not self._snapshots.busy:  # and it is not about to be installed
            del self._nonces[number]
            self._targets.pop(number, None)
        return False

    def _knows_all_groups(self) -> bool:
        """Return whether `__meta` is confirmed current, so that this node knows all groups.

        This is needed because a founder assumes that it has never voted in a group that it learns of later.
        """
        if self._confirmed or not self._ctx.spread:
            return True
        if not self._confirming:
            self._confirming = True
            self._submitter.submit(
                META_GROUP, CommandKind.BARRIER, b"", self._confirm, timeout_s=CONFIRM_S, frees_space=True
            )
        return False

    def _confirm(self, outcome: Outcome) -> None:
        self._confirming, self._confirmed = False, not outcome.error

    def _check_own_ballots(self) -> None:
        """Accept this node's own ballot as the fresh one, if all members or a majority of the others promised it.

        Those nodes follow it, so they have nothing to teach it and no ballot of their own to report.
        """
        for group, nonce in self._nonces.items():
            tenure = self._ctx.groups[group].replica.tenure
            if tenure is not None and tenure.epoch_slot and tenure.doubt == nonce:
                self._targets[group] = (tenure.ballot, tenure.epoch_slot)

    def durable(self, record: LogRecord) -> None:
        """Process a NODE record that became durable. The last one of a recovery clears the folder's recovery flag."""
        found = _decode_node_record(record.payload)
        if found.peer != 0 or found.accepted or found.cut or found.emptied:
            return
        if found.recovering:
            self._beginnings = max(0, self._beginnings - 1)
            return
        if found.memory:
            self.unsynced_votes.durable(found)
            return
        self._doubted = ""
        if self.recovered is not None:
            self.recovered()

    def records(self) -> list[LogRecord]:
        """Return the disk records that a new segment must repeat, because older segments may be deleted.

        A doubt is repeated from before its start is durable until its end is. The absence of doubt is never written:
        after a hole that has not been noticed yet, it would be mistaken for the end of the doubt that the hole causes.
        """
        known = self.peer_disks.records()
        own = self._ctx.options.incarnation
        known += [NodeRecord(0, own, repeated=True, accepted=what) for what in self.given_up]
        if self._doubted:
            known.append(NodeRecord(0, own, recovering=True, repeated=True))
        known += self.unsynced_votes.records()
        return [log_record(record) for record in known]

    def persist(self, record: NodeRecord) -> None:
        self._ctx.wal.append(log_record(record))
