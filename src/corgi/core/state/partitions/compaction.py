"""Compaction by key: which records of a batch survive, and the COMPACTED command that stores the result.

Only the newest record of each key is guaranteed to stay. A record without a value is a tombstone: it deletes the key's
older records, and is itself deleted some time later. Offsets and order never change. Records without a key predate
compaction and are kept.

Compaction stays below the last stable offset, where every transaction has ended. From levels.COMPACTED_TRANSACTIONS on,
committed records count like any others, aborted batches are dropped, and markers expire like tombstones. Below that
level transactional batches are left alone, and so a partition that has had transactions keeps all its tombstones.

A COMPACTED command names entries by base offset, each with its replacement. That of a chunk is a chunk. It also says
how many commands had replaced entries of the partition when they were read. Apart from those, the index changes only at
its two ends. So if that count still holds and the entries still exist, they are the ones that the sender read.

Invariants: a committed record is dropped only if a newer one with its key is stored, or it is an expired tombstone
without an older record of its key. An aborted range is known for exactly as long as its marker is stored.
"""

import struct
from collections.abc import Container, Sequence
from enum import Enum, auto
from typing import NamedTuple, override

from corgi.base import errors, levels
from corgi.base.batches.batch import (
    ATTRIBUTE_CONTROL,
    ATTRIBUTE_TRANSACTIONAL,
    HEADER_BYTES,
    LENGTH_OVERHEAD,
    MAGIC,
    parse_header,
)
from corgi.base.batches.chunks import directory_of
from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import FIRST_USER_TOPIC, Offset, TopicId
from corgi.base.levels import Level
from corgi.base.limits import KEYS_BYTES_MAX, KIB
from corgi.base.records import OpenBatch
from corgi.core.state.atomic.partition_transactions import PartitionTransactions
from corgi.core.state.delays.timer_parts import part_ids
from corgi.core.state.delays.timers import message_count
from corgi.core.state.group_state import GroupState
from corgi.core.state.partitions.index import Change, Cleaned, Entry, PartitionLog, chunk_change

KEY_OVERHEAD_BYTES = 180  # per key in a dictionary: the bytes object, the offset, and the table entry
SHARDS = 128  # dictionaries, so that resizing or freeing one takes under a millisecond
CHANGES_MAX = 512  # per command
COMMAND_BYTES = 256 * KIB  # per command, unless a single batch is larger
ENTRIES_MAX = 2048  # index entries that one command may span; limits the time to apply it

_HEAD = struct.Struct(">IIQQQBxxxI")  # topic, partition, before, done_to, horizon, flags, number of changes
_CHANGE = struct.Struct(">QI")  # base offset, length of the replacement
_TOMBSTONES_LEFT = 1
_BEYOND_ALL_OFFSETS = 2**63

Verdict = tuple[int, str]
_DONE: Verdict = (errors.OK, "")
_MALFORMED: Verdict = (errors.INVALID_ARGUMENT, "the compaction command does not decode")


class Compacted(NamedTuple):
    """COMPACTED: replacements for the named batches. A replacement of None deletes the batch.

    Attributes:
        before: The number of such commands that the partition had applied.
        done_to: In the last command of a pass, the offset up to which the pass has read. Otherwise 0.
        horizon: The offset below which tombstones and markers were dropped, or 0.
        tombstones_left: Whether tombstones or markers remain below ``done_to``.
    """

    topic: TopicId
    partition: int
    before: int
    done_to: Offset
    horizon: Offset
    tombstones_left: bool
    changes: Sequence[tuple[Offset, Buffer | None]]


def encode_compacted(wanted: Compacted) -> bytes:
    """Return the body of the command."""
    batches = [b"" if batch is None else batch for _, batch in wanted.changes]
    flag = _TOMBSTONES_LEFT if wanted.tombstones_left else 0
    head = _HEAD.pack(wanted.topic, wanted.partition, wanted.before, wanted.done_to, wanted.horizon, flag, len(batches))
    table = [_CHANGE.pack(offset, len(batch)) for (offset, _), batch in zip(wanted.changes, batches, strict=True)]
    return b"".join((head, *table, *batches))


