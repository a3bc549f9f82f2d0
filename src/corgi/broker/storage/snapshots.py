"""Snapshots of group state: when they are taken, how they are written, and how a node starts from them.

Taking a snapshot:

1. The log has grown by enough segments since the group's last snapshot.
2. The state at the applied slot is captured and written piece by piece, across event loop iterations. Every record for
   a later slot is in the current segment or after it, except for open votes, which determine the segment at which a
   scan must start.
3. Once every value that the state refers to is on disk, their positions and checksums are written.
4. The snapshot is made durable, and counts from then on.

If a group has not changed, its snapshot is only renamed to a later first segment. Open votes that would pin old
segments are written again.

Invariant: a scan from a durable snapshot's first segment finds every vote above the snapshot's slot.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import islice

from corgi.base import levels
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError, check
from corgi.base.ids import Ballot, GroupId, Position, Slot
from corgi.base.levels import Level
from corgi.base.limits import GROUPS_MAX, KIB, MIB
from corgi.base.ports import LogRecord, RecordKind, SnapshotName, Snapshots
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.values import Values
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.storage.restart_work import RestartWork
from corgi.core.log.slots import Run
from corgi.core.log.snapshot import (
    HOLDING,
    SLOTS,
    decode_header,
    decode_holding,
    decode_run,
    encode_end,
    encode_header,
    encode_holding,
    encode_run,
    encode_section,
    read_sections,
    storable,
)  # fmt: skip
from corgi.core.state.machine import Machine
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_restore import Restorer

PIECE_BYTES = 512 * KIB  # per write; limits the time spent in one iteration
PIECE_SECTIONS = 64
BYTES_S = 8 * MIB  # average write rate of the snapshots taken only to keep restarts short
RETRY_S = 5.0  # delay after a failed snapshot


class _SnapshotWrite:
    """A snapshot that is being written. ``done`` is called when it is durable."""

    __slots__ = ("capture", "committing", "done", "name", "pieces", "size", "waiting", "work")

    def __init__(
        self,
        name: SnapshotName,
        capture: Capture,
        pieces: Iterator[list[Buffer] | None],
        work: int,
        done: Callable[[], None] = lambda: None,
    ) -> None:
        self.name = name
        self.capture = capture
        self.pieces = pieces
        self.done = done
        self.size = 0
        self.work = work
        self.waiting = False
        self.committing = False


class Snapshotter:
    """Takes snapshots of all groups, one at a time. Without a port it takes none."""

    def __init__(
        self,
        ctx: NodeContext,
        disk_space: DiskSpace,
        values: Values,
        forget_applies: Callable[[GroupId], None],
        add_groups: Callable[[int], None],
        port: Snapshots | None,
        work: RestartWork,
    ) -> None:
        self._ctx = ctx
        self._disk_space = disk_space
        self._values = values
        self._forget_applies = forget_applies
        self._add_groups = add_groups
        self._port = port
        groups = ctx.options.all_groups
        self.durable: list[SnapshotName | None] = [None] * groups
        self.sizes = [0] * groups  # bytes of the durable snapshots
        self.taken_at = [ctx.clock.now()] * groups
        self.void_before = [Position(0)] * groups  # where each group was dropped; earlier records are void
        self.unmarked: set[GroupId] = set()  # dropped groups whose last records may not be durable yet
        self._demanded: set[GroupId] = set()
        # groups without a snapshot, and the segment at which their records start
        self._unknown_from: dict[GroupId, int] = {}
        self._scan_from = 0  # set only during the startup scan
        self.work = work
        self._spares_until = 0.0  # no snapshot is taken for the sake of restart time before this
        self._moved = [False] * groups  # values were moved since the durable snapshot was started
        self._moved_now = [False] * groups  # the same for the snapshot being written
        self.taking: _SnapshotWrite | None = None
        self._anchoring = False
        self._copied: dict[tuple[GroupId, Slot], tuple[Ballot, int]] = {}  # rewritten votes, with their new segment
        self.due: list[Group] = []  # groups to snapshot, the most urgent first
        self._retry_at = 0.0
        self._nothing_due_in: object = None  # the situation in which ``schedule`` last found nothing due
        self._content: Callable[[SnapshotName], memoryview] | None = None  # reads snapshots during the startup scan
        self.on_reset: Callable[[Group], None] = lambda _: None  # called when a group starts again from an empty state

    @property
    def has_work(self) -> bool:
        """Whether a snapshot is demanded or is being stored, or a full disk needs segments to be freed."""
        return bool(self._demanded or self.due or self.taking or self._anchoring or self._disk_space.full)

    @property
    def possible(self) -> bool:
        return self._port is not None

    def add_group(self, number: GroupId) -> None:
        """Add a group. Until it has a snapshot, the other snapshots make the scan start before its records."""
        self.durable.append(None)
        self.sizes.append(0)
        self.taken_at.append(self._ctx.clock.now())
        self.void_before.append(Position(0))
        self._moved.append(False)
        self._moved_now.append(False)
        self.work.add_group()
        self._unknown_from[number] = self._scan_from or self._ctx.wal.segment
        self.demand(number)

    def is_leaving(self, number: GroupId) -> bool:
        """Return whether the group was dropped, but a restart would still find it."""
        return number in self.unmarked or (self.void_before[number] > 0 and self.durable[number] is None)

    def demand(self, number: GroupId) -> None:
        """Schedule a snapshot of the group ahead of all others."""
        self._demanded.add(number)

    # -- restoring -----------------------------------------------------------------------------------------------------

    def restore(
        self,
        names: Sequence[SnapshotName],
        content: Callable[[SnapshotName], memoryview],
        damaged: Callable[[SnapshotName, CorgiError], None],
    ) -> int:
        """Load each group's newest intact snapshot. Return the segment at which the startup scan must begin.

        ``names`` is sorted by group, newest first. A damaged snapshot is reported to ``damaged``, and an older one or
        the whole log is used instead. The scan detects whether that log still exists. Raises CorgiError
        "unsupported-version".
        """
        self._content = content
        self._scan_from = 1
        if names and self._ctx.options.level > levels.FIRST:
            self._add_groups(min(max(name.group for name in names) + 1, GROUPS_MAX))
        for name in names:
            if name.group < len(self.durable) and self.durable[name.group] is None:
                try:
                    self._restore(name, content(name))
                except CorgiError as error:
                    if error.code != "snapshot-damaged":
                        raise
                    damaged(name, error)
        named = {name.group for name in names}
        first = [self.durable[g] for g in range(len(self.durable)) if g in named or g not in self._unknown_from]
        self._scan_from = min(1 if name is None else name.first_segment for name in first)
        self._unknown_from = {g: self._scan_from for g in self._unknown_from if self.durable[g] is None}
        self._demanded = set(self._unknown_from)
        return self._scan_from

    def restore_again(self, group: GroupId) -> None:
        """During the scan, discard what was applied after the group's snapshot.

        Raises CorgiError "snapshot-damaged".
        """
        name = self.durable[group]
        if name is not None and self._content is not None:
            self._restore(name, self._content(name))

    def begin_from_nothing(self, group: Group) -> list[Slot]:
        """Discard the group's state, chosen slots and votes.

        Return the slots of its snapshots, so that a restart that still finds them can ignore them.
        """
        void = [Slot(0) if (name := self.durable[group.id]) is None else name.slot]
        if self.taking is not None and self.taking.name.group == group.id:
            void.append(self.taking.name.slot)
            self._give_up(self.taking)
        self.durable[group.id] = None
        self.sizes[group.id] = 0
        self._moved[group.id] = self._moved_now[group.id] = False
        self.on_reset(group)
        self._forget_applies(group.id)
        values = self._values
        values.covered[group.id] = Slot(0)
        values.cut(group.id, Slot(0))
        values.begin_from(group.id, Slot(0), ())
        capture = Capture(Machine(group.id, self._ctx.options.first_groups))
        restorer = Restorer(group.id, self._ctx.options.first_groups)
        for kind, chunks in capture.sections():
            restorer.take(kind, b"".join(chunks))
        capture.end()
        restorer.finish()
        restorer.adopt_into(group.machine)
        group.replica.learner.cut(Slot(0))
        group.replica.acceptor.forget_votes()
        group.update_replica_set()
        return void

    def _restore(self, name: SnapshotName, content: memoryview) -> None:
        """Load one snapshot. If it is damaged, nothing changes."""
        ctx = self._ctx
        if decode_header(content)[:2] != (name.group, name.slot):
            raise CorgiError("snapshot-damaged", "the snapshot's group or slot does not match its file name")
        group = ctx.groups[name.group]
        restorer = Restorer(group.id, ctx.options.first_groups)
        runs: list[Run] = []
        absent, void_before = False, Position(0)
        for kind, body in read_sections(content):
            if kind == SLOTS:
                runs.append(decode_run(body))
            elif kind == HOLDING:
                absent, void_before = decode_holding(body)
            else:
                restorer.take(kind, body)
        restorer.finish()
        if restorer.state.applied != name.slot:
            raise CorgiError("snapshot-damaged", f"the snapshot is for slot {restorer.state.applied}, not {name.slot}")
        for run in runs:
            group.slots.load(run)
        restorer.adopt_into(group.machine)
        index = [part for log in group.machine.partitions.values() for part in log.stored_ranges()]
        self._values.begin_from(group.id, name.slot, index)
        group.replica.learner.prefix = name.slot
        group.set_absent(absent=absent)
        self.void_before[group.id] = void_before
        group.update_replica_set()
        self.durable[group.id] = name
        self.sizes[group.id] = len(content)
        self._values.covered[group.id] = name.slot

    def start(self) -> None:
        """Finish the startup scan."""
        self._content = None
        self._scan_from = 0
        segments = self._ctx.wal.segments()
        if segments:
            self._values.space.present(segments)

    # -- scheduling ----------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Start a snapshot that is due, or continue the one that was waiting for the disk."""
        due, self.due = self.due, []
        for group in due:
            if self._renew(group):
                break
        taking = self.taking
        if taking is not None and taking.waiting:
            taking.waiting = False
            self._write(taking)

    def schedule(self, now: float) -> None:
        """Choose the groups whose snapshots are due."""
        if self.taking is not None or self._anchoring or now < self._retry_at:
            return
        latest = self._ctx.wal.segment - self._distance()
        segments = (self._ctx.wal.segment, latest, self._values.space.oldest, dict(self._unknown_from))
        situation = (segments, list(self.durable), self.work.total, now >= self._spares_until)
        if situation == self._nothing_due_in and not (self._demanded or self.due):
            return
        due = [group for group in self._ctx.groups if self.first_segment(group.id) <= latest]
        self.due = sorted(due, key=lambda group: self.first_segment(group.id))
        if not due and now >= self._spares_until:
            first_segments = [self.first_segment(group.id) for group in self._ctx.groups]
            self.due = [self._ctx.groups[group] for group in self.work.due(self._ctx.wal.segment, first_segments)]
        if self._demanded:
            self.due[:0] = [self._ctx.groups[number] for number in sorted(self._demanded)]
        self._nothing_due_in = None if self.due else situation

    def gauges(self) -> dict[str, float]:
        """Return gauges for the log's size, its live part and the snapshots. Sizes are in bytes."""
        ctx = self._ctx
        segments = len(ctx.wal.segments())
        now = ctx.clock.now()
        ages = [now - at for at, name in zip(self.taken_at, self.durable, strict=True) if name is not None]
        return {
            "log_segments": segments,
            "log_bytes_held": segments * self._values.space.segment_bytes,
            "log_live_bytes": self._values.space.live_bytes,
            "snapshot_bytes_held": sum(self.sizes),
            "snapshot_age_max_s": round(max(ages, default=0.0), 3),
            "values_to_come": self._values.missing_count,
        }

    def bytes_in_doubt(self, recovers: Callable[[GroupId], bool]) -> int:
        """Return the log bytes that are retained only for recovering memory groups.

        Such a group may know of a chosen slot, or have a vote, whose value no node can supply. It takes no snapshot
        until the value is found or given up.
        """
        doubtful = {group for group in self._ctx.groups if recovers(group.id)}
        stuck = [g for g in doubtful if g.replica.acceptor.lazy and self._cannot_renew(g)]
        if not stuck:
            return 0
        first = min(self.first_segment(group.id) for group in stuck)
        others = [self.first_segment(group.id) for group in self._ctx.groups if group not in doubtful]
        return max(0, min(others, default=0) - first) * self._values.space.segment_bytes

    @staticmethod
    def _cannot_renew(group: Group) -> bool:
        """Return whether a chosen value, or the value of a vote, is missing."""
        behind = group.machine.applied < group.replica.prefix
        return behind or any(vote.value is None for vote in group.replica.acceptor.votes.values())

    def first_segment(self, group: GroupId) -> int:
        """Return the segment at which a startup scan must begin for this group."""
        name = self.durable[group]
        if group in self._unknown_from:
            return self._unknown_from[group]
        return max(1, self._values.space.oldest) if name is None else name.first_segment

    def moved(self, group: GroupId) -> None:
        """Record that a value has a new position or checksum that no snapshot contains."""
        self._moved[group] = self._moved_now[group] = True

    @property
    def busy(self) -> bool:
        """Whether a snapshot is being written or renamed."""
        return self.taking is not None or self._anchoring

    @property
    def may_write(self) -> bool:
        """Whether the delay after a failed snapshot is over."""
        return self._ctx.clock.now() >= self._retry_at

    def abandon(self, group: Group) -> None:
        """Give up a snapshot that still reads the state of a group that has stopped."""
        taking = self.taking
        if taking is not None and taking.name.group == group.id and not taking.committing:
            self._give_up(taking)

    def keep(self, group: Group, machine: Machine, runs: Iterator[Run], done: Callable[[], None]) -> None:
        """Write a state received from a peer as the group's snapshot. The snapshotter must not be ``busy``.

        ``runs`` gives the positions of the values in this node's log. ``done`` is called when the snapshot is durable,
        before the group's state has changed. It is not called on failure.
        """
        check(not self.busy, "one snapshot is written at a time")
        # The scan must also find the later chosen slots, and this node's votes for values that the state refers to but
        # that are missing here.
        first = min(self.first_needed(group, machine.applied), self.first_segment(group.id))
        self._begin(group, machine, first, runs, done)

    def _distance(self) -> int:
        """Return the segments between two snapshots of a group. Large snapshots are taken less often, to limit their
        cost.

        On a full disk the current segment does not advance, so every earlier segment should become deletable. The same
        goes for a nearly empty log, where one dead segment would be most of the disk space in use.
        """
        if self._disk_space.full:
            return 1
        space = self._values.space
        segments = 1 if 2 * space.live_bytes < space.segment_bytes else self._ctx.options.snapshot_segments
        return max(segments, 4 * sum(self.sizes) // space.segment_bytes)

    def _renew(self, group: Group) -> bool:
        """Start a snapshot or rename, so that the group's scan begins later.

        Return False if that is not possible yet.
        """
        if self.busy or group.id in self.unmarked or group.stopped_at or not group.machine.quiet:
            return False
        if group.machine.applied < group.replica.prefix:
            return False  # a chosen value is damaged and being fetched
        name = self.durable[group.id]
        first = self.first_needed(group, group.machine.applied)
        if name is not None and name.slot == group.machine.applied:
            self._demanded.discard(group.id)
        urgent = group.id in self._demanded or self.work.much(group.id)
        if name is not None and first <= name.first_segment and not urgent:
            return False  # an open vote pins that segment, and is being copied forward
        if name is None or self._moved[group.id] or group.machine.applied != name.slot:
            self._begin(group, group.machine, first, None, lambda: None)
            return True
        self.anchor(name, first)
        return True

    def anchor(self, name: SnapshotName, first: int) -> None:
        """Rename a snapshot, so that its scan begins at segment ``first``. The snapshotter must not be ``busy``."""
        assert self._port is not None
        self._anchoring = True
        self._port.anchor(name, first, lambda error: self._anchored(name, first, error))

    def _anchored(self, name: SnapshotName, first: int, error: CorgiError | None) -> None:
        self._anchoring = False
        if error is not None:
            self._failed(error)
        elif self.durable[name.group] == name:
            self._ctx.count("snapshots_anchored")
            self.durable[name.group] = name._replace(first_segment=first)

    def first_needed(self, group: Group, applied: Slot) -> int:
        """Return the segment from which a scan finds every vote above ``applied``."""
        first = segment = self._ctx.wal.segment
        size = self._values.space.segment_bytes
        for slot, vote in group.replica.acceptor.votes.items():
            if slot <= applied:
                continue
            position = group.slots.position(slot)
            lies_in = position // size if position >= 0 else segment
            first = min(first, lies_in)
            if lies_in < segment and vote.durable and vote.value is not None:
                self._copy_forward(group, slot, vote.ballot, vote.value, segment)
        unproven = [f for f in self._values.faulty[group.id].values() if not f.proven]
        return min([first, *self._unknown_from.values(), *(vote.position // size for vote in unproven)])

    def _copy_forward(self, group: Group, slot: Slot, ballot: Ballot, value: Buffer, segment: int) -> None:
        copied, when = self._copied.get((group.id, slot), (Ballot(0), 0))
        if copied == ballot and when + 1 >= segment:
            return
        self._copied = {key: seen for key, seen in self._copied.items() if seen[1] + 1 >= segment}
        self._copied[group.id, slot] = (ballot, segment)
        self._ctx.count("votes_copied")
        self._ctx.wal.append(LogRecord(RecordKind.ACCEPT, group.id, ballot, slot, group.replica.prefix, value))

    # -- writing -------------------------------------------------------------------------------------------------------

    def _begin(
        self, group: Group, machine: Machine, first: int, runs: Iterator[Run] | None, done: Callable[[], None]
    ) -> None:
        check(
            machine is not group.machine or machine.quiet,
            "a snapshot starts only after readers were notified of all changes",
        )
        name = SnapshotName(group.id, machine.applied, first)
        capture = Capture(machine)
        self._moved_now[group.id] = False
        pieces = self._pieces(group, capture, machine.level, runs)
        self.taking = _SnapshotWrite(name, capture, pieces, self.work.done(group.id), done)
        self._write(self.taking)

    def _pieces(
        self, group: Group, capture: Capture, level: Level, runs: Iterator[Run] | None
    ) -> Iterator[list[Buffer] | None]:
        """Yield the file section by section. None means that something must reach the disk first."""
        yield [encode_header(group.id, capture.slot, capture.ballot)]
        count = 0
        for kind, chunks in capture.sections():
            yield encode_section(kind, chunks)
            count += 1
        absent, void_before = group.is_absent and runs is None, self.void_before[group.id]
        if absent or void_before:
            yield encode_holding(void_before, absent=absent)
            count += 1
        while runs is None and self._values.unplaced(group.id, capture.slot):
            yield None
        faulty = self._values.faulty[group.id]
        for run in storable(runs or group.slots.runs(capture.slot), level):
            for slot, fault in faulty.items():
                if fault.proven and (at := run.index_of(slot)) is not None:
                    run.positions[at] = fault.position  # it will be repaired there, or found damaged
            while max(run.positions) >= self._ctx.wal.synced_position:
                yield None  # a power loss could leave other bytes at an unsynced position
            yield encode_run(run, level)
            count += 1
        yield encode_end(count)

    def _write(self, taking: _SnapshotWrite, error: CorgiError | None = None) -> None:
        """Write the next piece, or commit the finished snapshot."""
        if taking is not self.taking or self._port is None:
            return
        if error is not None:
            self._failed(error)
            self._give_up(taking)
            return
        chunks: list[Buffer] = []
        size = 0
        for piece in islice(taking.pieces, PIECE_SECTIONS):
            if piece is None:
                taking.waiting = not chunks
                break
            chunks += piece
            size += sum(map(len, piece))
            if size >= PIECE_BYTES:
                break
        if chunks:
            taking.size += size
            self._port.write(taking.name, chunks, lambda error: self._write(taking, error))
        elif not taking.waiting:
            taking.committing = True
            self._port.commit(taking.name, lambda error: self._committed(taking, error))

    def _committed(self, taking: _SnapshotWrite, error: CorgiError | None) -> None:
        if taking is not self.taking:
            return
        self.taking = None
        taking.capture.end()
        name = taking.name
        if error is not None:
            self._failed(error)
            return
        self._ctx.count("snapshots")
        self._ctx.count("snapshot_bytes", taking.size)
        self.durable[name.group] = name
        self._demanded.discard(name.group)
        self._unknown_from.pop(name.group, None)
        self._values.covered[name.group] = name.slot
        self.sizes[name.group] = taking.size
        self.taken_at[name.group] = now = self._ctx.clock.now()
        self.work.saved(name.group, taking.work)
        self._spares_until = now + taking.size / BYTES_S
        self._moved[name.group] = self._moved_now[name.group]
        taking.done()

    def _give_up(self, taking: _SnapshotWrite) -> None:
        assert self._port is not None
        self.taking = None
        taking.capture.end()
        self._port.discard(taking.name)

    def _failed(self, error: CorgiError) -> None:
        """Log a failure and retry later. Until then no segment is freed."""
        self._ctx.count("snapshots_failed")
        self._ctx.note("snapshot-failed", GroupId(0), error.message)
        self._retry_at = self._ctx.clock.now() + RETRY_S
