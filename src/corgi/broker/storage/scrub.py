"""The scrubber: continuous background verification of sealed segments, which starts a repair for any damage found.

Cold data decays unnoticed. Without scrubbing, a second copy could be lost before anyone notices that the first is gone.
One small read is outstanding at a time, outside the event loop, and each is verified in its own iteration.
A pass also supplies the checksums that snapshots from before feature level 5 lack.

Invariant: the average read rate stays within ``scrub_bytes_s``. Scrubbing pauses while more than REPAIRS_MAX values are
waiting for peers.
"""

from collections.abc import Callable

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Position
from corgi.base.ports import FaultyRecord, Hole, LogRecord, RecordKind
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.values import checksum_of
from corgi.broker.storage.repair import Repairs
from corgi.broker.storage.snapshots import Snapshotter
from corgi.core.log.record import LogIdentity, RecordHeader
from corgi.core.log.scrub import Scrub, Wanted, scrub_segment

REPAIRS_MAX = 64  # scrubbing pauses while more values than this are being fetched
PAUSE_S = 0.25


class Scrubber:
    """``segment`` is the one being read, or 0 between passes. ``passed_at`` is when the last pass ended."""

    def __init__(
        self, ctx: NodeContext, snapshots: Snapshotter, repairs: Repairs, reaffirm_identity: Callable[[], None]
    ) -> None:
        self._ctx = ctx
        self._snapshots = snapshots
        self._repairs = repairs
        self._reaffirm_identity = reaffirm_identity
        self._rate = ctx.options.scrub_bytes_s
        self._scrub: Scrub | None = None
        self.reading = False
        self._known: set[tuple[int, int]] = set()  # holes already reported
        self.segment = 0
        self.passed_at: float | None = None
        self.next_at = ctx.clock.now() + ctx.options.scrub_pause_s if self._rate else float("inf")

    def advance(self, now: float) -> None:
        if now < self.next_at or self.reading:
            return
        if self._repairs.recoverable > REPAIRS_MAX:
            self.next_at = now + PAUSE_S
            return
        if self._scrub is None and not self._begin(now):
            return
        self._step(b"")

    def _begin(self, now: float) -> bool:
        """Start the next sealed segment. Return False at the end of a pass."""
        wal = self._ctx.wal
        ahead = [number for number in wal.segments() if self.segment < number < wal.segment]
        if not ahead:
            if self.segment:
                self._ctx.count("scrub_passes")
                self.passed_at = now
            self.segment = 0
            self.next_at = now + self._ctx.options.scrub_pause_s
            return False
        self.segment = ahead[0]
        identity = LogIdentity(self._ctx.options.cluster, self._ctx.options.node)
        self._scrub = scrub_segment(self.segment, wal.segment_bytes, identity, self._found, self._intact)
        return True

    def _step(self, data: bytes) -> None:
        """Pass the data to the verifier, and start the read that it requests."""
        assert self._scrub is not None
        try:
            wanted = self._scrub.send(data) if data else next(self._scrub)
        except StopIteration:
            self._scrub = None
            self._ctx.count("scrubbed_segments")
            return
        self._read(wanted)

    def _read(self, wanted: Wanted) -> None:
        offset, length = wanted
        self.reading = True
        self._ctx.count("scrubbed_bytes", length)
        self.next_at = max(self.next_at, self._ctx.clock.now()) + length / self._rate
        position = Position(self.segment * self._ctx.wal.segment_bytes + offset)
        self._ctx.wal.read_disk(position, length, self._arrived)

    def _arrived(self, data: bytes | CorgiError) -> None:
        self.reading = False
        if isinstance(data, CorgiError):
            if self.segment in self._ctx.wal.segments():
                self._hole(Hole(self.segment, 0, self._ctx.wal.segment_bytes, data.message))
            self._scrub = None  # the file is unreadable, or was deleted meanwhile
            return
        self._step(data)

    # -- findings ------------------------------------------------------------------------------------------------------

    def _found(self, item: LogRecord | Hole) -> None:
        if isinstance(item, Hole):
            self._hole(item)
        elif isinstance(item, FaultyRecord) and item.kind is not RecordKind.NODE:
            self._faulty(item)

    def _intact(self, header: RecordHeader, position: Position, start: bytes) -> None:
        """Record the checksum of a value that has none, if this record is the copy in use."""
        if header.group >= len(self._ctx.groups):
            return  # a NODE record
        group, slot = self._ctx.groups[header.group], header.slot
        in_use = group.slots.position(slot) == position and not group.values.is_being_written(group.id, slot)
        if in_use and group.values.identify(group.id, slot, checksum_of(start)):
            self._snapshots.moved(group.id)

    def _hole(self, hole: Hole) -> None:
        """Handle unreadable records. The running node still knows them but a restart would not, so write them again."""
        if (hole.segment, hole.start) in self._known:
            return
        self._known.add((hole.segment, hole.start))
        self._ctx.count("scrub_holes")
        where = f"segment {hole.segment:016x} at {hole.start}: {hole.what}"
        self._ctx.note("scrub-hole", GroupId(0), where)
        self._reaffirm_identity()

    def _faulty(self, record: FaultyRecord) -> None:
        """Repair a damaged record: from a peer if it is the copy in use, otherwise from this node's memory."""
        group = self._ctx.groups[record.group]
        if group.slots.position(record.slot) == record.position and record.slot <= group.replica.prefix:
            self._ctx.count("scrub_damaged")
            group.values.damaged(group.id, record.slot, record.position)
            return
        vote = group.replica.acceptor.votes.get(record.slot)
        value: Buffer | None = None
        if vote is not None and vote.ballot == record.ballot:
            value = vote.value
        elif record.slot <= group.replica.prefix:
            value = group.values.in_memory(group.id, record.slot)
        if value is not None:
            self._ctx.count("scrub_damaged")
            self._ctx.wal.repair(record.position, bytes(value), self._on_repaired)

    def _on_repaired(self, error: CorgiError | None) -> None:
        if error is None:
            self._ctx.count("repaired_in_place")
