"""One pass of ``cleanup=settled`` over a partition: which batches to drop, rewrite and move.

A pass is a generator without I/O. It yields a request, and ``reclaiming`` resumes it with the result. The index may
change at every yield, so the pass remembers offsets and never positions in the index.

A pass visits only the batches in which something was settled since the previous pass:
- A batch that is completely settled is dropped without being read.
- A batch in which the settled records reach ``min_cleanable_dirty_ratio`` is rewritten without them. At the default of
  0.5, all rewrites of a batch together write fewer records than the batch had.
- A Paxos value stays on disk while any batch in it is live. When a range of offsets is mostly settled and has stopped
  changing, its remaining batches are moved out of the values that they alone would keep.

The marker of an aborted transaction stays until the log start passes it. Kafka clients need it to see where the
aborted range ends; without it they would skip the producer's later messages too.
"""

from collections.abc import Generator, Iterator
from itertools import pairwise
from typing import Any, NamedTuple

from corgi.base.batches.chunks import chunk_at
from corgi.base.cluster.command import DATA_HEADER, Buffer, CommandKind, iter_commands
from corgi.base.errors import CorgiError
from corgi.base.ids import CHECKPOINTS, Offset, Slot
from corgi.base.limits import KIB
from corgi.base.records import OpenBatch
from corgi.broker.service.host import PaxosGroup
from corgi.broker.service.steps import STEP
from corgi.core.state.atomic.partition_transactions import PartitionTransactions
from corgi.core.state.partitions.chunk_rewrites import ChunkRewrite
from corgi.core.state.partitions.compaction import CHANGES_MAX, COMMAND_BYTES, ENTRIES_MAX
from corgi.core.state.partitions.index import Entry, PartitionLog
from corgi.core.state.partitions.reclaim import Rewrite, SettledByAll, decided_end, declared_sets, encode_reclaim
from corgi.core.state.queues.settled import FULL, PIECE, PIECE_BITS

SPARSE = 4  # a value or a range of offsets is sparse if less than one part in this many is live
WASTE_BYTES_MIN = 4 * KIB  # a move must free at least this much
CHECKPOINTS_PER_PASS = 4_096  # index entries of `__checkpoints`, so that they do not delay the topics
_BYTES_PER_WORK = 256  # decoding this much takes about as long as visiting one index entry


class Read(NamedTuple):
    """Request for a Paxos value. The result is the value, or None if it cannot be read now."""

    slot: Slot


class Propose(NamedTuple):
    """Request to apply a RECLAIM command. The pass is resumed only if that succeeds."""

    body: bytes
    copied_bytes: int


# An integer reports work, counted in index entries.
type Request = Read | Propose | int
type Requests = Generator[Request, Buffer | None]


class Progress:
    """What earlier passes have handled in a partition. Only the leader has it; a new leader starts from nothing."""

    __slots__ = ("handled", "moved_to", "unpacked")

    def __init__(self) -> None:
        self.handled: dict[int, int] = {}  # the settled bits that were acted on, by piece
        self.unpacked: set[int] = set()  # pieces that have changed since their batches were last moved
        self.moved_to = Offset(0)  # for `__checkpoints`: the first offset that no pass has examined


