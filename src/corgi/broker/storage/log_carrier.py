"""Carrying the log of a stopped Paxos group forward, so that it does not keep the other groups' old segments.

A stopped group takes no snapshot, so a startup scan needs its records since the last one. They are written again:

1. The group's records in new segments stop counting the slots after the snapshot, because a scan rejects a prefix
   that comes before the values.
2. In such a segment, the chosen values after the snapshot are written again, in order.
3. So are the open votes, and the snapshot's values that may have moved since it was taken.
4. The snapshot is renamed, so that a scan begins at that segment.

Any other record of the group counts those slots as chosen, so the round is then abandoned. That happens only while
other replicas are working, and their snapshot soon replaces the stopped state. No record is of a new kind.

Invariant: the snapshot is renamed only when a scan from its new first segment finds all that the old one found.
"""

from collections.abc import Generator, Iterable, Iterator

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, Position, Slot
from corgi.base.limits import MIB
from corgi.base.ports import LogRecord, RecordKind, SnapshotName
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.values import Values
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.storage.snapshots import Snapshotter
from corgi.core.state.machine import Machine

BATCH_BYTES = 2 * MIB  # copied in one step
BATCH_VALUES = 512
REST_FACTOR = 2  # the log grows by this many times the size of a copy before the next one

type Steps = Generator[None, None, bool]  # returns whether it has succeeded


class LogCarrier:
    """Runs one round at a time for each stopped group."""

    def __init__(self, ctx: NodeContext, disk_space: DiskSpace, values: Values, snapshots: Snapshotter) -> None:
        self._ctx = ctx
        self._disk_space = disk_space
        self._values = values
        self._snapshots = snapshots
        self._rounds: dict[GroupId, Generator[None]] = {}
        self._next_segment: dict[GroupId, int] = {}  # no round starts before the log has reached it

    def advance(self, group: Group) -> None:
        """Take the next step of the group's round, or start one if that would release segments."""
        if group.id in self._rounds:
            if next(self._rounds[group.id], False) is False:
                del self._rounds[group.id]
            return
        snapshots = self._snapshots
        old_end = snapshots.first_segment(group.id) + self._ctx.options.snapshot_segments
        is_due = self._ctx.wal.segment >= max(old_end, self._next_segment.get(group.id, 0))
        if not is_due or not snapshots.possible or snapshots.busy:
            return
        name = snapshots.durable[group.id]
        if name is not None:
            self._rounds[group.id] = self._round(group, name)
        elif snapshots.may_write:  # the state before the first slot is known, and a snapshot of it can be renamed
            snapshots.keep(group, Machine(group.id, self._ctx.options.first_groups), iter(()), lambda: None)

    def forget(self, group: Group) -> None:
        """End the round of a group that runs again."""
        self._next_segment.pop(group.id, None)
        if (running := self._rounds.pop(group.id, None)) is not None:
            running.close()

    def _round(self, group: Group, name: SnapshotName) -> Generator[None]:
        wal, learner = self._ctx.wal, group.replica.learner
        prefix = learner.prefix
        recorded = learner.recorded
        learner.recorded = name.slot
        first = wal.segment + 2  # the first records of the next segment may have been made already
        try:
            while wal.synced_position <= self._start_of(first):
                yield
            chosen = map(Slot, range(name.slot + 1, prefix + 1))
            copied = yield from self._copy(group, RecordKind.LEARNED, chosen, first)
            undisturbed = (learner.recorded, learner.prefix) == (name.slot, prefix)
        finally:
            learner.recorded = max(learner.recorded, recorded)
        if copied and undisturbed:
            yield from self._finish(group, name, first)
        self._next_segment[group.id] = wal.segment + REST_FACTOR * (wal.segment - first)

    def _finish(self, group: Group, name: SnapshotName, first: int) -> Iterator[None]:
        """Copy the open votes and the snapshot's recent values, and rename the snapshot."""
        snapshots = self._snapshots
        while snapshots.durable[group.id] == name:
            recent = group.slots.live_within(self._start_of(name.first_segment), self._start_of(first))
            if covered := list(filter(None, recent)):
                if not (yield from self._copy(group, RecordKind.STORE, covered, first)):
                    return
            elif snapshots.busy or snapshots.first_needed(group, group.replica.prefix) < first:
                yield
            else:
                self._ctx.count("stopped_logs_carried")
                snapshots.anchor(name, first)
                return

    def _copy(self, group: Group, kind: RecordKind, slots: Iterable[Slot], first: int) -> Steps:
        """Write these values again, and wait until they are durable. Fail if one is damaged or was written already."""
        start = self._start_of(first)
        for batch in self._batches(group, slots):
            arrived: list[list[Buffer | CorgiError]] = []
            self._values.read_many(group.id, batch, arrived.append)
            while not arrived or not self._disk_space.for_copies():
                yield
            values = [value for value in arrived[0] if not isinstance(value, CorgiError)]
            rewritten = any(group.slots.position(slot) >= start for slot in batch)
            if len(values) < len(batch) or self._values.faulty[group.id] or rewritten:
                return False
            for slot, value in zip(batch, values, strict=True):
                self._ctx.wal.append(LogRecord(kind, group.id, Ballot(0), slot, Slot(0), value))
            while 0 <= group.slots.position(batch[-1]) < start:
                yield
            if any(group.slots.position(slot) < start for slot in batch):
                return False
        return True

    @staticmethod
    def _batches(group: Group, slots: Iterable[Slot]) -> Iterator[list[Slot]]:
        batch: list[Slot] = []
        size = 0
        for slot in slots:
            batch.append(slot)
            size += group.slots.length(slot)
            if size >= BATCH_BYTES or len(batch) >= BATCH_VALUES:
                yield batch
                batch = []
                size = 0
        if batch:
            yield batch

    def _start_of(self, segment: int) -> Position:
        return Position(segment * self._values.space.segment_bytes)
