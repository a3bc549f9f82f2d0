"""Replicated rules for ``cleanup=settled``: deleting the messages that every declared consumer group has settled.

In a topic of the kind "tasks", every consumer group that has started counts as declared. Leaders plan with those groups
at any feature level, and from ``levels.AWAITED_WORKERS`` on the commands are checked against them too.

There are two commands. TRIM_SETTLED moves the log start over a settled prefix. RECLAIM works above the first unsettled
message: it drops a batch, replaces it with a copy that lacks the settled records, or moves it unchanged out of a large
Paxos value. Offsets never change.

The leader plans both from the state it has applied, which may be outdated by the time the command is chosen:
1. The leader sees that all declared groups have settled offset 7, and proposes to delete it.
2. An operator reopens offset 7, resets a group, or declares another group. That command is chosen first.
3. The deletion is applied.
Step 3 therefore checks the settled sets again. TRIM_SETTLED stops at the first unsettled offset, and RECLAIM is
refused as a whole.

Invariant: a record is deleted only if every declared group has settled it when the command is applied.
"""

import struct
from collections.abc import Sequence
from typing import NamedTuple

from corgi.base import errors, levels
from corgi.base.cluster.command import Buffer
from corgi.base.ids import CHECKPOINTS, Offset, TopicId
from corgi.core.state.commands import decode_log_start
from corgi.core.state.group_state import GroupState
from corgi.core.state.partitions.compaction import CHANGES_MAX, replacement
from corgi.core.state.partitions.index import Change, PartitionLog
from corgi.core.state.queues.settled import FULL, PIECE, PIECE_BITS, Settled

_HEAD = struct.Struct(">IIQI")  # topic, partition, index version, number of rewrites
_REWRITE = struct.Struct(">QII")  # base offset, bytes of the bitmap, bytes of the batch

Verdict = tuple[int, str]
_DONE: Verdict = (errors.OK, "")
_MALFORMED: Verdict = (errors.INVALID_ARGUMENT, "the reclaim command does not decode")
_UNSUPPORTED: Verdict = (errors.BY_CODE["unsupported-version"].number, "cleanup=settled needs feature level 3")


class Rewrite(NamedTuple):
    """The replacement for the batch or chunk at ``base_offset``. ``batch`` is empty if nothing is left of it.

    ``removed`` has bit i set if the replacement lacks offset ``base_offset + i``. It is 0 for a batch that only moves.
    """

    base_offset: Offset
    removed: int
    batch: Buffer


class SettledByAll:
    """The offsets of a partition that all its declared groups have settled. An immutable view of their sets."""

    __slots__ = ("_last", "_sets", "floor")

    def __init__(self, sets: Sequence[Settled]) -> None:
        self._sets = sorted(sets, key=lambda one: one.floor)
        self._last = (-1, 0)  # the piece that was computed last, and its bits
        self.floor = self._sets[0].floor

    def piece_numbers(self) -> list[int]:
        """Return the pieces that may have settled offsets above the floor, in ascending order."""
        return sorted(self._sets[0].pieces)

    def piece(self, number: int) -> int:
        """Return the bitmap of one piece of 65,536 offsets."""
        if self._last[0] != number:
            bits = FULL
            for one in self._sets:
                own = piece_of(one, number)
                if own is not FULL:
                    bits = own if bits is FULL else bits & own
            self._last = (number, bits)
        return self._last[1]

    def bits(self, first: int, count: int) -> int:
        """Return a bitmap of ``count`` offsets in which bit 0 stands for ``first``."""
        bits, at, end = 0, first, first + count
        while at < end:
            low = at % PIECE
            length = min(end - at, PIECE - low)
            bits |= (self.piece(at >> PIECE_BITS) >> low & (1 << length) - 1) << at - first
            at += length
        return bits


def piece_of(settled: Settled, number: int) -> int:
    """Return the bitmap of one piece, including the offsets below the floor."""
    below_floor = settled.floor - (number << PIECE_BITS)
    if below_floor >= PIECE:
        return FULL
    bits = settled.pieces.get(number, 0)
    return bits | (1 << below_floor) - 1 if below_floor > 0 else bits


def declared_sets(state: GroupState, log: PartitionLog, *, with_started: bool = True) -> list[Settled]:
    """Return the settled sets of a partition's declared groups.

    The list is empty if nothing may be deleted: the topic has another cleanup policy, a declared group has not
    started to consume the partition, or a promotion may take settlements back (``state.mirroring.early_progress``).
    """
    if log.mirror is not None and log.mirror.early_jobs is not None:
        return []
    sets = state.settled.by_partition.get((log.topic, log.partition), {})
    names = awaited_groups(log)
    if not all(name in sets for name in names):
        return []
    if with_started and log.settings.awaits_all_workers:
        return [one for name, one in sets.items() if is_awaited(log, name, one)]
    return [sets[name] for name in names]


def is_awaited(log: PartitionLog, group: str, settled: Settled) -> bool:
    """Return whether a consumer group is meant to get every message. Cleanup passes over the others."""
    declared = log.settings.settling_groups
    return not declared or group in declared or (log.settings.awaits_all_workers and not settled.unstarted)


def decided_end(log: PartitionLog) -> Offset:
    """Return the offset at which open transactions begin, or the end of the partition."""
    return log.end if log.transactions is None else log.transactions.stable_end(log.end)