def apply_compacted(state: GroupState, value: Buffer, at: int, end: int) -> Verdict:
    """Apply the command whose body is ``value[at:end]``, completely or not at all."""
    if end - at < _HEAD.size:
        return _MALFORMED
    topic, partition, before, done_to, horizon, flag, count = _HEAD.unpack_from(value, at)
    at += _HEAD.size
    batch_at = at + count * _CHANGE.size
    if batch_at > end or count > CHANGES_MAX or flag & ~_TOMBSTONES_LEFT:
        return _MALFORMED
    changes: list[Change] = []
    for offset, length in _CHANGE.iter_unpack(value[at:batch_at]):
        changes.append(Change(Offset(offset), batch_at, length))
        batch_at += length
    if batch_at != end:
        return _MALFORMED
    log = state.partitions.get((TopicId(topic), partition))
    if log is None or log.cleaned.commands != before or not log.settings.compacted:
        return errors.UNSETTLED, "the partition has changed since it was read"
    verdict = _check(state, log, Offset(done_to), Offset(horizon))
    if verdict[0]:
        return verdict
    verdict = _check_changes(log, value, changes)
    if verdict[0]:
        return verdict
    changes = [replacement(log.entry(log.find(change.base_offset)), value, change) or change for change in changes]
    transactions = outcomes(log, state.level)
    if transactions is not None:
        markers = [marker for change in changes for marker in changed_abort_markers(log, change)]
        verdict = _check_transactions(log, transactions, changes, markers, Offset(done_to), Offset(horizon))
        if verdict[0]:
            return verdict
        for marker in markers:
            transactions.forget(marker)
    state.touch(log)
    if changes:
        state.dropped.extend(log.replace(state.applied, changes))
        state.stored += sum(1 for change in changes if change.length)
    log.cleaned = _after(log.cleaned, state.elapsed_ms, Offset(done_to), Offset(horizon), left=bool(flag))
    return _DONE


def _check(state: GroupState, log: PartitionLog, done_to: Offset, horizon: Offset) -> Verdict:
    """Check the end of the pass, and that dropped tombstones had expired."""
    cleaned = log.cleaned
    if done_to and not cleaned.to <= done_to <= log.end:
        return errors.INVALID_ARGUMENT, "the compaction pass ends outside the partition"
    if horizon and (
        horizon != cleaned.horizon or state.elapsed_ms < cleaned.horizon_ms + log.settings.delete_retention_ms
    ):
        return errors.INVALID_ARGUMENT, "tombstones were dropped before they expired"
    return _DONE


def _check_changes(log: PartitionLog, value: Buffer, changes: list[Change]) -> Verdict:
    """Check that the named batches are in the index and in order, and that each replacement covers its offsets."""
    last = -1
    for change in changes:
        i = log.find(change.base_offset)
        if change.base_offset <= last or i >= log.count - 1:
            return errors.INVALID_ARGUMENT, "the command names batches out of order, or the newest batch"
        last = change.base_offset
        entry = log.entry(i)
        if entry.base_offset != change.base_offset:
            return errors.UNSETTLED, "a batch is no longer stored"
        if replacement(entry, value, change) is None:
            return errors.CORRUPT_BATCH, "a replacement does not cover the offsets of its batch"
    return _DONE


def _check_transactions(
    log: PartitionLog,
    transactions: PartitionTransactions,
    changes: list[Change],
    markers: list[Offset],
    done_to: Offset,
    horizon: Offset,
) -> Verdict:
    """Check that the command stays below the open transactions, and only drops abort markers that have expired."""
    stable = transactions.stable_end(log.end)
    if done_to > stable or (changes and changes[-1].base_offset >= stable):
        return errors.INVALID_ARGUMENT, "the command reaches into an open transaction"
    rewritten = {change.base_offset for change in changes if change.length and change.directory is None}
    if any(marker >= horizon or marker in rewritten for marker in markers):
        return errors.INVALID_ARGUMENT, "an abort marker was changed before it expired"
    return _DONE


def changed_abort_markers(log: PartitionLog, change: Change) -> list[Offset]:
    """Return the offsets of the abort markers that a change of one entry does not keep."""
    transactions = log.transactions
    if transactions is None:
        return []
    entry, directory = log.entry(log.find(change.base_offset)), change.directory
    if not entry.chunk:
        return [entry.base_offset] if transactions.is_abort_marker(entry.base_offset) else []
    markers = transactions.abort_markers(entry.base_offset, entry.end_offset)
    if directory is None:
        return markers
    return [marker for marker in markers if not directory.has_batch_ending_at(marker + 1)]


