"""The copying of runs of one Paxos group into chunks.

Partitions share values, so a pass copies several runs together, and reads each value once. It is a generator without
I/O. It yields None to end a step, or a list of slots, to which it is sent their values.
"""

from collections.abc import Callable, Generator, Sequence
from typing import NamedTuple

from corgi.base.batches.batch import PREFIX_BYTES, patched_prefix
from corgi.base.batches.chunks import ChunkBuilder, Directory, Provenance
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, Slot
from corgi.base.limits import MIB
from corgi.broker.service.host import PaxosGroup
from corgi.broker.topics.chunk_plan import Run
from corgi.core.state.partitions.index import Entry, PartitionLog

READ_BYTES_MAX = MIB  # of the values that are read together, unless one is larger
READ_VALUES_MAX = 256
STEP_BATCHES = 64  # about half a millisecond

type Provenances = Callable[[Slot, Buffer], Callable[[int], Provenance]]
type Steps = Generator[list[Slot] | None, Sequence[Buffer | CorgiError]]


class _Piece(NamedTuple):
    """A copied batch with its provenance, or a copied chunk with its directory."""

    data: Buffer
    origin: Provenance | Directory


class Copy:
    """One run and its chunk.

    Attributes:
        chunk: The result. It is empty if the index has changed or a value cannot be read.
        unreadable_end: The offset after the first entry that cannot be read, if there is one.
    """

    def __init__(self, log: PartitionLog, run: Run) -> None:
        self.log = log
        self.run = run
        self.version = log.cleaned.commands
        self.chunk = b""
        self.unreadable_end: Offset | None = None
        self.entries: list[Entry] = []
        self.pieces: dict[Offset, _Piece] = {}


def copy_runs(group: PaxosGroup, copies: Sequence[Copy], provenances: Provenances) -> Steps:
    """Set the chunk of each copy."""
    by_slot: dict[Slot, list[tuple[Copy, Entry]]] = {}
    for copy in copies:
        yield from _list_entries(copy, by_slot)
    slots = sorted(by_slot, reverse=True)
    while slots:
        some = _next_read(group, slots)
        values = yield some
        copied = 0
        for slot, value in zip(some, values, strict=True):
            provenance = None if isinstance(value, CorgiError) else provenances(slot, value)
            for copy, entry in by_slot.pop(slot):
                if isinstance(value, CorgiError) or provenance is None:
                    copy.unreadable_end = min(copy.unreadable_end or entry.end_offset, entry.end_offset)
                else:
                    copy.pieces[entry.base_offset] = _piece(entry, value, provenance)
                copied += 1
                if not copied % STEP_BATCHES:
                    yield None
    for copy in copies:
        if len(copy.pieces) == copy.run.entries:
            yield from _build(copy)
        copy.entries, copy.pieces = [], {}


def _list_entries(copy: Copy, by_slot: dict[Slot, list[tuple[Copy, Entry]]]) -> Steps:
    log, position = copy.log, copy.run.first
    while position < copy.run.end and log.cleaned.commands == copy.version:
        i = log.find(position)  # retention may renumber the entries between two steps
        entries = [log.entry(k) for k in range(i, min(log.count, i + 4 * STEP_BATCHES))]
        entries = [entry for entry in entries if entry.base_offset < copy.run.end]
        if not entries:
            return
        for entry in entries:
            by_slot.setdefault(entry.slot, []).append((copy, entry))
        copy.entries += entries
        position = entries[-1].end_offset
        yield None


def _next_read(group: PaxosGroup, slots: list[Slot]) -> list[Slot]:
    """Take the next slots from the end of the list."""
    some: list[Slot] = []
    size = 0
    while slots and len(some) < READ_VALUES_MAX and size < READ_BYTES_MAX:
        some.append(slots.pop())
        size += group.slots.length(some[-1])
    return some


def _piece(entry: Entry, value: Buffer, provenance: Callable[[int], Provenance]) -> _Piece:
    data = entry.data(value)
    if not entry.chunk:
        prefix = patched_prefix(entry.base_offset, entry.length, entry.epoch)
        return _Piece(prefix + data[PREFIX_BYTES:], provenance(entry.at))
    directory_at = entry.at + entry.length
    directory = bytes(value[directory_at : directory_at + entry.directory(value).size])
    return _Piece(bytes(data), Directory(directory))


def _build(copy: Copy) -> Steps:
    builder = ChunkBuilder()
    for count, entry in enumerate(copy.entries, 1):
        data, origin = copy.pieces[entry.base_offset]
        if isinstance(origin, Directory):
            builder.extend(data, origin)
        else:
            builder.add(data, entry.base_offset, entry.end_offset, entry.max_timestamp, origin)
        if entry.chunk or not count % (8 * STEP_BATCHES):
            yield None
    copy.chunk = builder.build()
