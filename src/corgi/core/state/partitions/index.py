"""The index of a partition: where each of its batches is stored.

A batch is identified by a slot and a position in that slot's value. The write-ahead log maps slots to the disk. The
index takes 24 bytes per batch, in columns that are divided into blocks (``state.partitions.blocks``). Growing therefore
never copies much, and old blocks can be dropped.

An entry is one batch, or a chunk of several (``base.batches.chunks``). A reader finds the entry, reads its value, and
then asks the entry for the batch that it needs. The value of a chunk may be an object in object storage
(``base.batches.objects``).

Invariant: batches are in offset order, from the one that contains ``start`` to the newest, which ends at ``end``. The
only gaps are those left by compaction and by ``cleanup=settled``, and those that a mirror has copied.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from typing import NamedTuple, override

from corgi.base.batches.batch import PREFIX
from corgi.base.batches.chunks import Directory
from corgi.base.batches.objects import is_object
from corgi.base.cluster.command import Buffer
from corgi.base.errors import NOT_LEADER, UNKNOWN_TOPIC
from corgi.base.ids import LeaderEpoch, Offset, Slot, TopicId
from corgi.base.limits import BATCH_BYTES_DEFAULT
from corgi.base.support.tuples import new
from corgi.base.topics.filters import NO_FILTERS, filters_in
from corgi.base.topics.topic_settings import DEFAULTS, ParsedSettings
from corgi.core.state.atomic.partition_transactions import PartitionTransactions
from corgi.core.state.mirroring.mirror_state import MirrorState
from corgi.core.state.partitions.blocks import BLOCK_BATCHES, Assembly, Block, ChunkFacts, Dropped, Replaced, objects_in
from corgi.core.state.partitions.producers import Producer
from corgi.core.state.partitions.time_bounds import TimeBounds
from corgi.core.state.timeline import Timeline

__all__ = ["Block", "Change", "Dropped", "Entry", "FrozenLog", "Mark", "MirrorState", "PartitionLog", "chunk_change"]


class Entry(NamedTuple):
    """One stored batch, or with ``chunk`` several. ``at`` is its position in the slot's value, and ``length`` its size.

    ``max_timestamp`` is the highest of this and all earlier batches, in ms (see ``GroupState.index_time``). ``records``
    is the number of offsets that the batch covers, including those whose records were removed.
    """

    base_offset: Offset
    slot: Slot
    at: int
    length: int
    epoch: LeaderEpoch
    max_timestamp: int
    records: int
    chunk: bool = False

    @property
    def end_offset(self) -> Offset:
        return Offset(self.base_offset + self.records)

    def data(self, value: Buffer) -> memoryview:
        """Return the stored bytes, given the value of ``slot``."""
        return memoryview(value)[self.at : self.at + self.length]

    def directory(self, value: Buffer) -> Directory:
        """Return the directory of a chunk."""
        return Directory(value, self.at + self.length)

    def batch(self, value: Buffer, offset: int) -> Entry:
        """Return the batch that contains ``offset``, or else the next one. The offset must be below ``end_offset``."""
        if not self.chunk:
            return self
        directory = self.directory(value)
        return self.numbered(value, directory, directory.find(offset))

    def batches(self, value: Buffer, offset: int = 0) -> Iterator[Entry]:
        """Yield the batches from the one that ``batch`` returns."""
        if not self.chunk:
            yield self
            return
        directory = self.directory(value)
        for number in range(directory.find(offset), directory.count):
            yield self.numbered(value, directory, number)

    def numbered(self, value: Buffer, directory: Directory, number: int) -> Entry:
        """Return a batch of a chunk by its number in the directory."""
        position = directory.position(number)
        at, length = self.at + position, directory.ends[number] - position
        base, _, epoch = PREFIX.unpack_from(value, at)
        records = directory.first + directory.offset_ends[number] - base
        return new(Entry, (base, self.slot, at, length, epoch, directory.times[number], records, False))


class Mark(NamedTuple):
    """A point to which appends can be rolled back."""

    batches: int
    end: Offset
    epoch: LeaderEpoch
    epochs: int


class ChunkSummary(NamedTuple):
    """What the index needs of a chunk whose directory is not at hand."""

    span: int
    last_time: int
    facts: ChunkFacts


class Change(NamedTuple):
    """The replacement for ``entries`` entries from ``base_offset`` on. A length of 0 deletes them.

    It is the chunk with this ``directory`` or ``summary``, or else one batch with the offsets of the old one.
    """

    base_offset: Offset
    at: int
    length: int
    directory: Directory | None = None
    entries: int = 1
    summary: ChunkSummary | None = None


def chunk_change(base_offset: Offset, at: int, directory: Directory) -> Change:
    """Return the change that replaces the entry at ``base_offset`` with the chunk that begins at ``at``."""
    return Change(base_offset, at, directory.ends[-1], directory)


class Cleaned(NamedTuple):
    """The progress of compaction or of ``cleanup=settled`` in a partition.

    Attributes:
        commands: The number of commands that have replaced entries. It lets a command detect an outdated plan.
        to: With compaction, only the newest record of each key is left below this offset. With ``cleanup=settled``,
            records below it may have been removed.
        horizon: The tombstones below this offset have no older records of their keys. It is 0 if there are none.
        horizon_ms: The elapsed time at which that became true. The tombstones may be dropped some time later.
        was_unchecked: A pass below ``levels.CHECKED_TOMBSTONES`` may have dropped a tombstone whose key another
            partition holds.
    """

    commands: int = 0
    to: Offset = Offset(0)
    horizon: Offset = Offset(0)
    horizon_ms: int = 0
    was_unchecked: bool = False

    def stored_fields(self) -> tuple[int, ...]:
        """Return the fields in the oldest form that holds them."""
        return self[:] if self.was_unchecked else self[:-1]


class FrozenLog(NamedTuple):
    """A partition at the time of a snapshot. ``skip`` is the number of dropped entries in the first block."""

    topic: TopicId
    partition: int
    start: Offset
    end: Offset
    epoch: LeaderEpoch
    version: int
    batch_bytes_max: int
    batches: int
    skip: int
    config: dict[str, str]
    epochs: list[LeaderEpoch]
    epoch_starts: list[Offset]
    producers: list[tuple[int, Producer]]
    blocks: list[Block]
    cleaned: Cleaned
    mirror: MirrorState | None = None
    promoted_at: int = -1


def _block_offset(block: Block) -> Offset:
    return block.offset


def _block_time(block: Block) -> int:
    return block.times[-1]


DELETED = (UNKNOWN_TOPIC, "the topic was deleted")
LIES_ELSEWHERE = (NOT_LEADER, "the partition has moved to other nodes")


class PartitionLog:
    """One partition of a Paxos group. Offsets count records, and times are in ms.

    Attributes:
        open: False once the partition is closed, which is permanent and frees its index.
        epoch: The leader epoch of the last batch, or 0.
        settings: ``config``, parsed. Change both with ``configure``.
        version: The version of `__meta` from which the partition's settings come.
        time_bounds: What lookups by time have learned in this process. It is not replicated.
        mirror: Set for as long as only a mirror may append.
        remote_bytes: How many of ``bytes`` are in objects.
        remote_end: No object has a message at or after this offset. Replicas may have different bounds.
        moved: Used by the state machine to notify readers once per change.
    """

    __slots__ = (
        "_blocks",
        "_epoch_starts",
        "_epochs",
        "_sealed_bytes",
        "_starts",
        "_tail",
        "_tail_start",
        "batch_bytes_max",
        "cleaned",
        "config",
        "count",
        "delivers",
        "end",
        "epoch",
        "filters",
        "frozen",
        "mirror",
        "moved",
        "open",
        "partition",
        "producers",
        "promoted_at",
        "remote_bytes",
        "remote_end",
        "settings",
        "start",
        "time_bounds",
        "topic",
        "transactions",
        "version",
        "why_ended",
    )

    def __init__(self, topic: TopicId, partition: int) -> None:
        self.topic = topic
        self.partition = partition
        self.open = True
        self.why_ended = DELETED  # the error for readers once the partition is closed
        self.start = Offset(0)
        self.end = Offset(0)
        self.epoch = LeaderEpoch(0)
        self.config: dict[str, str] = {}
        self.settings = DEFAULTS
        self.version = 0
        self.batch_bytes_max = BATCH_BYTES_DEFAULT
        self.count = 0
        self.moved = False
        self.remote_bytes = 0
        self.remote_end = Offset(0)
        self.cleaned = Cleaned()
        self.mirror: MirrorState | None = None
        self.promoted_at = -1  # the end offset at the promotion of a copy, from levels.HANDOVERS on
        self.frozen = False  # this and the next follow from ``config`` (``state.mirroring.freeze``)
        self.filters = NO_FILTERS  # by consumer group
        self.delivers = True  # whether jobs are given to workers
        self.producers: dict[int, Producer] = {}
        self.transactions: PartitionTransactions | None = None  # None until the first transaction
        self.time_bounds: TimeBounds | None = None
        self._blocks: list[Block] = []
        self._tail: Block | None = None
        self._starts: list[int] = []  # the index of each block's first entry; negative if entries were dropped
        self._tail_start = 0
        self._sealed_bytes = 0  # of all blocks but the last, without dropped entries
        self._epochs: list[LeaderEpoch] = []
        self._epoch_starts: list[Offset] = []

    @override
    def __repr__(self) -> str:
        return f"PartitionLog({self.topic}/{self.partition} [{self.start}, {self.end}) {self.count} batches)"

    def append(self, slot: Slot, at: int, length: int, records: int, max_timestamp: int, epoch: LeaderEpoch) -> Offset:
        """Add a batch at the end, and return its base offset."""
        base = self.end
        tail = self._tail
        if tail is None or len(tail.times) == BLOCK_BATCHES:
            if tail is not None:
                max_timestamp = max(max_timestamp, tail.times[-1])
                self._sealed_bytes += tail.bytes_of(0, len(tail.times))
            self._tail = tail = Block(base, slot)
            self._blocks.append(tail)
            self._tail_start = self.count
            self._starts.append(self.count)
        elif tail.times[-1] > max_timestamp:
            max_timestamp = tail.times[-1]
        if epoch != self.epoch:
            self.epoch = epoch
            self._epochs.append(epoch)
            self._epoch_starts.append(base)
        tail.append(base, slot, at, length, max_timestamp, records)
        self.count += 1
        self.end = Offset(base + records)
        return base

    def skip_to(self, offset: Offset) -> None:
        """Leave a gap up to ``offset``, where the caller must append a batch at once."""
        if self._tail is not None:
            self._tail.spans = self._tail.spans_until(self.end)
        self.end = offset

    def find(self, offset: Offset) -> int:
        """Return the index of the batch that contains ``offset``, or else of the next one, or else ``count``."""
        if offset >= self.end:
            return self.count
        number = bisect_right(self._blocks, offset, key=_block_offset) - 1
        if number < 0:
            return 0
        block = self._blocks[number]
        j = bisect_right(block.offsets, offset - block.offset) - 1
        i = self._starts[number] + j
        if i < 0:
            return 0
        if block.spans is not None and offset >= block.offset + block.offsets[j] + block.spans[j]:
            return i + 1
        return i

    def find_time(self, timestamp_ms: int) -> int:
        """Return the index of the first batch whose ``max_timestamp`` reaches ``timestamp_ms``, or ``count``.

        No earlier batch has such a record, but this one need not either. ``broker.topics.time_lookups`` is exact.
        """
        number = bisect_left(self._blocks, timestamp_ms, key=_block_time)
        if number == len(self._blocks):
            return self.count
        return max(0, self._starts[number] + bisect_left(self._blocks[number].times, timestamp_ms))

    def find_slot(self, slot: Slot) -> int:
        """Return the index of the first entry with a batch from this slot or a later one, or ``count``."""
        for block, start in zip(self._blocks, self._starts, strict=True):
            first = max(0, -start)
            if block.spans is None:  # no batch was replaced here, so the slots are in order
                j = max(first, bisect_left(block.slots, slot - block.slot))
            elif block.chunks is not None and 0 < min(block.chunks.origins) <= max(block.chunks.origins) < slot:
                continue
            else:
                slots = block.original_slots()
                j = next((j for j in range(first, len(slots)) if slots[j] >= slot), len(slots))
            if j < len(block.slots):
                return start + j
        return self.count

    def find_since(self, since_ms: int, now_ms: int, timeline: Timeline) -> int:
        """Return the index of the first batch that is not older than the past time ``since_ms``, or ``count``.

        A batch's age is that of its ``max_timestamp``. If that is later than ``now_ms`` it is not trusted, and the age
        of the batch and its successors comes from the log time of their slots. So does the age of the batches before
        the first timestamp. A chunk may begin with older batches.
        """
        i = self.find_time(since_ms)
        if self.count and self.first_timestamp(0) < 0:
            stored = self.find_slot(timeline.since(since_ms))
            if stored < self.count and self.first_timestamp(stored) < 0:
                return min(i, stored)
        if i < self.count and self.first_timestamp(i) > now_ms:
            return max(i, self.find_slot(timeline.since(since_ms)))
        return i

    def before_gap(self, offset: Offset) -> Offset:
        """Return the lowest log start that deletes the same entries as ``offset``."""
        i = self.find(offset)
        if i == self.count or offset > self._base(i):
            return offset
        return max(self.start, self.entry(i - 1).end_offset) if i else self.start

    def first_timestamp(self, i: int) -> int:
        """Return the ``max_timestamp`` of the first batch of entry ``i``."""
        block, j = self._locate(i)
        if block.chunks is not None and block.chunks.origins[j]:
            return block.chunks.first_times[j]
        return block.times[j]

    def timestamp_near(self, offset: Offset) -> int:
        """Return the ``max_timestamp`` of the batch at an offset below ``end``. Inside a chunk it is interpolated."""
        i = self.find(offset)
        entry, first_ms = self.entry(i), self.first_timestamp(i)
        return first_ms + (entry.max_timestamp - first_ms) * max(0, offset - entry.base_offset) // entry.records

    def entry(self, i: int) -> Entry:
        """Return the entry with index ``i``, from 0 to ``count`` - 1."""
        if not 0 <= i < self.count:
            raise IndexError(i)
        block, j = self._locate(i)
        base = block.offset + block.offsets[j]
        if block.spans is not None:
            records = block.spans[j]
        elif i + 1 == self.count:
            records = self.end - base
        else:
            records = self._base(i + 1) - base
        slot, epoch = block.slot + block.slots[j], self.epoch_at(Offset(base))
        chunk = block.chunks is not None and block.chunks.origins[j] > 0
        return new(Entry, (base, slot, block.places[j], block.lengths[j], epoch, block.times[j], records, chunk))

    def epoch_at(self, offset: Offset) -> LeaderEpoch:
        """Return the leader epoch of the batch that contains ``offset``, or 0 before the first batch."""
        epochs = self._epochs
        if not epochs:
            return LeaderEpoch(0)
        if offset >= self._epoch_starts[-1]:
            return epochs[-1]
        number = bisect_right(self._epoch_starts, offset) - 1
        return epochs[number] if number >= 0 else LeaderEpoch(0)

    def epoch_end(self, epoch: LeaderEpoch) -> tuple[LeaderEpoch, Offset]:
        """Return the highest epoch not above ``epoch`` and its end offset, or (-1, -1), as in KIP-101."""
        number = bisect_right(self._epochs, epoch) - 1
        if number < 0:
            return LeaderEpoch(-1), Offset(-1)
        after = self._epoch_starts[number + 1] if number + 1 < len(self._epochs) else self.end
        return self._epochs[number], after

    def mark(self) -> Mark:
        return new(Mark, (self.count, self.end, self.epoch, len(self._epochs)))

    def roll_back(self, mark: Mark) -> None:
        """Remove the batches appended since ``mark`` was made."""
        blocks = bisect_left(self._starts, mark.batches)
        if blocks < len(self._blocks):
            self._sealed_bytes -= sum(sum(block.lengths) for block in self._blocks[max(0, blocks - 1) : -1])
        del self._blocks[blocks:]
        del self._starts[blocks:]
        self._find_tail()
        if self._tail is not None:
            self._tail.cut(mark.batches - self._tail_start)
        del self._epochs[mark.epochs :]
        del self._epoch_starts[mark.epochs :]
        self.count, self.end, self.epoch = mark.batches, mark.end, mark.epoch

    @property
    def bytes(self) -> int:
        """The total size of the indexed batches."""
        return self._sealed_bytes + (sum(self._tail.lengths) if self._tail is not None else 0)

    @property
    def local_bytes(self) -> int:
        """How many of ``bytes`` are on disk."""
        return self.bytes - self.remote_bytes

    def bytes_from(self, i: int, stop: int) -> int:
        """Return the total size of the entries with the indexes ``i:stop``."""
        return sum([block.bytes_of(first, last) for block, first, last in self._parts(i, stop)])

    def lengths(self, i: int, stop: int) -> array[int]:
        """Return the sizes of the entries with the indexes ``i:stop``."""
        lengths = array("I")
        for block, first, last in self._parts(i, stop):
            lengths += block.lengths[first:last]
        return lengths

    def after_chunks(self, i: int, stop: int) -> int:
        """Return the index after the last chunk among the entries ``i:stop``, or ``i`` if there is none."""
        found = index = i
        for block, first, last in self._parts(i, stop):
            if block.chunks is not None:
                chunks = [j for j in range(first, last) if block.chunks.origins[j]]
                found = index + chunks[-1] - first + 1 if chunks else found
            index += last - first
        return found

    def excess(self, bytes_max: int) -> Offset:
        """Return the lowest log start that leaves at most ``bytes_max`` bytes. The newest batch always stays.

        If that start is inside a chunk, the result is the chunk's first offset.
        """
        surplus = self.bytes - bytes_max
        i = 0
        for block, start in zip(self._blocks, self._starts, strict=True):
            if surplus <= 0:
                break
            size = sum(block.lengths[i - start :])
            if size <= surplus and block is not self._tail:
                surplus -= size
                i = start + len(block.times)
                continue
            while surplus > 0 and i < self.count - 1:
                surplus -= block.lengths[i - start]
                if surplus >= 0 or not self.entry(i).chunk:
                    i += 1
            break
        return self.start if i == 0 else Offset(self._base(i))

    def trim(self, offset: Offset) -> list[Dropped]:
        """Advance the log start to ``offset``, or past the hole that contains it. Return the dropped batches.

        The last block is kept for its timestamps, even if all its entries are dropped.
        """
        if offset <= self.start or not self.count:
            return []
        i = self.find(offset)
        self.start = self.end if i == self.count else Offset(max(offset, self._base(i)))
        if self.transactions is not None:
            self.transactions.trim(self.start)
        if i == 0:
            return []
        dropped: list[Dropped] = []
        gone = 0
        for block, start in zip(self._blocks, self._starts, strict=True):
            if start >= i:
                break
            first, last = max(0, -start), min(i - start, len(block.times))
            if first < last:
                dropped.append(Dropped(block, first, last))
                self._sealed_bytes -= sum(block.lengths[first:last])
            if i - start >= len(block.times) and block is not self._tail:
                gone += 1
        del self._blocks[:gone]
        self._starts = [start - i for start in self._starts[gone:]]
        self._find_tail()
        self.count -= i
        epochs = bisect_right(self._epoch_starts, self.start) - 1
        if epochs > 0:
            del self._epochs[:epochs]
            del self._epoch_starts[:epochs]
        if self.remote_bytes:
            self._count_objects(dropped, -1)
        return dropped

    def replace(self, slot: Slot, changes: Sequence[Change]) -> list[Dropped]:
        """Replace entries with ones in the value of ``slot`` or delete them, and return the old entries.

        The changes must be in offset order and name indexed entries other than the newest. The affected blocks and the
        one before them are rebuilt, so blocks that a snapshot is reading do not change.
        """
        numbers = [self.find(change.base_offset) for change in changes]
        first = max(0, bisect_right(self._starts, numbers[0]) - 2)
        last = bisect_right(self._starts, numbers[-1] + changes[-1].entries - 1) - 1
        old = self._blocks[first : last + 1]
        assembly = Assembly()
        dropped: list[Dropped] = []
        spans: dict[Block, array[int]] = {}

        def keep(i: int, stop: int) -> None:
            for block, start, until in self._parts(i, stop):
                if block not in spans:
                    spans[block] = block.spans_until(self._end_of(block))
                assembly.take(block, start, until, spans[block])

        kept_from = max(0, self._starts[first])
        for i, change in zip(numbers, changes, strict=True):
            keep(kept_from, i)
            kept_from = i + change.entries
            dropped += [Replaced(*part) if change.length else part for part in self._parts(i, kept_from)]
            if change.length:
                self._put(assembly, slot, i, change)
        keep(kept_from, self._starts[last] + len(old[-1].times))
        self.count -= sum([change.entries - bool(change.length) for change in changes])
        self._sealed_bytes -= sum(sum(block.lengths) for block in old if block is not self._tail)
        if first == 0:
            self._sealed_bytes += sum(old[0].lengths[: max(0, -self._starts[0])])
        new = assembly.blocks
        reaches_tail = old[-1] is self._tail
        self._sealed_bytes += sum(sum(block.lengths) for block in (new[:-1] if reaches_tail else new))
        self._blocks[first : last + 1] = new
        self._number(0 if first == 0 else self._starts[0])
        if self.remote_bytes:
            self._count_objects(dropped, -1)
        if is_object(slot):
            self.remote_bytes += changes[0].length
            self.remote_end = max(self.remote_end, self.entry(numbers[0]).end_offset)
        return dropped

    def _count_objects(self, parts: Sequence[Dropped], sign: int) -> None:
        for part in parts:
            block = part.block
            if found := objects_in(part):
                self.remote_bytes += sign * sum([block.lengths[j] for _, j in found])
                last = found[-1][1]
                end = block.offset + block.offsets[last] + block.spans_until(self.end)[last]
                self.remote_end = Offset(max(self.remote_end, end))

    def _put(self, assembly: Assembly, slot: Slot, i: int, change: Change) -> None:
        """Add the replacement for entry ``i``."""
        directory, summary = change.directory, change.summary
        if directory is not None:
            facts = ChunkFacts(Slot(max(1, *directory.slots)), directory.times[0])
            summary = ChunkSummary(directory.offset_ends[-1], directory.times[-1], facts)
        if summary is None:
            old = self.entry(i)
            assembly.put(old.base_offset, slot, change.at, change.length, old.max_timestamp, old.records)
            return
        first = change.base_offset if directory is None else directory.first
        assembly.put(first, slot, change.at, change.length, summary.last_time, summary.span, summary.facts)

    def close(self) -> list[Dropped]:
        """Close the partition for appends and reads, and return all its batches."""
        dropped = self.stored_ranges()
        self.open = False
        self._number(0)
        self.roll_back(Mark(0, self.end, self.epoch, 0))
        self._sealed_bytes = self.remote_bytes = 0
        self.producers = {}
        self.transactions = None
        return dropped

    def stored_ranges(self) -> list[Dropped]:
        """Return all indexed batches, by block."""
        found = [Dropped(block, 0, len(block.times)) for block in self._blocks]
        if found:
            found[0] = found[0]._replace(start=-self._starts[0])
        return found

    def stored_in(self, slots: set[Slot]) -> Iterator[int]:
        """Yield the index of each batch that is stored in these slots."""
        for number, (block, start, stop) in enumerate(self.stored_ranges()):
            if start == stop:
                continue
            if block.spans is None and not any(0 <= slot - block.slot <= block.slots[-1] for slot in slots):
                continue  # its slots are in order
            yield from [self._starts[number] + j for j in range(start, stop) if block.slot + block.slots[j] in slots]

    def within(self, slots: set[Slot]) -> list[tuple[Offset, Offset]]:
        """Return the first and last offset of each run of consecutive batches stored in these slots."""
        found: list[tuple[Offset, Offset]] = []
        for entry in map(self.entry, self.stored_in(slots)):
            last = Offset(entry.base_offset + entry.records - 1)
            if found and found[-1][1] + 1 == entry.base_offset:
                found[-1] = (found[-1][0], last)
            else:
                found.append((entry.base_offset, last))
        return found

    def freeze(self) -> FrozenLog:
        """Return the current state, unaffected by later changes.

        This is cheap. Full blocks are shared, and so are producers, which are copied on write during a snapshot.
        """
        blocks = self._blocks[:]
        if self._tail is not None:
            blocks[-1] = self._tail.copy()
        producers = list(self.producers.items())
        return FrozenLog(
            self.topic, self.partition, self.start, self.end, self.epoch, self.version, self.batch_bytes_max,
            self.count, -self._starts[0] if blocks else 0, self.config, self._epochs[:], self._epoch_starts[:],
            producers, blocks, self.cleaned, self.mirror, self.promoted_at,
        )  # fmt: skip

    @property
    def dormant(self) -> bool:
        """Whether another cluster fires the partition's timers and schedules, because it is a copy or frozen."""
        return self.frozen or self.mirror is not None

    def configure(self, config: dict[str, str]) -> None:
        """Adopt the topic's settings."""
        self.config = config
        self.settings = ParsedSettings.of(config)
        self.filters = filters_in(config)
        self.frozen = self.settings.is_frozen
        self.delivers = not self.settings.freeze

    def become(self, frozen: FrozenLog) -> None:
        """Adopt the state in ``frozen``, which must not be used afterwards."""
        self.start, self.end, self.epoch = frozen.start, frozen.end, frozen.epoch
        self.version, self.batch_bytes_max = frozen.version, frozen.batch_bytes_max
        self.configure(frozen.config)
        self.promoted_at = frozen.promoted_at
        self.count, self.cleaned, self.mirror = frozen.batches, frozen.cleaned, frozen.mirror
        self._epochs, self._epoch_starts = frozen.epochs, frozen.epoch_starts
        self.producers = dict(frozen.producers)
        self.transactions = self.time_bounds = None
        self._blocks = frozen.blocks
        self._number(-frozen.skip)
        self._sealed_bytes = sum(block.bytes_of(0, len(block.times)) for block in self._blocks[:-1])
        if self._blocks:
            self._sealed_bytes -= sum(self._blocks[0].lengths[: frozen.skip])
        self.remote_bytes, self.remote_end = 0, Offset(0)
        self._count_objects(self.stored_ranges(), +1)

    def _locate(self, i: int) -> tuple[Block, int]:
        """Return the block of entry ``i``, and the entry's index in it."""
        if i >= self._tail_start and self._tail is not None:
            return self._tail, i - self._tail_start
        number = bisect_right(self._starts, i) - 1
        return self._blocks[number], i - self._starts[number]

    def _parts(self, i: int, stop: int) -> Iterator[Dropped]:
        """Yield the entries ``i:stop``, by block."""
        for number in range(max(0, bisect_right(self._starts, i) - 1), len(self._blocks)):
            block, start = self._blocks[number], self._starts[number]
            if start >= stop:
                return
            first, last = max(0, i - start), min(stop - start, len(block.times))
            if first < last:
                yield Dropped(block, first, last)

    def _end_of(self, block: Block) -> Offset:
        """Return the offset at which the next block begins, or the end of the partition."""
        number = bisect_right(self._blocks, block.offset, key=_block_offset)
        return self._blocks[number].offset if number < len(self._blocks) else self.end

    def _base(self, i: int) -> int:
        block, j = self._locate(i)
        return block.offset + block.offsets[j]

    def _number(self, start: int) -> None:
        """Renumber the entries of all blocks, beginning with ``start``."""
        self._starts = []
        for block in self._blocks:
            self._starts.append(start)
            start += len(block.times)
        self._find_tail()

    def _find_tail(self) -> None:
        self._tail = self._blocks[-1] if self._blocks else None
        self._tail_start = self._starts[-1] if self._blocks else 0
