"""The events of a node's write-ahead log: records that are read at startup, written or synced, and a full disk."""

from collections.abc import Callable, Sequence

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId
from corgi.base.limits import GROUPS_MAX
from corgi.base.ports import FaultyRecord, Hole, LogRecord, RecordKind
from corgi.broker.election.heartbeats import Heartbeats
from corgi.broker.membership.meta_sync import OF_NODES, MetaSync
from corgi.broker.membership.promised_copies import OF_COPIES, PromisedCopies
from corgi.broker.node.iteration import Iteration
from corgi.broker.node.maintenance import Maintenance
from corgi.broker.node.parts import MembershipParts
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.values import Values
from corgi.broker.recovery.identity import Identity
from corgi.broker.replication.rounds import Rounds
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.storage.snapshots import Snapshotter
from corgi.core.paxos.messages import Accepted


class LogEvents:
    """Passes each record to the part that wrote it."""

    def __init__(
        self,
        ctx: NodeContext,
        disk_space: DiskSpace,
        values: Values,
        rounds: Rounds,
        snapshots: Snapshotter,
        identity: Identity,
        membership: MembershipParts,
        heartbeats: Heartbeats,
        maintenance: Maintenance,
        iteration: Iteration,
        add_groups: Callable[[int], None],
    ) -> None:
        self._ctx = ctx
        self._disk_space = disk_space
        self._values = values
        self._rounds = rounds
        self._snapshots = snapshots
        self._identity = identity
        self._membership = membership
        self._heartbeats = heartbeats
        self._maintenance = maintenance
        self._iteration = iteration
        self._add_groups = add_groups
        self._written_to = 0  # position of the last record written for a memory group

    def recover(self, record: LogRecord | Hole) -> None:
        """Process a record of the startup scan. Raises CorgiError "log-damaged"."""
        groups = self._ctx.groups
        if isinstance(record, Hole):
            self._identity.recover_hole(record)
            return
        if isinstance(record, FaultyRecord):
            self._ctx.count("damaged_records")
        if record.kind is RecordKind.NODE:
            self._writer_of(record).recover(record)
        elif record.kind is not RecordKind.CLOSE:
            self._ctx.durable_to = max(self._ctx.durable_to, record.position)
            if len(groups) <= record.group < GROUPS_MAX and self._ctx.options.level > levels.FIRST:
                self._add_groups(record.group + 1)
            if not 0 <= record.group < len(groups):
                what = f"the log refers to Paxos group {record.group}, but this node has only {len(groups)}"
                raise CorgiError("log-damaged", what)
            if groups[record.group].is_absent or 0 <= record.position < self._snapshots.void_before[record.group]:
                groups[record.group].replica.recover_promise(record)
                return
            if record.kind is RecordKind.STORE:
                self._maintenance.stored(record)
                return
            if self._values.placed(record):
                self._snapshots.moved(record.group)
            groups[record.group].replica.recover(record)

    def group_states(self) -> list[LogRecord]:
        """Return the records that a new WAL segment starts with: each group's state, and what is known about disks."""
        states = [group.replica.state_record() for group in self._ctx.groups]
        return [
            *states,
            *self._identity.records(),
            *self._membership.meta_sync.records(),
            *self._membership.promised_copies.records(),
        ]

    def synced(self, records: Sequence[LogRecord]) -> bool:
        """Send the replies and count the votes of these records, which are durable along with all earlier ones.

        Return whether ``flush`` is needed.
        """
        self._ctx.durable_to = max(self._ctx.durable_to, self._written_to)
        news = not records
        if len(records) > 1:
            self._rounds.open()
        for record in records:
            news = news or record.kind is not RecordKind.ACCEPT
            if record.kind is RecordKind.NODE:
                self._writer_of(record).durable(record)
                continue
            self._ctx.durable_to = max(self._ctx.durable_to, record.position)
            if record.kind is RecordKind.STORE:
                self._heartbeats.active()
                self._maintenance.stored(record)
                continue
            self._record_written(record)
        if len(records) > 1:
            self._rounds.close()
        if self._disk_space.full and self._disk_space.admitted != self._heartbeats.admitted:
            self._heartbeats.soon(0.0)  # the leaders must stop before this node refuses their values
            news = True
        return news or self._iteration.vote_needs_flush()

    def written(self, records: Sequence[LogRecord]) -> None:
        """Count these lazy records, which are written but not synced. That is enough for votes in memory groups."""
        self._rounds.open()
        for record in records:
            self._written_to = record.position
            self._record_written(record)
        self._rounds.close()

    def full(self, full: bool) -> None:
        """Record whether the disk is too full for the next segment."""
        self._disk_space.set_full(full)
        self._heartbeats.soon(0.0)
        self._ctx.note("disk-full" if full else "disk-has-room", GroupId(0))

    def _record_written(self, record: LogRecord) -> None:
        if record.group in self._snapshots.unmarked:
            self._ctx.groups[record.group].replica.acceptor.durable(record)
            return  # it was written before the group was dropped
        if self._values.placed(record):
            self._snapshots.moved(record.group)
        if record.release is not None:
            leader, vote = record.release
            assert type(vote) is Accepted
            self._rounds.send_vote(leader, vote, len(record.payload), is_urgent=not record.unhurried)
        self._ctx.groups[record.group].replica.durable(record)

    def _writer_of(self, record: LogRecord) -> Identity | MetaSync | PromisedCopies:
        """Return the part that a NODE record belongs to."""
        if record.group == OF_NODES:
            return self._membership.meta_sync
        return self._membership.promised_copies if record.group == OF_COPIES else self._identity