def replacement(entry: Entry, value: Buffer, change: Change) -> Change | None:
    """Return the change as the index takes it, or None if its bytes in ``value`` cannot replace ``entry``."""
    if not change.length:
        return change
    if not entry.chunk:
        return change if _fits_span(value, change, entry.records) else None
    directory = directory_of(memoryview(value)[change.at : change.at + change.length])
    if directory is None or directory.first < entry.base_offset:
        return None
    fits = directory.offset_before(directory.count) <= entry.end_offset
    return chunk_change(change.base_offset, change.at, directory) if fits else None


def _fits_span(value: Buffer, change: Change, span: int) -> bool:
    """Return whether a replacement is a batch that covers ``span`` offsets."""
    if change.length < HEADER_BYTES:
        return False
    header = parse_header(value, change.at)
    return (
        header.length + LENGTH_OVERHEAD == change.length
        and header.magic == MAGIC
        and header.last_offset_delta + 1 == span
        and 0 < header.record_count <= span
    )


def _after(cleaned: Cleaned, elapsed_ms: int, done_to: Offset, horizon: Offset, *, left: bool) -> Cleaned:
    commands = cleaned.commands + 1
    if not done_to:
        return cleaned._replace(commands=commands)
    if not left:
        return Cleaned(commands, done_to, was_unchecked=cleaned.was_unchecked)
    if cleaned.horizon and cleaned.horizon != horizon:
        return cleaned._replace(commands=commands, to=done_to)  # keep the pending horizon; do not postpone it
    return Cleaned(commands, done_to, done_to, elapsed_ms, cleaned.was_unchecked)


def outcomes(log: PartitionLog, level: Level) -> PartitionTransactions | None:
    """Return the outcomes of the partition's transactions, or None if there are no transactional batches to compact."""
    return log.transactions if level >= levels.COMPACTED_TRANSACTIONS else None


def restart_incomplete(state: GroupState) -> None:
    """Restart compaction where earlier passes may have skipped records, on reaching levels.COMPACTED_TRANSACTIONS.

    Their progress and their horizon do not hold there. Counting this as a command also refuses the rest of a running
    pass. A topic that is not compacted now is included, because it may be compacted later.
    """
    for log in state.partitions.values():
        if log.topic >= FIRST_USER_TOPIC and not log.settings.queues and _may_be_incomplete(log):
            state.touch(log)
            log.cleaned = Cleaned(log.cleaned.commands + 1)


def note_unchecked(state: GroupState) -> None:
    """Record which tables have been compacted, on reaching levels.CHECKED_TOMBSTONES. A running pass is refused."""
    for log in state.partitions.values():
        if log.topic >= FIRST_USER_TOPIC and log.cleaned.to and not log.settings.queues:
            state.touch(log)
            log.cleaned = log.cleaned._replace(commands=log.cleaned.commands + 1, was_unchecked=True)


def _may_be_incomplete(log: PartitionLog) -> bool:
    """Return whether a pass below levels.COMPACTED_TRANSACTIONS may have left older records of a tombstone's key.

    Such a pass skips transactional batches. One of release 0.3.0 also skips a batch that begins below the log start.
    """
    return log.transactions is not None or (log.count > 0 and log.entry(0).base_offset < log.start)


def horizon_due(log: PartitionLog, elapsed_ms: int, level: Level = levels.NEWEST) -> Offset:
    """Return the offset below which tombstones and markers may be dropped at this log time, or 0 if there is none."""
    cleaned = log.cleaned
    if level < levels.COMPACTED_TRANSACTIONS and _may_be_incomplete(log):
        return Offset(0)
    if cleaned.horizon and elapsed_ms >= cleaned.horizon_ms + log.settings.delete_retention_ms:
        return cleaned.horizon
    return Offset(0)


