"""Checks of disk contents and replica state against the durable votes.

A restart must find every synced record, unless a recovery superseded it, a snapshot covers it, or the disk was damaged.
"""

from collections.abc import Sequence

import msgspec

from corgi.base.cluster.replica_sets import ReplicaSet
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.ports import FaultyRecord, LogRecord, RecordKind
from corgi.broker.recovery.node_records import NO_GROUP, NodeRecord
from corgi.core.paxos.messages import Rejoined
from corgi.lab.sim.checks.disk_memory import DiskMemory
from corgi.lab.sim.checks.findings import Findings, Focus, focus_of, show
from corgi.lab.sim.checks.messages import MessageChecks
from corgi.lab.sim.checks.observed import ObservedProcess
from corgi.lab.sim.checks.votes import Votes
from corgi.wire.messages import Produce, ProduceReply, WireMessage

_ACCEPT, _NODE, _PROMISE, _STATE = RecordKind.ACCEPT, RecordKind.NODE, RecordKind.PROMISE, RecordKind.STATE
_PROMISING = (_PROMISE, _ACCEPT, _STATE)
_CHOSEN_VALUES = (RecordKind.LEARNED, RecordKind.STORE)
_CHOSEN_SLOTS = (_STATE, RecordKind.LEARNED)

_decode_node_record = msgspec.msgpack.Decoder(NodeRecord).decode