class ReclaimPass:
    """One pass. With ``drop_only`` it copies nothing, which is for a full disk.

    It leaves the batches from the offset ``young`` on. ``unfinished`` is true afterwards if another pass is needed even
    if nothing more is settled.
    """

    def __init__(
        self,
        group: PaxosGroup,
        log: PartitionLog,
        progress: Progress,
        young: Offset,
        *,
        elapsed_ms: int = 0,
        drop_only: bool = False,
    ) -> None:
        self._group = group
        self._log = log
        self._progress = progress
        self._elapsed_ms = elapsed_ms
        self._drop_only = drop_only
        self._version = log.cleaned.commands
        self._end = min(young, decided_end(log), log.entry(log.count - 1).base_offset) if log.count else log.start
        self._end_before(self._end)
        self._rewrites: list[Rewrite] = []
        self._size = 0
        self._value_slot = Slot(0)
        self._value: Buffer | None = None
        self._atomic: list[range] | None = None  # where the commands with results are in that value
        self.unfinished = drop_only

    def run(self) -> Requests:
        """Yield the requests of the whole pass."""
        return self._move_checkpoints() if self._log.topic == CHECKPOINTS else self._reclaim()

    def _end_before(self, offset: Offset) -> None:
        """Leave the batches from the one with this offset on. A chunk is handled as a whole."""
        self._end = min(self._end, offset)
        if (i := self._log.find(offset)) < self._log.count:
            self._end = min(self._end, self._log.entry(i).base_offset)

    def _reclaim(self) -> Requests:
        sets = declared_sets(self._group.machine, self._log)
        if not sets:
            return
        cancelled = yield from first_cancelled(self._group, self._log, self._end, self._elapsed_ms, STEP)
        if waits := cancelled < self._end:  # its lease may end without any command
            self._end_before(cancelled)
        settled, progress = SettledByAll(sets), self._progress
        handled: dict[int, int] = {}
        changed: set[int] = set()
        position = max(settled.floor, self._log.start)  # TRIM_SETTLED deletes everything below
        for number in settled.piece_numbers():
            bits = handled[number] = _below(settled.piece(number), self._end - (number << PIECE_BITS))
            before = progress.handled.get(number, 0)
            if bits != before:
                changed.add(number)
                position = yield from self._reclaim_piece(settled, number << PIECE_BITS, bits & ~before, position)
            yield len(sets)
        yield from self._propose()
        if not self.unfinished:
            progress.handled = handled
        progress.unpacked = (progress.unpacked | changed) & handled.keys()
        if not self._drop_only:
            yield from self._pack(settled, sorted(progress.unpacked - changed))
            progress.unpacked &= changed
        self.unfinished |= bool(progress.unpacked) or waits

    def _reclaim_piece(
        self, settled: SettledByAll, base: int, new_bits: int, position: Offset
    ) -> Generator[Request, Buffer | None, Offset]:
        """Visit the batches from ``position`` on that have a bit in ``new_bits``. Return where the last one ends."""
        log = self._log
        while ahead := new_bits >> (skipped := max(0, position - base)):
            offset = Offset(base + skipped + (ahead & -ahead).bit_length() - 1)
            i = log.find(offset)
            if i >= log.count:
                return log.end
            entry = log.entry(i)
            if entry.base_offset > offset:  # a hole
                position = entry.base_offset
            else:
                position = Offset(entry.base_offset + entry.records)
                yield from self._reclaim_batch(entry, settled.bits(entry.base_offset, entry.records))
            yield 1
        return position

    def _reclaim_batch(self, entry: Entry, settled_bits: int) -> Requests:
        transactions = self._log.transactions
        markers = [] if transactions is None else _abort_markers(transactions, entry)
        if markers and not entry.chunk:
            return
        unsettled = entry.records - settled_bits.bit_count()
        if not unsettled and not markers:
            yield from self._add(Rewrite(entry.base_offset, settled_bits, b""))
            return
        kept_share = 1 - self._log.settings.min_cleanable_dirty_ratio
        if self._drop_only or unsettled > kept_share * entry.records:
            return
        batch = yield from self._read(entry)
        if batch is not None and entry.chunk:
            yield from self._reclaim_chunk(
                entry, settled_bits & ~sum([1 << one - entry.base_offset for one in markers])
            )
        elif batch is not None:
            rest = without_settled(batch, settled_bits, kept_share)
            yield len(batch) // _BYTES_PER_WORK
            if rest is None:
                return  # dropped when its holes are settled too
            if rest is not batch:
                yield from self._add(Rewrite(entry.base_offset, settled_bits, rest))

    def _reclaim_chunk(self, entry: Entry, settled_bits: int) -> Requests:
        """Rewrite the chunk that was just read, if enough of it is settled."""
        assert self._value is not None
        rewrite = ChunkRewrite(entry, self._value)
        bitmap = settled_bits.to_bytes((entry.records + 7) // 8, "little")
        kept_share, kept_bytes = 1 - self._log.settings.min_cleanable_dirty_ratio, 0
        while (batch := rewrite.batch) is not None:
            data, bits = rewrite.data, _bits_at(bitmap, batch.base_offset - entry.base_offset, batch.records)
            rest: Buffer | None = None
            if bits.bit_count() < batch.records:
                rest = without_settled(data, bits, 1.0) if bits else data
            rewrite.keep(rest, changed=rest is not data)
            kept_bytes += 0 if rest is None else len(rest)
            yield 1 + len(data) // _BYTES_PER_WORK
        if rewrite.changed and kept_bytes <= kept_share * entry.length:
            removed = settled_bits if kept_bytes else (1 << entry.records) - 1
            if removed == settled_bits:  # otherwise it is dropped when its holes are settled too
                yield from self._add(Rewrite(entry.base_offset, removed, rewrite.result()))

    def _pack(self, settled: SettledByAll, numbers: list[int]) -> Requests:
        """Move the batches of sparse pieces out of sparse values."""
        moved_to = Offset(0)  # a batch may reach into the next piece
        for number in numbers:
            base = number << PIECE_BITS
            first, end = max(base, self._log.start, settled.floor), min(base + PIECE, self._end)
            count = end - first
            if count > 0 and SPARSE * (count - settled.bits(first, count).bit_count()) <= count:
                moved_to = yield from self._move(Offset(max(first, moved_to)), Offset(end))
            yield 1
        yield from self._propose()

    def _move_checkpoints(self) -> Requests:
        """Move the trace history out of the values that it shares with messages, which it would keep on disk."""
        log, progress = self._log, self._progress
        first = log.find(progress.moved_to)
        if self._drop_only or first >= log.count - 1:
            return
        end = log.entry(min(first + CHECKPOINTS_PER_PASS, log.count - 1)).base_offset
        yield from self._move(progress.moved_to, end)
        yield from self._propose()
        if not self.unfinished:
            progress.moved_to = end
        self.unfinished |= end < self._end

    def _move(self, first: Offset, end: Offset) -> Generator[Request, Buffer | None, Offset]:
        """Move the batches in a range that are in sparse values. Return where the last batch of the range ends."""
        live_bytes: dict[Slot, int] = {}
        for entry in self._entries(first, end):
            live_bytes[entry.slot] = live_bytes.get(entry.slot, 0) + entry.length
            yield 1
        for entry in self._entries(first, end):
            first = Offset(entry.base_offset + entry.records)
            if self._group.slots.length(entry.slot) >= SPARSE * live_bytes.get(entry.slot, 0) + WASTE_BYTES_MIN:
                batch = yield from self._read(entry)
                if batch is not None and not self._links_results(entry):
                    yield from self._add(Rewrite(entry.base_offset, 0, self._whole(entry)))
                yield 1 + entry.length // _BYTES_PER_WORK
            yield 1
        return first

    def _whole(self, entry: Entry) -> bytes:
        """Return the batch or the chunk that was just read."""
        value = self._value
        assert value is not None
        return chunk_at(value, entry.at, entry.length) if entry.chunk else bytes(entry.data(value))

    def _links_results(self, entry: Entry) -> bool:
        """Return whether this is a settlement stored atomically with results. Traces find those by their command."""
        value = self._value
        if self._log.topic != CHECKPOINTS or value is None:
            return False
        if self._atomic is None:
            self._atomic = [
                range(command.body_at, command.body_at + len(command.body))
                for command in iter_commands(value)
                if command.kind == CommandKind.DATA and _has_guarded_results(command.body)
            ]
        return any(entry.at in body for body in self._atomic)

    def _entries(self, position: Offset, end: Offset) -> Iterator[Entry]:
        log = self._log
        while (i := log.find(position)) < log.count and (entry := log.entry(i)).base_offset < end:
            position = Offset(entry.base_offset + entry.records)
            yield entry

    def _read(self, entry: Entry) -> Generator[Request, Buffer | None, Buffer | None]:
        """Return the stored batch. If it cannot be read, return None and leave it to a later pass."""
        if self._value_slot != entry.slot:
            self._value = yield Read(entry.slot)
            self._value_slot = entry.slot
            self._atomic = None
        value = self._value
        if value is None:
            self.unfinished = True
            return None
        return memoryview(value)[entry.at : entry.at + entry.length]

    def _add(self, rewrite: Rewrite) -> Requests:
        """Add a change to the next command, after proposing the previous ones if that command is full."""
        log, rewrites = self._log, self._rewrites
        if rewrites and (
            len(rewrites) >= CHANGES_MAX
            or self._size >= COMMAND_BYTES
            or log.find(rewrite.base_offset) - log.find(rewrites[0].base_offset) >= ENTRIES_MAX
        ):
            yield from self._propose()
        self._rewrites.append(rewrite)
        self._size += len(rewrite.batch) + rewrite.removed.bit_length() // 8

    def _propose(self) -> Requests:
        rewrites, self._rewrites, self._size = self._rewrites, [], 0
        if rewrites:
            body = encode_reclaim(self._log.topic, self._log.partition, self._version, rewrites)
            yield Propose(body, sum(len(one.batch) for one in rewrites))
            self._version += 1


def first_cancelled[T](
    group: PaxosGroup, log: PartitionLog, end: Offset, elapsed_ms: int, pause: T
) -> Generator[T, Any, Offset]:
    """Return the first cancelled message that has a timed lease, or ``end``. Yield ``pause`` after each STEP leases.

    It must stay stored, because a new leader needs it to know which key must wait. This examines the settled sets as
    they are at its first step.
    """
    count = 0
    for settled in list(group.machine.settled.by_partition.get((log.topic, log.partition), {}).values()):
        for first, _, _ in settled.tries.leases(elapsed_ms):
            if first >= end:
                break
            if first >= log.start and settled.has(first):
                end = Offset(first)
            count += 1
            if not count % STEP:
                yield pause
    return end


def without_settled(batch: Buffer, settled_bits: int, kept_share: float) -> Buffer | None:
    """Return a batch without its settled records, or None if it has no others.

    The batch itself is returned if more than ``kept_share`` of its records would stay, or if its records cannot be
    decoded or have offsets that contradict the header.
    """
    try:
        opened = OpenBatch(batch)
        base, span = opened.header.base_offset, opened.header.last_offset_delta + 1
        deltas = [record.offset - base for record in opened]
    except CorgiError:
        return batch
    if any(before >= after for before, after in pairwise((-1, *deltas, span))):
        return batch
    bitmap = settled_bits.to_bytes((span + 7) // 8, "little")
    kept = [index for index, delta in enumerate(deltas) if not bitmap[delta >> 3] >> (delta & 7) & 1]
    if len(kept) == len(deltas) or len(kept) > kept_share * len(deltas):
        return batch
    return opened.pick(kept) if kept else None


def _abort_markers(transactions: PartitionTransactions, entry: Entry) -> list[Offset]:
    if entry.chunk:
        return transactions.abort_markers(entry.base_offset, entry.end_offset)
    return [entry.base_offset] if entry.records == 1 and transactions.is_abort_marker(entry.base_offset) else []


def _bits_at(bitmap: bytes, first: int, count: int) -> int:
    some = int.from_bytes(bitmap[first >> 3 : (first + count + 7 >> 3) + 1], "little")
    return some >> (first & 7) & (1 << count) - 1


def _has_guarded_results(body: Buffer) -> bool:
    guards, _, appends = DATA_HEADER.unpack_from(body)
    return bool(guards and appends > 1)


def _below(bits: int, count: int) -> int:
    """Return the lowest ``count`` bits of a piece. A complete piece shares one object with all others."""
    if count >= PIECE:
        return FULL if bits == FULL else bits
    return bits & (1 << max(count, 0)) - 1
