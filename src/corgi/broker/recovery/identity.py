"""May this node vote? Forgotten votes, wiped and old disks (rule 15, doubtful disks do not vote).

After every start a node asks its peers what they remember of it, and does not vote before enough of them found nothing
above what its disk holds: with itself a majority, after a moment's patience for the others. Beside the promises and
votes that reached them they remember how far its log was durable, which also covers what a leader voted for by itself.
About once a second they write down how far the other's log was durable: so a disk that is older than that is found out
even when they restart themselves before it comes back.

A node in doubt recovers group by group, as a story: (1) it asks the group's leader for a fresh ballot; (2) the leader
prepares anew with a majority that cannot include the asker, since that does not answer Prepare; (3) the leader tells
ballot and slot of its epoch record; (4) the asker learns everything up to that slot, promises that ballot, and votes
again. Any older ballot that the lost disk had promised needed a majority without the asker that overlaps the fresh
ballot's, so it cannot complete unnoticed.

Two nodes that start together may each know another disk of the other, and neither would ever vote. Each recovery has
votes in its fresh ballot from a majority without the asker. So where enough others know of no vote above those that a
disk holds, no later disk of that node has voted, and it need not wait.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import StrEnum

import msgspec

from corgi.base.command import CommandKind
from corgi.base.errors import CorgiError, check
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.ports import Hole, LogRecord, RecordKind
from corgi.broker.context import META_GROUP, NodeContext
from corgi.broker.membership.local_groups import LocalGroups
from corgi.broker.recovery.known_sets import KnownSets
from corgi.broker.recovery.node_records import NodeRecord, log_record
from corgi.broker.recovery.peer_disks import PeerDisks
from corgi.broker.recovery.replay import Replay
from corgi.broker.recovery.unsynced_votes import MemoryDoubt
from corgi.broker.replication.applier import Applier
from corgi.broker.replication.submitter import Submitter
from corgi.broker.storage.snapshots import Snapshotter
from corgi.broker.storage.values import Values
from corgi.paxos.messages import Recall, Rejoin, Rejoined, Remembered
from corgi.state.outcomes import Outcome

REJOIN_RETRY_S = 0.5
STANDOFF_S = 5.0  # for which peers that know another disk of this node have not found out whether theirs is the old one
RECALL_PATIENCE_S = 0.15  # how long a peer that has not answered yet may still object
ACCEPTED_MAX = 100  # accepted losses that are carried along in the log
CONFIRM_S = 2.0
REAFFIRM_RETRY_S = 1.0


class Standing(StrEnum):
    """What the votes of this node are worth."""

    ASKING = "asking"  # its peers are asked what they remember of it
    RECOVERING = "recovering"
    VOTING = "voting"


NEXT = {
    (Standing.ASKING, Standing.VOTING): "enough peers remember nothing that its disk does not hold",
    (Standing.ASKING, Standing.RECOVERING): "a peer remembers more, the log has a hole, or a recovery was interrupted",
    (Standing.RECOVERING, Standing.VOTING): "each group has learned all that it may have forgotten",
}  # docs/consensus.md has this table


class Identity:
    """Whether this node may vote; what it tells others about theirs is in ``witness``."""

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
        self.state = Standing.ASKING
        self.recovered: Callable[[], None] | None = None  # called once when a recovery is complete and durable
        self.unsynced_votes = MemoryDoubt(self, ctx, values, applier, snapshots, known_sets, local_groups, replay)
        self.peer_disks = peer_disks
        self._trusted_by: set[NodeId] = set()
        self._latest_by: set[NodeId] = set()  # those of them that know of no later vote
        self._unsure: set[NodeId] = set()  # peers that know another disk of this node, or have an old one themselves
        self._patience_until = self._standoff_until = float("inf")
        self._holds: dict[NodeId, set[int]] = {}  # the groups of those who were asked
        self._confirming = self._confirmed = False  # that this node knows of all groups in which it may have voted
        self._peer_promises: dict[NodeId, tuple[Ballot, ...]] = {}  # what peers had promised since this process began
        self._nonces: dict[GroupId, int] = {}  # of the groups that recover
        self._beginnings = 0  # of recoveries, on their way to the disk
        self._targets: dict[GroupId, tuple[Ballot, Slot]] = {}
        self._ask_at = self._rejoin_at = 0.0
        self._doubted = "the disk was replaced" if options.recovering else ""
        self.given_up: list[str] = []  # losses that the operator accepted, in this life and in earlier ones
        self._hole_behind = False  # of the log, behind the beginning of the last recovery
        self._reaffirm_at = float("inf")
        self._found: Recall  # by ``start``

    @property
    def _alone(self) -> bool:
        """Within the scan the options tell only what the configuration lists."""
        return len(self._ctx.options.members) == 1 and len(self._ctx.meta.nodes.view.nodes) <= 1

    @property
    def voting(self) -> bool:
        return self.state == Standing.VOTING

    def _become(self, standing: Standing) -> None:
        check((self.state, standing) in NEXT, f"a node that is {self.state} becomes {standing}")
        self.state = standing

    def recovers(self, group: GroupId) -> bool:
        """The group does not vote before it has recovered."""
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
        """A NODE record of the disk scan; of those on this node itself the last one holds. Raises "log-damaged"."""
        try:
            found = msgspec.msgpack.decode(record.payload, type=NodeRecord)
        except (msgspec.DecodeError, ValueError) as error:
            what = f"a record about nodes, at {record.position}, makes no sense: {error}"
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
        """Promises or votes may be lost here in the log. A recovery that began behind it has made up for them."""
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
        if self.state != Standing.VOTING:
            self._recall(peer)

    def _recall(self, peer: NodeId) -> None:
        self._ctx.network.send(peer, self._found)

    def _recall_of(self) -> Recall:
        """What the disk held at the start. Not what it holds later: what a node is told of chosen values while it asks
        makes its log longer, and a disk that has forgotten votes would look as if it had not."""
        marks = tuple(
            (
                group.id,
                group.replica.acceptor.promised_durable,
                max(group.replica.acceptor.highest, group.replica.prefix),
            )
            for group in self._local_groups.here
            if group.id not in self._nonces  # of those in doubt nothing is claimed
        )
        voted = tuple([group.replica.acceptor.highest_ballot for group in self._ctx.groups])
        return Recall(self._ctx.options.incarnation, marks, self._ctx.durable_to, voted)

    def on_remembered(self, sender: NodeId, message: Remembered) -> None:
        if len(message.promised) >= self._ctx.options.first_groups:
            self._peer_promises.setdefault(sender, message.promised)
        self._holds[sender] = set(range(max(len(message.sets), self._ctx.options.first_groups))) - set(message.absent)
        self._known_sets.learn(message.sets)
        self._heard_all()
        self._finish_groups()
        if self.state != Standing.ASKING:
            return
        if not message.trusted and not any(
            sender in self._known_sets.members(group).bit for group in self._own_groups()
        ):
            self._unsure.discard(sender)
            return  # it hears no heartbeats of this node, and may have missed a recovery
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

    def _heard_all(self) -> None:
        """What the lost disk had promised is known, as far as anybody knows it."""
        options = self._ctx.options
        members = [self._known_sets.members(group) for group in options.memory if group in self._nonces]
        needed = {peer for one in members if options.node in one.bit for peer in one.others(options.node)}
        if self.state != Standing.ASKING and needed <= self._peer_promises.keys():
            self.unsynced_votes.asked(self._nonces, self._peer_promises.values())

    def _own_groups(self) -> list[int]:
        """Those in which this node may vote when its disk is trusted, also if it has yet to hear of them."""
        ctx = self._ctx
        unknown = [
            g
            for g, reported in self._known_sets.reported.items()
            if g >= len(ctx.groups) and ctx.options.node in reported.nodes
        ]
        return [*(group.id for group in self._local_groups.here), *unknown]

    def _are_enough(self, peers: set[NodeId]) -> bool:
        """With this node they are a majority in each of its groups; only who holds a group counts there."""
        for group in self._own_groups():
            nodes = self._known_sets.members(group).nodes
            known = {self._ctx.options.node, *(peer for peer in peers if group in self._holds[peer])}
            if 2 * len(known.intersection(nodes)) <= len(nodes):
                return False
        return True

    def _trust(self) -> None:
        self._become(Standing.VOTING)
        self._set_voting(True)
        self.unsynced_votes.asked(self._nonces)

    def _set_voting(self, voting: bool) -> None:
        for group in self._ctx.groups:
            group.replica.acceptor.voting = voting and group.id not in self._nonces and not group.absent

    # -- recovering -----------------------------------------------------------------------------------------------

    def _doubt(self, reason: str, *, another: bool = False) -> None:
        """``another``: a peer knows another disk of this node."""
        self._become(Standing.RECOVERING)
        self._set_voting(False)
        self._doubted = reason
        self._ctx.note("recovering", GroupId(0), reason)
        self._ctx.count("recoveries")
        self._targets.clear()
        if another:
            self.unsynced_votes.replaced()
        self.unsynced_votes.doubt(reason)
        self.begin(self._ctx.options.durable, NodeRecord(0, self._ctx.options.incarnation, recovering=True))
        self._heard_all()

    def begin(self, groups: Iterable[int], record: NodeRecord) -> None:
        """These groups recover; that is durable before anybody is asked: the peers forget when they are."""
        for number in groups:
            self._nonces[GroupId(number)] = self._nonce()
            self._ctx.groups[number].replica.acceptor.voting = False
        self._begins(record)

    def added(self, number: GroupId) -> None:
        """A further group is known: a disk in doubt may have voted in it."""
        if self.state == Standing.RECOVERING:
            self._nonces[number] = self._nonce()
        self._ctx.groups[number].replica.acceptor.voting = self.voting

    def arrive(self, number: GroupId) -> None:
        """An absent group is to come: it recovers, since this node has forgotten whatever it voted for there."""
        if number not in self._nonces and self.state != Standing.ASKING:
            self._nonces[number] = self._nonce()
            self._rejoin_at = 0.0

    def fresh_ballot(self, number: GroupId) -> tuple[Ballot, Slot] | None:
        """Of an absent group that may come now: the ballot, durably promised, and the slot of its epoch record."""
        group, target = self._ctx.groups[number], self._targets.get(number)
        if target is None or self._snapshots.is_leaving(number) or not self._above_old_promises(number, target[0]):
            return None
        return target if group.replica.acceptor.promised_durable >= target[0] else None

    def left(self, number: GroupId) -> None:
        """The group was given up."""
        self._targets.pop(number, None)
        if number in self._nonces:
            self._nonces[number] = self._nonce()
        self.peer_disks.forget_group(number)

    def _begins(self, record: NodeRecord) -> None:
        self._beginnings += 1
        self.persist(record)

    def reaffirm(self) -> None:
        """Records in the log were lost while this node runs, which knows all that they told. It writes its promises and
        open votes once more, as a recovery behind the loss, so that no later restart is in doubt because of it.

        Not while the value of an open vote cannot be read: that one could not be written again, and a restart that
        cannot find it must be in doubt.
        """
        self._reaffirm_at = float("inf")
        if self.state != Standing.VOTING:
            return  # the recovery under way, or the peers, settle it
        every = [group.replica.acceptor for group in self._ctx.groups]
        acceptors = [acceptor for acceptor in every if acceptor.voting]  # others recover, which settles it
        if any(vote.value is None for acceptor in acceptors for vote in acceptor.votes.values()):
            self._reaffirm_at = self._ctx.clock.now() + REAFFIRM_RETRY_S
            self._ctx.wake_at(self._reaffirm_at)
            return
        self._write_again()

    def _write_again(self) -> None:
        """Promises and open votes, as a recovery."""
        self._ctx.count("reaffirmed")
        incarnation = self._ctx.options.incarnation
        self._begins(NodeRecord(0, incarnation, recovering=True))
        memory = self.unsynced_votes.certain
        if memory:
            self._begins(NodeRecord(0, incarnation, recovering=True, memory=memory))
        for group in self._ctx.groups:
            if not group.replica.acceptor.voting:
                continue  # its recovery under way settles it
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
        """There is nobody to recover from, and the operator has this node vote all the same. That is written down, and
        told from now on; as is, for later restarts, that behind it nothing is in doubt."""
        self._doubted = ""
        self._ctx.note("loss-accepted", GroupId(0), loss)
        self.remember_accepted(loss)
        self.persist(NodeRecord(0, self._ctx.options.incarnation, accepted=loss))
        self._trust()
        self._write_again()

    def remember_accepted(self, loss: str) -> None:
        if loss not in self.given_up and len(self.given_up) < ACCEPTED_MAX:
            self.given_up.append(loss)
            self._ctx.count("losses_accepted")

    def tick(self, now: float) -> None:
        """Ask again for what is missing, and finish groups that have learned enough."""
        if self.state == Standing.ASKING and now >= self._patience_until:
            certain = not self._unsure or (now >= self._standoff_until and self._are_enough(self._latest_by))
            if certain and self._are_enough(self._trusted_by):
                self._trust()
        if self.state == Standing.ASKING and now >= self._ask_at:
            self._ask_at = now + REJOIN_RETRY_S
            for peer in self.peer_disks.of:
                self._recall(peer)
        self._finish_groups()
        if self._nonces and self.state != Standing.ASKING and not self._beginnings and now >= self._rejoin_at:
            self._rejoin_at = now + REJOIN_RETRY_S
            self._ask_rejoins()
        if now >= self._reaffirm_at:
            self.reaffirm()

    def _nonce(self) -> int:
        return self._ctx.random.getrandbits(48) or 1

    def _ask_rejoins(self) -> None:
        for peer in self.peer_disks.of:
            if peer not in self._peer_promises:
                self._recall(peer)
        for group, nonce in self._nonces.items():
            found = self._ctx.groups[group]
            if group not in self._targets and (found.wanted or not found.absent):
                above = max(self._promised(group), found.replica.acceptor.promised if found.absent else Ballot(0))
                for peer in self.peer_disks.of:
                    self._ctx.network.send(peer, Rejoin(group, nonce, above, found.absent and self.voting))

    def _promised(self, group: GroupId) -> Ballot:
        """The highest ballot that a peer had promised when this process asked."""
        return max(
            (reported[group] for reported in self._peer_promises.values() if group < len(reported)), default=Ballot(0)
        )

    def on_rejoined(self, sender: NodeId, message: Rejoined) -> None:
        if self.state == Standing.ASKING or message.nonce != self._nonces.get(message.group):
            return
        absent = self._ctx.groups[message.group].absent
        if not absent:
            self.unsynced_votes.give_up(message.group)
        self._targets[message.group] = (message.ballot, message.slot)
        replica = self._ctx.groups[message.group].replica
        if replica.prefix < message.slot and not absent:
            replica.learner.ask(sender, message.slot)
        self._finish_groups()

    def _above_old_promises(self, group: GroupId, ballot: Ballot) -> bool:
        """No promise of the lost disk can elect anybody above the fresh ballot; if one might, another is asked for.

        (1) A peer that took no part in the fresh ballot prepares a higher one; the promise that the lost disk gave is
        on its way to it. (2) This node votes in the fresh ballot, and a value is chosen. (3) The peer counts that
        promise, and others who have heard of no vote. So the fresh ballot must be above what each peer has promised,
        itself before all, when asked by this process. If all the others made the majority for it, it is. Where this
        node does not vote, nobody counts what it has promised.
        """
        found = self._ctx.groups[group]
        if found.absent and (found.announced is None or found.announced.ballot < ballot):
            return False  # who votes in that ballot is not known yet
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
        if (not self._nonces and self.state == Standing.VOTING) or self.state == Standing.ASKING:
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
        """A doubt ends when no group is left that it concerns."""
        options, own = self._ctx.options, self._ctx.options.incarnation
        awaited = list(filter(self._is_awaited, list(self._nonces)))
        if self.state == Standing.RECOVERING and all(map(options.is_memory, awaited)) and self._knows_all_groups():
            self._become(Standing.VOTING)
            self._ctx.note("recovered", GroupId(0), "")
            self.persist(NodeRecord(0, own, recovering=False))
        if not any(map(options.is_memory, awaited)):
            self.unsynced_votes.finish()

    def _is_awaited(self, number: GroupId) -> bool:
        """Whether a group in doubt has yet to recover. One that lies elsewhere does so if it ever comes."""
        group = self._ctx.groups[number]
        if not group.absent or self._snapshots.is_leaving(number):
            return True
        self.unsynced_votes.suspects.discard(number)
        heard = group.announced is not None or any(number in groups for groups in self._holds.values())
        if not heard or self._ctx.options.node in self._known_sets.members(number).bit:
            return True
        if not group.wanted and not self._snapshots.busy:  # nor is it about to be installed
            del self._nonces[number]
            self._targets.pop(number, None)
        return False

    def _knows_all_groups(self) -> bool:
        """Of a group that it hears of later, a founder takes for granted that it has never voted there."""
        if self._confirmed or not self._ctx.spread:
            return True
        if not self._confirming:
            self._confirming = True
            self._submitter.submit(
                META_GROUP, CommandKind.BARRIER, b"", self._confirm, timeout_s=CONFIRM_S, makes_room=True
            )
        return False

    def _confirm(self, outcome: Outcome) -> None:
        self._confirming, self._confirmed = False, not outcome.error

    def _check_own_ballots(self) -> None:
        """A ballot of this node, promised by all or by a majority besides it, leaves it nothing to learn from others:
        they follow it, and lead in no ballot of which they could tell."""
        for group, nonce in self._nonces.items():
            tenure = self._ctx.groups[group].replica.tenure
            if tenure is not None and tenure.epoch_slot and tenure.doubt == nonce:
                self._targets[group] = (tenure.ballot, tenure.epoch_slot)

    def durable(self, record: LogRecord) -> None:
        """A NODE record is on disk; the last one of a recovery lets the folder forget its doubt."""
        found = msgspec.msgpack.decode(record.payload, type=NodeRecord)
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
        """What the log knows of disks, for the start of a new segment: older ones may be freed.

        A doubt is told from before it is durable until its end is. That there is none is not told: behind a hole in the
        log that nobody has noticed yet, it would be taken for the end of the doubt that comes of it.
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