def settled_start(state: GroupState, log: PartitionLog, *, with_started: bool = True) -> Offset:
    """Return the highest log start that deletes only messages settled by all declared groups."""
    sets = declared_sets(state, log, with_started=with_started)
    if not sets:
        return log.start
    return max(log.start, min(decided_end(log), *(one.floor for one in sets)))


def apply_trim_settled(state: GroupState, body: Buffer) -> Verdict:
    """Move the log start of each named partition towards an offset, but not past an unsettled message."""
    if state.level < levels.SETTLED_CLEANUP:
        return _UNSUPPORTED
    wanted = decode_log_start(body)
    if wanted is None:
        return _MALFORMED
    state.work += len(wanted.starts)
    with_started = state.level >= levels.AWAITED_WORKERS
    for topic, partition, offset in wanted.starts:
        log = state.partitions.get((TopicId(topic), partition))
        if log is None:
            continue
        if (start := min(Offset(offset), settled_start(state, log, with_started=with_started))) > log.start:
            state.moved(log)
            first = log.start
            state.dropped.extend(log.trim(start))
            state.trimmed(log, first)
    return _DONE


def encode_reclaim(topic: TopicId, partition: int, version: int, rewrites: Sequence[Rewrite]) -> bytes:
    """Return the body of a RECLAIM command.

    Args:
        topic: The topic's id.
        partition: The partition's number.
        version: The partition's ``Cleaned.commands`` when the batches were read.
        rewrites: At most CHANGES_MAX replacements, in offset order.
    """
    table: list[bytes] = []
    data: list[Buffer] = []
    for base_offset, removed, batch in rewrites:
        bitmap = removed.to_bytes((removed.bit_length() + 7) // 8, "little")
        table.append(_REWRITE.pack(base_offset, len(bitmap), len(batch)))
        data += (bitmap, batch)
    return b"".join((_HEAD.pack(topic, partition, version, len(rewrites)), *table, *data))


def apply_reclaim(state: GroupState, value: Buffer, at: int, end: int) -> Verdict:
    """Apply the RECLAIM command whose body is ``value[at:end]``, completely or not at all."""
    if state.level < levels.SETTLED_CLEANUP:
        return _UNSUPPORTED
    if end - at < _HEAD.size:
        return _MALFORMED
    topic, partition, version, count = _HEAD.unpack_from(value, at)
    decoded = _decode_changes(value, at + _HEAD.size, end, count)
    if decoded is None:
        return _MALFORMED
    log = state.partitions.get((TopicId(topic), partition))
    if log is None or log.cleaned.commands != version:
        return errors.UNSETTLED, "the partition's index has changed since the batches were read"
    first_stored = log.entry(0).base_offset if log.count else log.end
    changes = [(change, removed) for change, removed in decoded if change.base_offset >= first_stored]
    verdict = _check(state, log, value, changes)
    if verdict[0]:
        return verdict
    state.touch(log)
    removed_to = max([change.base_offset + removed.bit_length() for change, removed in changes if removed], default=0)
    if changes:
        checked = [replacement(log.entry(log.find(one.base_offset)), value, one) or one for one, _ in changes]
        state.dropped.extend(log.replace(state.applied, checked))
        state.stored += sum(1 for change, _ in changes if change.length)
        state.work += len(changes)
    log.cleaned = log.cleaned._replace(commands=version + 1, to=max(log.cleaned.to, Offset(removed_to)))
    return _DONE


def _decode_changes(value: Buffer, at: int, end: int, count: int) -> list[tuple[Change, int]] | None:
    """Return each change with its bitmap of removed offsets, or None if the command is malformed."""
    data_at = at + count * _REWRITE.size
    if count > CHANGES_MAX or data_at > end:
        return None
    changes: list[tuple[Change, int]] = []
    for offset, bitmap_bytes, length in _REWRITE.iter_unpack(value[at:data_at]):
        batch_at = data_at + bitmap_bytes
        if batch_at + length > end:
            return None
        changes.append((Change(Offset(offset), batch_at, length), int.from_bytes(value[data_at:batch_at], "little")))
        data_at = batch_at + length
    return changes if data_at == end else None


def _check(state: GroupState, log: PartitionLog, value: Buffer, changes: list[tuple[Change, int]]) -> Verdict:
    """Check that each change replaces a stored batch and removes only settled offsets."""
    if log.topic != CHECKPOINTS and not log.settings.settling_groups:
        return errors.UNSETTLED, "the topic no longer has cleanup=settled"
    sets = declared_sets(state, log, with_started=state.level >= levels.AWAITED_WORKERS)
    settled = SettledByAll(sets) if sets else None
    last = -1
    for change, removed in changes:
        i = log.find(change.base_offset)
        if change.base_offset <= last or i >= log.count - 1 or change.base_offset >= decided_end(log):
            return errors.INVALID_ARGUMENT, "the command names batches that are out of order, undecided or the newest"
        last = change.base_offset
        entry = log.entry(i)
        if entry.base_offset != change.base_offset:
            return errors.UNSETTLED, "a batch is no longer stored"
        if replacement(entry, value, change) is None or not (change.length or removed == (1 << entry.records) - 1):
            return errors.CORRUPT_BATCH, "a replacement does not cover the offsets of its batch"
        if removed and (settled is None or removed & ~settled.bits(entry.base_offset, entry.records)):
            return errors.UNSETTLED, "a message is no longer settled by every declared consumer group"
    return _DONE


def awaited_groups(log: PartitionLog) -> tuple[str, ...]:
    """Return the consumer groups that must settle a message before it is deleted."""
    return log.settings.settling_groups