class Ledger:
    """The checks' view of all disks and replicas in one run."""

    def __init__(self, findings: Findings, nodes: int, groups: int = 2**16, memory_groups: int = 2**16) -> None:
        """The ids of the ``memory_groups`` follow those of the first ``groups``."""
        self._memory = range(groups, groups + memory_groups)
        self.votes = Votes(nodes, findings)
        self.messages = MessageChecks(self._memory, self.votes, findings)
        # Memory groups that continued after a majority lost votes, with the first affected slot and the ballot that all
        # nodes promised. From that slot on, votes in lower ballots choose nothing.
        self.restarted: dict[GroupId, list[tuple[Slot, Ballot]]] = {}
        self.findings = findings
        self._tally = findings.tally
        self._judged = findings.tally.judged
        self._lossy_seen: set[tuple[GroupId, Ballot]] = set()
        self._digests: dict[tuple[GroupId, Slot], tuple[int, NodeId]] = {}
        self._taken: dict[tuple[NodeId, GroupId], list[Ballot]] = {}  # ballots granted to a recovering node

    # ---- disks

    def synced(self, node: NodeId, memory: DiskMemory, records: Sequence[LogRecord]) -> None:
        """Record that these records became durable on the node's disk, in this order."""
        for record in records:
            self._record(node, memory, record)
            self.messages.own_proposal(node, record)
            if record.kind in _CHOSEN_VALUES:
                self._judged["learned-unchosen"] += 1
                ballots = self.votes.slots.get((record.group, record.slot))
                if ballots is None or not ballots.chosen or ballots.value != record.payload:
                    self.findings.violate("learned-unchosen", f"node {node} learned {record}", focus_of(node, record))

    def recovered(
        self,
        node: NodeId,
        memory: DiskMemory,
        records: Sequence[LogRecord],
        *,
        holes: int,
        covered: Sequence[Slot] = (),
    ) -> bool:
        """Check the records that a restart read. Return True if promises or votes were lost in a hole.

        Unless there are ``holes``, every synced record must be among them, covered by a snapshot, or superseded by a
        later vote in its slot.
        """
        found = DiskMemory()
        for record in records:
            self._record(node, found, record, memory)
            self.messages.own_proposal(node, record)
        found.votes |= {vote for vote in memory.votes if covered and vote[1] <= covered[vote[0]]}
        highest = {(group, slot): ballot for group, slot, ballot in sorted(found.votes)}
        known = {
            (group, slot, ballot)
            for group, slot, ballot in memory.votes - found.votes
            if covered and (slot <= covered[group] or ballot < highest.get((group, slot), 0))
        }
        found.votes |= known
        # The end of a recovery, or an accepted loss, may have reached the disk without being reported.
        memory.votes -= (found.past & memory.superseded) | found.given_up
        if holes:
            memory.votes -= {vote for vote in memory.votes - found.votes if self._superseded(node, vote, found)}
        lost = holes > 0 and found.lacks(memory)
        if lost:
            self._tally.excuse("synced-record-lost", "damaged disk", len(memory.votes) + len(memory.promised))
            self.votes.forget_unheard(node, found)
            memory.promised, memory.written, memory.votes = {}, {}, set()
        self._tally.judge("synced-record-lost", len(memory.votes) + len(memory.promised))
        for group, ballot in sorted(memory.promised.items()):
            if found.promised.get(group, 0) < ballot:
                self.findings.violate(
                    "synced-record-lost",
                    f"node {node} group {group}: promise {show(ballot)} is gone",
                    Focus(node, group),
                )
        for group, slot, ballot in sorted(memory.votes - found.votes):
            text = f"node {node} group {group}: vote {show(ballot)} in {slot} is gone"
            self.findings.violate("synced-record-lost", text, Focus(node, group, slot))
        memory.marks = found.marks
        memory.known = found.known
        memory.promised = found.promised
        memory.sworn = {**memory.sworn, **found.sworn}
        memory.written = {**memory.written, **found.written}
        memory.votes = found.votes
        memory.faulty = found.faulty
        memory.superseded = found.superseded
        memory.past |= found.past
        memory.excused = set()
        return lost

    def lazily_lost(
        self, node: NodeId, memory: DiskMemory, records: Sequence[LogRecord], covered: Sequence[Slot]
    ) -> bool:
        """Return whether the records of a restart lack memory group votes that nothing has superseded."""
        found = DiskMemory()
        highest: dict[tuple[GroupId, Slot], Ballot] = {}
        for record in records:
            if record.kind in _PROMISING:
                group, ballot = record.group, record.ballot
                found.promised[group] = max(found.promised.get(group, Ballot(0)), ballot)
                if record.kind is RecordKind.ACCEPT:
                    highest[group, record.slot] = max(highest.get((group, record.slot), Ballot(0)), ballot)
        return any(
            group in self._memory
            and slot > (covered[group] if covered else 0)
            and ballot > highest.get((group, slot), 0)
            and not self._superseded(node, (group, slot, ballot), found)
            for group, slot, ballot in memory.votes
        )

    def power_lost(self, node: NodeId, memory: DiskMemory) -> None:
        """Forget the disk's memory group votes, which a power loss may have removed. Promises are kept."""
        for group in [group for group in memory.promised if group in self._memory]:
            memory.promised[group] = memory.sworn.get(group, Ballot(0))
            memory.written.pop(group, None)
        gone = {vote for vote in memory.votes if vote[0] in self._memory}
        memory.past |= gone
        memory.votes -= gone
        memory.superseded = {vote for vote in memory.superseded if vote[0] not in self._memory}
        self.votes.forget_unheard(node, memory, groups=self._memory)

    def restarted_with_loss(self, process: ObservedProcess, group: GroupId, first: Slot) -> None:
        """Record that a memory group continues although a majority may have lost votes.

        All nodes have promised the new leader. Values chosen from ``first`` on, which no node has applied, may be gone.
        """
        running = [other for node in process.cluster.members if (other := process.cluster.process_of(node)) is not None]
        running = [other for other in running if other.id in process.node.groups[group].replica.members.bit]
        first = Slot(max(first, 1 + max(other.node.groups[group].machine.applied for other in running)))
        self.votes.forget(group, first)
        for applied in [key for key in self._digests if key[0] == group and key[1] >= first]:
            del self._digests[applied]
        process.cluster.log_starts.forget(group, first)
        tenure = process.node.groups[group].replica.tenure
        if tenure is not None:
            self.restarted.setdefault(group, []).append((first, tenure.ballot))
            for node in tenure.lossy:
                self.messages.granted[(*process.peer_losses(node, group), group)] = tenure.ballot

    def _superseded(self, node: NodeId, vote: tuple[GroupId, Slot, Ballot], found: DiskMemory) -> bool:
        """Return whether the node has since recovered and promised a higher ballot, so that losing the vote is
        harmless.
        """
        group, _, ballot = vote
        promised = found.promised.get(group, 0)
        return any(ballot < granted <= promised for granted in self._taken.get((node, group), ()))

    def granted(self, node: NodeId, message: Rejoined) -> None:
        """Record that a recovering node received a fresh ballot."""
        self._taken.setdefault((node, message.group), []).append(message.ballot)

    def _record(self, node: NodeId, memory: DiskMemory, record: LogRecord, before: DiskMemory | None = None) -> None:
        """Add a record to ``memory``. ``before`` is the earlier view of the disk if a restart is rereading it."""
        kind, group, ballot = record.kind, record.group, record.ballot
        if kind is _NODE and group == NO_GROUP:
            self._node_record(memory, _decode_node_record(record.payload))
        _raise_to(memory.known, group, record.slot if kind in _CHOSEN_SLOTS else record.commit)
        if kind not in _PROMISING:
            return
        if kind is _ACCEPT:
            vote = (group, record.slot, ballot)
            memory.superseded.discard(vote)
            if not isinstance(record, FaultyRecord):
                memory.faulty.discard(vote)
            elif vote not in memory.votes:  # otherwise the earlier copy is still readable
                memory.faulty.add(vote)
            if vote in memory.votes:
                return  # copied forward to a newer segment
            memory.votes.add(vote)
            if not isinstance(record, FaultyRecord) and not (before is not None and self._given_up(vote)):
                self.votes.add(node, record)
            known = vote in memory.past and record.release is None  # only copied records have no release
            known |= before is not None and (vote in before.votes or vote in before.past)
            if known and memory.written.get(group, 0) > ballot:
                return  # copied forward, and its original segment was freed
        _raise_to(memory.promised, group, ballot)
        if kind is not _STATE:
            written = _raise_to(memory.written, group, ballot)
            self._judged["promise-went-back"] += 1
            if ballot < written:
                text = f"node {node}: {record} after a promise of {show(written)}"
                self.findings.violate("promise-went-back", text, focus_of(node, record))
        if kind is _PROMISE:
            _raise_to(memory.sworn, group, ballot)

    def _given_up(self, vote: tuple[GroupId, Slot, Ballot]) -> bool:
        """Return whether a restart with loss passed this vote, which no promise reported. It no longer counts."""
        group, slot, ballot = vote
        return any(slot >= first and ballot < promised for first, promised in self.restarted.get(group, ()))

    def _node_record(self, memory: DiskMemory, note: NodeRecord) -> None:
        for group, slot in note.cut:  # the operator accepts the loss of slots known chosen, and of damaged votes
            known = memory.known.get(group, Slot(0))
            later = {vote for vote in memory.votes if vote[0] == group and vote[1] > slot}
            lost = {vote for vote in later if vote[1] <= known or vote in memory.faulty}
            memory.known[group] = min(known, slot)
            memory.votes -= lost
            memory.faulty -= lost
            memory.given_up |= lost
            memory.past |= lost
        if note.accepted or note.cut or note.emptied:
            return
        if note.peer:
            if note.durable_to >= 0:
                memory.marks[NodeId(note.peer)] = note.durable_to
            return
        lazy = bool(note.memory)  # a recovery concerns either the memory groups or all others
        over = {vote for vote in memory.superseded if (vote[0] in self._memory) == lazy}
        if note.recovering and not note.repeated:
            memory.superseded -= over
            memory.superseded |= {vote for vote in memory.votes if (vote[0] in self._memory) == lazy}
        elif not note.recovering:
            memory.excused |= memory.votes & over
            memory.past |= memory.votes & over
            memory.votes -= over
            memory.superseded -= over
            memory.recoveries += not lazy

    # ---- replicas

    def turn_ended(self, process: ObservedProcess) -> None:
        """Compare the node's view of chosen slots with the durable votes."""
        seen, founded = process.seen, self.votes.founders
        for group in process.node.groups:  # after every turn, so it bypasses the replica's properties
            number, replica = group.id, group.replica
            if not group.is_serving:
                process.remote_until[number] = process.turns + 1
            tenure = replica.proposer.tenure
            if tenure is not None and tenure.lossy and (group.id, tenure.ballot) not in self._lossy_seen:
                self._lossy_seen.add((group.id, tenure.ballot))
                self.restarted_with_loss(process, group.id, Slot(min(tenure.flights, default=tenure.next_slot)))
            if tenure is not None and tenure.doubt:
                self._check_own_ballot(process, number, tenure.ballot)
            if group.founders and number not in founded:
                self._group_created(process, number, group.founders)
            prefix = replica.learner.prefix
            if prefix != seen[number] and (replica.votes or number not in self._memory):
                for slot in range(seen[number] + 1, prefix + 1):
                    ballots = self.votes.slots.get((number, Slot(slot)))
                    if ballots is None or not ballots.chosen:
                        text = f"node {process.id} takes slot {slot} of group {number} as chosen"
                        self.findings.violate("chosen-without-quorum", text, Focus(process.id, number, slot))
                self._judged["chosen-without-quorum"] += max(0, prefix - seen[number])
                seen[number] = prefix
                if prefix > self.votes.highest.get(number, 0):
                    self.votes.highest[number] = prefix
                self._compare(process, number, group.machine.applied, group.machine.digest)
                if group.machine.applied > prefix:
                    text = f"node {process.id} applied {group.machine.applied} of group {number}, chosen {prefix}"
                    self.findings.violate("chosen-without-quorum", text, Focus(process.id, number))

    def _check_own_ballot(self, process: ObservedProcess, group: GroupId, ballot: Ballot) -> None:
        """Let a recovering node vote from its own ballot on, if a majority of the others has promised it."""
        if len(self.messages.promisers.get((group, ballot), ())) >= process.node.groups[group].replica.members.majority:
            self.messages.granted.setdefault((*process.peer_losses(process.id, group), group), ballot)

    def _group_created(self, process: ObservedProcess, group: GroupId, founders: tuple[NodeId, ...]) -> None:
        """Register a new Paxos group, in which earlier disk losses do not matter."""
        self.votes.founders[group] = ReplicaSet(Slot(0), founders)
        for node in founders:
            self.messages.granted[(*process.peer_losses(node, group), group)] = Ballot(0)

    def _compare(self, process: ObservedProcess, group: GroupId, applied: Slot, digest: int) -> None:
        known = self._digests.setdefault((group, applied), (digest, process.id))
        self._judged["diverged"] += known[1] != process.id
        if known[0] != digest:
            text = f"group {group} after slot {applied}: node {process.id} differs from node {known[1]}"
            self.findings.violate("diverged", text, Focus(process.id, group, applied))

    # ---- clients

    def answered(self, process: ObservedProcess, request: WireMessage, reply: WireMessage, turn: int) -> None:
        """Check that a node has applied the appends that it confirms, unless it lacked their replica since ``turn``."""
        if not isinstance(request, Produce) or not isinstance(reply, ProduceReply) or request.acks != 2:
            return
        for (topic, partition, _), (error, offset, _) in zip(request.batches, reply.results, strict=True):
            if error == 0:
                groups = [one for one in process.node.groups if one.is_serving and process.remote_until[one.id] <= turn]
                found = (group.machine.partitions.get((topic, partition)) for group in groups)
                logs = [log for log in found if log is not None]
                if offset < 0 and any(log.settings.delays for log in logs):
                    self._tally.excuse("early-answer", "partly delayed batch")
                    continue
                ends = [log.end for log in logs]
                self._judged["early-answer"] += bool(ends)
                if ends and not any(0 <= offset < end for end in ends):  # no log: deleted in the same iteration
                    text = f"node {process.id} confirms {topic}/{partition}@{offset}, its end is {ends}"
                    self.findings.violate("early-answer", text, Focus(process.id))


def _raise_to[N: (Slot, Ballot)](highest: dict[GroupId, N], group: GroupId, value: N) -> N:
    """Raise the group's entry to at least ``value``, and return the entry."""
    known = highest.setdefault(group, value)
    if known >= value:
        return known
    highest[group] = value
    return value
