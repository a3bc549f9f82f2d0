"""Recovery of memory groups, whose votes are acknowledged once written, before they are synced.

A killed process forgets nothing, because its writes are read back. A power loss may lose votes. After one, or when the
log has lost lazy records, only the memory groups are in doubt. They recover as after a lost disk (rule 24, votes that
were not synced); ``Identity`` drives both. That needs a majority that is not in doubt. Without one, the groups stall
until the operator accepts the loss on every node in doubt. They then continue in a way that never makes a replica undo
anything it has applied:

1. A node in doubt falls back to what it has applied, and answers Prepare with a flag that it may have forgotten votes.
   It may also have forgotten promises, so it first asks every member for theirs, and takes part only above them.
2. Such promises count only if all members have promised. The highest prefix and the votes among them are then
   everything that any node knows.
3. A node that has everything up to the epoch record of that ballot is no longer in doubt.

Invariant: whether a doubt has ended is recorded in the log after its cause or, for a power loss, in the data folder.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, Slot
from corgi.base.ports import Hole
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.paxos_groups.values import Values
from corgi.broker.recovery.node_records import NodeRecord
from corgi.broker.recovery.replay import Replay
from corgi.broker.replication.applier import Applier
from corgi.broker.storage.snapshots import Snapshotter

A_HOLE = "-"  # the name of a loss found in the log; the data folder names each power loss


class Recovery(Protocol):
    """The part of ``identity.Identity`` that runs the recovery of memory groups."""

    @property
    def state(self) -> str: ...

    def begin(self, groups: Iterable[int], record: NodeRecord, /) -> None: ...

    def persist(self, record: NodeRecord) -> None: ...

    def remember_accepted(self, loss: str) -> None: ...


class MemoryDoubt:
    """Whether the memory groups are in doubt, and why."""

    def __init__(
        self,
        identity: Recovery,
        ctx: NodeContext,
        values: Values,
        applier: Applier,
        snapshots: Snapshotter,
        local_groups: LocalGroups,
        replay: Replay,
    ) -> None:
        options = ctx.options
        self._identity = identity
        self._ctx = ctx
        self._values = values
        self._applier = applier
        self._snapshots = snapshots
        self._local_groups = local_groups
        self._replay = replay
        self._groups = options.memory
        self._lost = options.memory_lost
        self._recovered = False  # the log shows that the groups have recovered from that loss
        self._hole_behind = False  # the log has a hole after the start of the last recovery
        self._active = False  # they are recovering
        self.suspects: set[GroupId] = set()  # groups whose contents must be discarded
        self._accepted = False  # this process has recorded the accepted loss
        self.reason = ""
        self.recovered: Callable[[], None] | None = None  # called when a recovery is complete and durable

    # -- startup scan --------------------------------------------------------------------------------------------------

    def recover(self, record: NodeRecord, position: int) -> None:
        """Process a record about the memory groups from the scan. Raises CorgiError "log-damaged"."""
        void_before = self._snapshots.void_before
        if record.cut:
            for group, slot in record.cut:
                if position >= void_before[group]:
                    self._cut(group, slot)
        elif record.emptied:
            for group in dict.fromkeys(group for group, _ in record.emptied):
                self.suspects.discard(group)
                if position >= void_before[group]:
                    self._discard_earlier_records(group, [slot for other, slot in record.emptied if other == group])
        elif record.recovering:
            self.reason = self.reason or "a recovery was interrupted"
            self._hole_behind &= record.repeated
            if record.another:
                self.suspects.update(self._groups)
        elif not self._hole_behind:
            self.reason = ""
            self.suspects.clear()
            self._recovered = self._recovered or record.memory == self._lost

    def recover_hole(self, hole: Hole) -> None:
        """Process a hole in the log, which may have held votes."""
        if not self._groups:
            return
        self._hole_behind = True
        where = f"segment {hole.segment:016x} at offset {hole.start}"
        if hole.lazy:
            self._ctx.count("lazy_holes")
            for group in self._groups:
                self._ctx.groups[group].replica.learner.recover_hole()
        self.reason = f"the log is damaged in {where}: {hole.what}"

    @property
    def certain(self) -> str:
        """A_HOLE if there are memory groups and they are not in doubt, otherwise ""."""
        return A_HOLE if self._groups and not self._active else ""

    @property
    def bars(self) -> bool:
        """Whether a recovery keeps this node from leading a memory group, since it does not even answer Prepare
        in it."""
        if not self._active:
            return False
        groups = (self._ctx.groups[group] for group in self._groups)
        return not all(group.is_absent or group.replica.acceptor.answers for group in groups)

    @property
    def reserved(self) -> bool:
        """Whether ``may_share`` may be False for some group."""
        return self._identity.state == "asking" or bool(self.suspects)

    def may_share(self, group: GroupId) -> bool:
        """Return whether this node's state of the group may be shown to peers.

        In a memory group, a disk that returns may contain slots that the others gave up in its absence.
        """
        fit = self._identity.state != "asking" and group not in self.suspects
        return fit or group not in self._groups or group in self._local_groups.absent

    # -- recovering -----------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start a recovery if the scan or the data folder shows a loss."""
        if self._lost and not self._recovered:
            self.reason = "the computer lost its power"
        elif self._lost and self.recovered is not None:
            self.recovered()
        if not self.reason:
            return
        if self._groups and self._ctx.options.accept_lost_memory:
            self._accept()
        self.doubt(self.reason)

    def doubt(self, reason: str) -> None:
        """Start recovering the memory groups."""
        if not self._groups or self._active:
            return
        self._active = True
        self.reason = reason
        if self._ctx.options.accept_lost_memory and not self._accepted:
            self._record_accepted()
        self._ctx.note("memory-in-doubt", self._groups[0], reason)
        self._ctx.count("memory_recoveries")
        self._identity.begin(self._groups, self._begun())

    def replaced(self) -> None:
        """Handle a peer's report that it remembers another disk of this node.

        An operator may have let that disk continue without this one's contents, so the memory groups here may hold
        values that were never chosen. They are hidden from peers. They are discarded only once the others are known to
        do without them, because it may be the peer that is out of date.
        """
        self.suspects.update(self._groups)
        if self._active:
            self._identity.begin(self._groups, self._begun())

    def give_up(self, number: GroupId) -> None:
        """Reset a suspect group to an empty state before it recovers."""
        if number not in self.suspects:
            return
        self.suspects.discard(number)
        ctx = self._ctx
        group = ctx.groups[number]
        void = tuple([(number, slot) for slot in self._snapshots.begin_from_nothing(group)])
        self._replay.overtaken(group)
        self._applier.state_replaced(group)
        ctx.count("memory_emptied")
        ctx.note("memory-emptied", number, "a peer remembers another disk of this node")
        self._identity.persist(NodeRecord(0, ctx.options.incarnation, memory=A_HOLE, emptied=void))

    def _begun(self, *, repeated: bool = False) -> NodeRecord:
        own, name = self._ctx.options.incarnation, self._lost or A_HOLE
        another = bool(self.suspects)
        return NodeRecord(0, own, recovering=True, repeated=repeated, memory=name, another=another)

    def take_part(self, number: GroupId, nonce: int, floor: Ballot) -> None:
        """If the operator has accepted the loss, take part in a group as a voter that may have forgotten votes.

        Even a trusted disk may lack promises, if only its durable groups have recovered since it was replaced.
        ``floor`` is the highest ballot that another member had promised when this process asked. The lost disk cannot
        have voted in a higher one, or promised one that could still win, because a proposer promises its own ballot
        first. Ballots that start now are higher.
        """
        group = self._ctx.groups[number]
        if not self._active or not self._ctx.options.accept_lost_memory or group.replica.acceptor.lossy:
            return
        if number in self._local_groups.absent:  # a member that lost its disk has no leader to ask
            if self._snapshots.is_leaving(number):
                return
            self._local_groups.set_absent(group, absent=False)
            self.suspects.add(number)
        self.give_up(number)
        group.replica.acceptor.lossy, group.replica.acceptor.floor = nonce, floor
        group.replica.proposer.saw(floor)

    def _accept(self) -> None:
        """Discard the slots that the scan did not apply, and log that first, so that later scans do the same."""
        self._record_accepted()
        cut = tuple([(group, self._ctx.groups[group].machine.applied) for group in self._groups])
        for group, slot in cut:
            self._cut(group, slot)
        own = self._ctx.options.incarnation
        self._identity.persist(NodeRecord(0, own, memory=self._lost or A_HOLE, cut=cut))

    def _record_accepted(self) -> None:
        """Log the loss that the operator accepted, and report it from now on."""
        self._accepted = True
        loss = f"votes of the memory groups: {self.reason} ({self._lost or A_HOLE})"
        self._ctx.note("loss-accepted", self._groups[0], loss)
        self._identity.remember_accepted(loss)
        self._identity.persist(NodeRecord(0, self._ctx.options.incarnation, accepted=loss))

    def used(self, group: GroupId, first: Slot) -> None:
        """Log that a group has continued with the remaining votes."""
        self._ctx.count("lossy_restarts")
        self._ctx.note("lossy-restart", group, f"from slot {first}; values chosen in or after that slot may be lost")

    def finish(self) -> None:
        """End the recovery, now that all memory groups have recovered."""
        if self._active:
            self._active = False
            self._ctx.note("memory-recovered", self._groups[0], self.reason)
            own = self._ctx.options.incarnation
            self._identity.persist(NodeRecord(0, own, memory=self._lost or A_HOLE))

    def durable(self, record: NodeRecord) -> None:
        """Clear the doubt, now that the end of the recovery is durable."""
        self.reason = ""
        self._lost = ""
        if self.recovered is not None:
            self.recovered()

    def records(self) -> list[NodeRecord]:
        """Return the records that a new segment must repeat."""
        if not self.reason or not self._groups:
            return []
        return [self._begun(repeated=True)]

    def _cut(self, number: GroupId, slot: Slot) -> None:
        """Forget the chosen slots after ``slot``, because some of them are lost."""
        ctx = self._ctx
        group, covered = ctx.groups[number], self._values.covered[number]
        if covered > slot:  # a snapshot was taken since; discard what the log had after it too
            slot = covered
        elif group.machine.applied > slot:
            what = f"group {number}: slots after {slot} are readable again, although their loss was accepted"
            raise CorgiError("log-damaged", what)
        group.replica.learner.cut(slot)
        self._values.cut(number, slot)
        if group.machine.applied > slot:
            self._snapshots.restore_again(number)

    def _discard_earlier_records(self, number: GroupId, void: Sequence[Slot]) -> None:
        """During the scan, discard the group's earlier records. A snapshot taken after the reset stays valid."""
        name = self._snapshots.durable[number]
        if name is None or name.slot in void:
            self._ctx.groups[number].set_absent(absent=False)
            self._snapshots.begin_from_nothing(self._ctx.groups[number])
        else:
            group = self._ctx.groups[number]
            group.replica.learner.cut(name.slot)
            group.replica.acceptor.forget_votes()
            self._values.cut(number, name.slot)
            self._snapshots.restore_again(number)
