"""The Paxos groups of a cut that this node serves to a backup: a snapshot in memory, and the values that it refers to.

An export pins its group: values that retention or compaction drop afterwards stay on this node's disk. The pin ends
when the backup releases the cut, when its lease expires, or when the disk is full and the pin withholds space.

Invariant: while an export exists, every value that its snapshot refers to is live.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import takewhile

from corgi.base.batches.objects import is_object
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Slot
from corgi.base.limits import MIB
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.values import Values
from corgi.broker.service.steps import Steps
from corgi.broker.storage.disk_space import DiskSpace
from corgi.core.log.snapshot import encode_snapshot
from corgi.core.state.snapshots.snapshot import Capture

LEASE_S = 60.0
EXPORTS_MAX = 4  # per Paxos group; a further one replaces the least recently used
READ_BYTES = 2 * MIB  # per response, unless a single value is larger

Found = list[Buffer]  # an empty buffer stands for a value that is lost on every replica


class Export:
    """One Paxos group at one cut. ``waiting`` holds the reads that arrived before the snapshot was encoded."""

    __slots__ = ("chunks", "cut", "ended", "group", "size", "slot", "starts", "used_at", "waiting")

    def __init__(self, cut: int, group: GroupId, slot: Slot, now: float) -> None:
        self.cut = cut
        self.group = group
        self.slot = slot
        self.used_at = now
        self.chunks: list[Buffer] = []  # full index blocks are shared with the live state
        self.starts: list[int] = []  # the offset of each chunk
        self.size = 0
        self.waiting: list[Callable[[], None]] | None = []
        self.ended = False

    def snapshot_from(self, offset: int) -> list[Buffer]:
        """Return up to READ_BYTES of the snapshot."""
        first, end = bisect_right(self.starts, offset) - 1, offset + READ_BYTES
        last = bisect_right(self.starts, end - 1)
        return [
            memoryview(chunk)[max(0, offset - start) : end - start]
            for chunk, start in zip(self.chunks[first:last], self.starts[first:last], strict=True)
        ]

    def wake(self) -> None:
        waiting, self.waiting = self.waiting or [], None
        for call in waiting:
            call()


class Exports:
    """Creates, serves and ends this node's exports."""

    def __init__(self, ctx: NodeContext, values: Values, disk_space: DiskSpace, steps: Steps) -> None:
        self._ctx = ctx
        self._values = values
        self._disk_space = disk_space
        self._steps = steps
        self.open: dict[tuple[int, GroupId], Export] = {}

    def add(self, cut: int, group: Group) -> None:
        """Export the group's current state."""
        others = [export for export in self.open.values() if export.group == group.id]
        if len(others) >= EXPORTS_MAX:
            self._end(min(others, key=lambda export: export.used_at), "too many backups are running")
        export = self.open[cut, group.id] = Export(cut, group.id, group.machine.applied, self._ctx.clock.now())
        self._values.pin(group.id)
        capture = Capture(group.machine)
        self._ctx.later(lambda: self._steps.run(self._encode(export, capture)))

    def _encode(self, export: Export, capture: Capture) -> Iterator[None]:
        for chunks in encode_snapshot(export.group, capture.slot, capture.ballot, capture.sections()):
            for chunk in chunks:
                export.chunks.append(chunk)
                export.starts.append(export.size)
                export.size += len(chunk)
            yield
            if export.ended:
                break
        capture.end()
        export.wake()

    def find(self, cut: int, group: GroupId) -> Export:
        """Return an export, and extend the lease of its whole cut. Raises CorgiError "backup-interrupted"."""
        export = self.open.get((cut, group))
        if export is None:
            raise self.gone(group)
        now = self._ctx.clock.now()
        for other in self.open.values():
            if other.cut == cut:
                other.used_at = now
        return export

    def gone(self, group: GroupId) -> CorgiError:
        """Return the error for an export that has ended."""
        why = "its disk is full" if self._disk_space.full else "it restarted, the group moved, or the lease expired"
        what = f"node {self._ctx.options.node} no longer has the backup's snapshot of Paxos group {group}: {why}"
        return CorgiError("backup-interrupted", what)

    def read_values(self, export: Export, slots: Sequence[Slot], done: Callable[[Found | CorgiError], None]) -> None:
        """Read the values of the first ``slots``, up to READ_BYTES. Raises CorgiError "invalid-argument"."""
        values, table = self._values, self._values.tables[export.group]
        if is_object(slots[0]):
            self._read_object(self._ctx.groups[export.group], slots, done)
            return
        wanted: list[Slot] = []
        size = 0
        for slot in takewhile(lambda slot: not is_object(slot), slots):
            if slot > export.slot or not (table.count(slot) or values.counting):
                raise CorgiError("invalid-argument", f"the snapshot of Paxos group {export.group} has no slot {slot}")
            size += values.length(export.group, slot)
            if wanted and size > READ_BYTES:
                break
            wanted.append(slot)

        def repaired(value: Buffer | CorgiError) -> None:
            if not isinstance(value, CorgiError):
                done([value])
            else:
                done([b""] if value.code == "record-lost" else value)

        def read(found: list[Buffer | CorgiError]) -> None:
            intact: Found = []
            for value in found:
                if isinstance(value, CorgiError):
                    break
                intact.append(value)
            if intact or export.ended:
                done(intact)
            elif (first := values.read(export.group, wanted[0], repaired)) is not None:
                repaired(first)

        values.read_many(export.group, wanted, read)

    def _read_object(self, group: Group, slots: Sequence[Slot], done: Callable[[Found | CorgiError], None]) -> None:
        """Read the first of these objects. The pin keeps it only while this node leads, because leaders delete.

        An object that has failed is reported at once, so that a backup does not wait for each object's backoff. It is
        attempted again in the background.
        """
        objects, slot = self._values.objects, slots[0]
        if slot > group.machine.objects.last:
            raise CorgiError("invalid-argument", f"the snapshot of Paxos group {group.id} has no object {slot}")

        def arrived(content: Buffer | CorgiError) -> None:
            if not isinstance(content, CorgiError):
                objects.passed(group.id, slot)
                done([content])
            elif content.code == "record-lost":
                done([b""])
            elif content.code == "object-unavailable" and not group.replica.leading:
                done(self.gone(group.id))
            else:
                done(content)

        trouble = objects.troubles.get((group.id, slot))
        if trouble is not None and not objects.is_declared_lost(group.id, slot):
            if not objects.has(group.id, slot):
                objects.read(group.id, slot, lambda _: None)
            arrived(CorgiError("object-unavailable", trouble.fault.text))
        elif (content := objects.read(group.id, slot, arrived)) is not None:
            arrived(content)
        objects.ahead(group.id, slots[1:])

    def release(self, cut: int) -> None:
        """End the exports of a cut."""
        for export in [export for export in self.open.values() if export.cut == cut]:
            self._end(export, "")

    def advance(self, now: float) -> None:
        """End the exports that are abandoned or that withhold urgently needed space."""
        for export in list(self.open.values()):
            if now > export.used_at + LEASE_S:
                self._end(export, "the backup has stopped reading")
            elif self._disk_space.full and self._values.withholds(export.group):
                self._end(export, "the disk is full")

    def state_replaced(self, group: GroupId) -> None:
        """End the exports of a group that was dropped, or replaced by a peer's snapshot."""
        for export in [export for export in self.open.values() if export.group == group]:
            self._end(export, "the replica was replaced")

    def _end(self, export: Export, why: str) -> None:
        del self.open[export.cut, export.group]
        export.ended = True
        export.wake()
        if not any(other.group == export.group for other in self.open.values()):
            self._values.unpin(export.group)
        if why:
            self._ctx.note("backup-interrupted", export.group, why)