class NewestOffsets:
    """The newest offset of each key, within a memory limit."""

    __slots__ = ("_bytes_max", "_shards", "size")

    def __init__(self, bytes_max: int = KEYS_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._shards: list[dict[bytes, int]] = [{} for _ in range(SHARDS)]
        self.size = 0  # in bytes

    @property
    def full(self) -> bool:
        return self.size >= self._bytes_max

    def get(self, key: bytes) -> int:
        """Return the key's newest offset, or -1 if the key was not seen."""
        return self._shards[hash(key) % SHARDS].get(key, -1)

    def has_parts(self, _record: DecodedRecord) -> bool:
        """Return whether a superseded record is still needed under other keys."""
        return False

    def add(self, batch: Buffer, base_offset: Offset, transactions: PartitionTransactions | None = None) -> int:
        """Add the committed records of a batch, and return their number. Batches must be added in offset order."""
        found = _opened(batch) if _kind(batch, base_offset, transactions) is _Kind.RECORDS else None
        if found is None:
            return 0
        opened, records = found
        shift = base_offset - opened.header.base_offset
        shards = self._shards
        for record in records:
            key = record.key
            if key is not None:
                shard = shards[hash(key) % SHARDS]
                if key not in shard:
                    self.size += len(key) + KEY_OVERHEAD_BYTES
                shard[key] = record.offset + shift
        return len(records)

    def free(self) -> bool:
        """Free part of the memory. Return whether more is left."""
        if self._shards:
            self._shards.pop()
        return bool(self._shards)


class PendingTimers(NewestOffsets):
    """The newest offsets for `__delay`, taken from the timer table so that a pass needs no memory for keys.

    Only the records of pending timers are kept. Their state is in snapshots, so nothing needs an ended timer's records.
    """

    __slots__ = ("_state",)

    def __init__(self, state: GroupState) -> None:
        super().__init__()
        self._state = state

    @override
    def get(self, key: bytes) -> int:
        timer = self._state.timers.by_id.get(key)
        return _BEYOND_ALL_OFFSETS if timer is None else timer.offset

    @override
    def has_parts(self, record: DecodedRecord) -> bool:
        if record.value is None or (count := message_count(record.value)) < 2:
            return False
        return any(map(self._state.timers.by_id.__contains__, part_ids(record.key or b"", count)))


class Survivors(NamedTuple):
    """The result of compacting a batch: the batch itself, a smaller one, or None."""

    batch: Buffer | None
    tombstones: bool  # it has tombstones, or is a marker, that a later pass can drop
    records: int  # the number of dropped records
    opaque: bool = False  # its records cannot be decoded, so any later tombstone may hide one of them


def survivors(
    batch: Buffer,
    base_offset: Offset,
    newest: NewestOffsets,
    horizon: Offset,
    transactions: PartitionTransactions | None = None,
    *,
    after_opaque: bool = False,
    shadowed: Container[bytes] = (),
) -> Survivors:
    """Compact a batch: keep only the newest committed record of each key, and no tombstone or marker below ``horizon``.

    ``transactions`` is the result of ``outcomes``. With ``after_opaque``, tombstones do not expire. Those of the
    ``shadowed`` keys never do.
    """
    kind = _kind(batch, base_offset, transactions)
    if kind is _Kind.ABORTED or (kind is _Kind.MARKER and base_offset < horizon):
        return Survivors(None, tombstones=False, records=parse_header(batch).record_count)
    found = _opened(batch) if kind is _Kind.RECORDS else None
    if found is None:
        return Survivors(batch, tombstones=kind is _Kind.MARKER, records=0, opaque=kind is _Kind.RECORDS)
    opened, records = found
    shift = base_offset - opened.header.base_offset
    kept_from = 0 if after_opaque else horizon
    kept: list[bool] = []
    tombstones = False
    for record in records:
        key, offset = record.key, record.offset + shift
        keep = key is None or (
            newest.get(key) <= offset and (record.value is not None or offset >= kept_from or key in shadowed)
        )
        kept.append(keep or newest.has_parts(record))
        if keep and key is not None and record.value is None:
            tombstones = not after_opaque
    dropped = kept.count(False)
    if kept and not dropped:  # a batch without records only ended a mirrored partition
        return Survivors(batch, tombstones, 0)
    return Survivors(opened.only(kept) if dropped < len(kept) else None, tombstones, dropped)


class _Kind(Enum):
    RECORDS = auto()  # plain or committed
    ABORTED = auto()
    MARKER = auto()
    EXEMPT = auto()  # transactional, below levels.COMPACTED_TRANSACTIONS


def _kind(batch: Buffer, base_offset: Offset, transactions: PartitionTransactions | None) -> _Kind:
    """Classify a batch below the last stable offset."""
    header = parse_header(batch)
    if not header.attributes & (ATTRIBUTE_CONTROL | ATTRIBUTE_TRANSACTIONAL):
        return _Kind.RECORDS
    if transactions is None:
        return _Kind.EXEMPT
    if header.attributes & ATTRIBUTE_CONTROL:
        return _Kind.MARKER
    return _Kind.ABORTED if transactions.hides(header.producer_id, base_offset) else _Kind.RECORDS


def _opened(batch: Buffer) -> tuple[OpenBatch, list[DecodedRecord]] | None:
    """Return the opened batch and its records, or None if they cannot be decoded."""
    try:
        opened = OpenBatch(batch)
        return opened, list(opened)
    except CorgiError:
        return None  # a client stored records that cannot be decoded
