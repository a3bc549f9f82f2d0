"""The MIRRORED command: batches at the offsets that they have in another cluster, and that cluster's cursors (ADR 41).

The body is the length of a msgpack list of ``MirrorEntry`` (u32), that list, and the entries' batches. Entries succeed
or fail independently. Each result has the partition's end offset afterwards.

Invariants: a batch is stored only if the partition ends where its sender expects, so a repeated or competing command
stores nothing twice. After its promotion, a partition accepts no entry.
"""

import struct
from collections.abc import Sequence

import msgspec

from corgi.base import errors, levels
from corgi.base.batches.batch import ATTRIBUTE_CODEC, ATTRIBUTE_LOG_APPEND_TIME, HEADER_BYTES, LENGTH_OVERHEAD, MAGIC
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.dead_letters import LARGE_LETTER_BYTES_MAX
from corgi.base.mirroring.mirrors import OFFSET_MAX, MirrorEntry
from corgi.base.support.decoding import decode_or_none
from corgi.base.support.offset_ranges import Range
from corgi.core.state.consumers.cursors import CursorKey, check_ranges
from corgi.core.state.group_state import GroupState
from corgi.core.state.mirroring.early_progress import with_earlier_cursor
from corgi.core.state.mirroring.mirror_state import Observations, cursor_name
from corgi.core.state.outcomes import AppendResult
from corgi.core.state.partitions.index import MirrorState, PartitionLog

# Base offset, length, magic, attributes, last offset delta, max timestamp, producer id, record count
_BATCH = struct.Struct(">qi4xb4xhi8xqq6xi")
VOID_MAX = 1 << 20  # offsets in one range
_LENGTH = struct.Struct(">I")
_CODEC_MAX = 4
_NOWHERE = Offset(-1)
_decode = msgspec.msgpack.Decoder(list[MirrorEntry]).decode

Placed = tuple[int, int, int, int, int]  # base offset, position in the value, size, span, max timestamp

assert _BATCH.size == HEADER_BYTES


def encode_mirrored(entries: Sequence[MirrorEntry], batches: Buffer) -> bytes:
    table = msgspec.msgpack.encode(entries)
    return b"".join((_LENGTH.pack(len(table)), table, batches))


def holds_batches(body: Buffer) -> bool:
    """Return whether the body of a command has batches. Those without take little space, and may free some."""
    return len(body) >= _LENGTH.size and len(body) > _LENGTH.size + _LENGTH.unpack_from(body)[0]


def apply_mirrored(state: GroupState, value: Buffer, at: int, end: int) -> tuple[int, tuple[AppendResult, ...]]:
    """Apply the command whose body is ``value[at:end]``. Return its error number, and a result for each entry."""
    if state.level < levels.MIRRORS:
        return errors.BY_CODE["unsupported-version"].number, ()
    if end - at < _LENGTH.size:
        return errors.INVALID_ARGUMENT, ()
    batch_at = at + _LENGTH.size + _LENGTH.unpack_from(value, at)[0]
    if (entries := decode_or_none(_decode, value[at + _LENGTH.size : min(batch_at, end)])) is None:
        return errors.INVALID_ARGUMENT, ()
    if not entries or batch_at + sum(entry.length for entry in entries) != end:
        return errors.INVALID_ARGUMENT, ()
    results = []
    for entry in entries:
        results.append(_apply_entry(state, entry, value, batch_at))
        batch_at += entry.length
    return (results[0].error if all(result.error for result in results) else errors.OK), tuple(results)


def place_batches(value: Buffer, at: int, length: int, first: int) -> list[Placed] | None:
    """Return the batches in ``value[at : at + length]``, or None unless they are in order from the offset ``first`` on.

    A batch has no producer, and may have fewer records than offsets, or none. Checksums are not verified.
    """
    found: list[Placed] = []
    end = at + length
    while at < end:
        if end - at < HEADER_BYTES:
            return None
        base, declared, magic, attributes, delta, newest_ms, producer_id, count = _BATCH.unpack_from(value, at)
        size = declared + LENGTH_OVERHEAD
        if not (
            HEADER_BYTES <= size <= min(end - at, LARGE_LETTER_BYTES_MAX)
            and magic == MAGIC
            and not attributes & ~(ATTRIBUTE_CODEC | ATTRIBUTE_LOG_APPEND_TIME)
            and attributes & ATTRIBUTE_CODEC <= _CODEC_MAX
            and producer_id < 0
            and 0 <= count <= delta + 1
            and first <= base <= base + delta < OFFSET_MAX
        ):
            return None
        found.append((base, at, size, delta + 1, newest_ms))
        at, first = at + size, base + delta + 1
    return found


def _apply_entry(state: GroupState, entry: MirrorEntry, value: Buffer, at: int) -> AppendResult:
    log = state.partitions.get((TopicId(entry.topic), entry.partition))
    if log is None:
        return AppendResult(errors.PARTITION_NOT_OPEN, _NOWHERE)
    mirror = log.mirror
    if mirror is None:
        return AppendResult(errors.MIRROR_FENCED, log.end)
    if not _is_current(entry, log, mirror):
        return AppendResult(errors.MIRROR_CONFLICT, log.end)
    batches = place_batches(value, at, entry.length, log.end)
    if batches is None:
        return AppendResult(errors.CORRUPT_BATCH, log.end)
    state.work += 1 + len(entry.cursors)
    end_before = log.end
    if batches:
        state.moved(log)
    else:
        state.touch(log)
    for base, place, size, span, newest_ms in batches:
        if base != log.end:
            log.skip_to(Offset(base))
        time_ms = state.index_time(newest_ms) if size > HEADER_BYTES else newest_ms
        log.append(state.applied, place, size, span, time_ms, state.epoch)
    state.stored += len(batches)
    _make_skipped_void(state, log, batches, end_before)
    if batches and not entry.is_whole:
        mirror = mirror.with_gap(log.end)
    if entry.problem or not _start_is_job_state(log, mirror):
        follow_start(state, log, entry.source_start)
    if entry.round >= 0:
        mirror = _copy_cursors(state, log, mirror, entry)
    if state.level >= levels.MIRROR_STATUS:
        mirror = mirror._replace(seen=_observed(mirror, entry, log, end_before, state.log_time_ms))
    log.mirror = _after(mirror, entry, log.end, state.log_time_ms)
    return AppendResult(errors.OK, log.end)


def _make_skipped_void(state: GroupState, log: PartitionLog, batches: Sequence[Placed], first: int) -> None:
    """Settle the offsets from ``first`` on that these batches skip, such as the source's aborted jobs and markers.

    A longer range than VOID_MAX comes from retention or cleanup. The dispatcher settles it when it gets there.
    """
    if not state.tracks_void(log):
        return
    ranges: list[Range] = []
    for base, _, size, span, _ in batches:
        end = base if size > HEADER_BYTES else base + span
        if 0 < end - first <= VOID_MAX:
            ranges.append((first, end))
        first = base + span
    if ranges:
        state.queue_transactions.make_void(state.settled, log, ranges, state.settled.own_groups(log))


def _is_current(entry: MirrorEntry, log: PartitionLog, mirror: MirrorState) -> bool:
    """Return whether the sender knew the state on which its entry depends."""
    if entry.length and (entry.end < 0 or mirror.stopped):
        return False
    return entry.end in (-1, log.end) and entry.round in (-1, mirror.round)


def _start_is_job_state(log: PartitionLog, mirror: MirrorState) -> bool:
    """Return whether settlements move the start, so that it must wait like them (``mirror.jobs``).

    An entry that reports a problem moves it nevertheless. Only mirrors of release 0.5.0 send a start with one.
    """
    is_postponed = mirror.early_jobs is not None and mirror.early_jobs.start > 0  # even if ``cleanup`` has changed
    return is_postponed or bool(mirror.jobs.round and log.settings.settling_groups)


def follow_start(state: GroupState, log: PartitionLog, source_start: int) -> None:
    """Move a mirrored partition's start up to that of its source, but not past its own end."""
    first, start = log.start, Offset(min(source_start, log.end))
    if start <= first:
        return
    state.moved(log)
    state.dropped.extend(log.trim(start))
    log.start = start  # also in a gap, where a consumer group's offset may be
    state.trimmed(log, first)


def _after(mirror: MirrorState, entry: MirrorEntry, end: Offset, now_ms: int) -> MirrorState:
    if entry.length:
        mirror = mirror._replace(epoch=entry.epoch)
    if entry.source_end >= 0:
        complete_ms = now_ms if end >= entry.source_end or not mirror.seen_ms else mirror.complete_ms
        mirror = mirror._replace(source_end=entry.source_end, seen_ms=now_ms, complete_ms=complete_ms)
    if not mirror.stopped and (entry.problem or entry.source_end >= 0):
        mirror = mirror._replace(problem=entry.problem, stopped=entry.stop)
    return mirror


def _observed(mirror: MirrorState, entry: MirrorEntry, log: PartitionLog, end_before: int, now_ms: int) -> Observations:
    seen = mirror.seen
    if entry.open_end > entry.source_end >= 0:
        is_same = seen.open_end >= 0 and entry.source_end == mirror.source_end
        seen = seen._replace(open_end=entry.open_end, open_ms=seen.open_ms if is_same else now_ms)
    elif entry.source_end >= 0 and seen.open_end >= 0:
        seen = seen._replace(open_end=-1, open_ms=0)
    # What the source had deleted before the first copy is no loss, and neither are settled messages.
    resumed = min(entry.source_start, log.end)
    if resumed > end_before and (end_before or mirror.source_end == 0) and not log.settings.settling_groups:
        seen = seen._replace(skipped=seen.skipped + resumed - end_before, last_skipped=(end_before, resumed))
    if entry.report is not None:
        seen = seen._replace(report=entry.report, report_ms=now_ms)
    return seen


def _copy_cursors(state: GroupState, log: PartitionLog, mirror: MirrorState, entry: MirrorEntry) -> MirrorState:
    """Set or delete the cursors that have no new owner, and return the state of the next round.

    A cursor that a consumer has moved in this cluster is only ever moved forward. The source's offset may be an old
    one, of a consumer group that has already switched clusters.
    """
    copied = dict(mirror.copied)
    results = entry.results if state.level >= levels.EARLY_PROGRESS else ""
    early = None if results == "copied" else mirror.early_offsets
    for wanted in (one.up_to(log.end) for one in entry.cursors):
        key = CursorKey(wanted.group, log.topic, log.partition, wanted.slice)
        name = cursor_name(wanted.group, wanted.slice)
        present = state.cursors.get(key)
        if wanted.owner_epoch != present.owner_epoch:
            continue
        if wanted.offset < 0:
            is_unused = copied.get(name) == present.version and not (present.member or state.cursors.is_locked(key))
            if is_unused and state.level >= levels.HANDOVERS:
                state.cursors.put(key, None)
                del copied[name]
            continue
        if wanted.offset <= present.offset and copied.get(name) != present.version:
            continue
        checkpoint = (wanted.offset, wanted.ranges, wanted.metadata)
        try:
            check_ranges(wanted.offset, wanted.ranges)
            owner = present.owner_epoch, present.member
            moved = state.cursors.move(
                key, owner, checkpoint, log.end, state.log_time_ms, reset=True, level=state.level
            )
        except CorgiError:  # locked by a transaction, or too many; the sender reads the cursors again
            continue
        if results == "missing":
            early = with_earlier_cursor(early, key, present, moved, state.log_time_ms)
        state.cursors.put(key, moved)
        copied[name] = moved.version
    if state.level < levels.MANY_GROUPS:  # from then on, deleting a cursor also removes its entry
        cursors_here = state.cursors.by_partition.get((log.topic, log.partition), ())
        copied = {name: copied[name] for name in sorted(copied.keys() & {cursor_name(*one) for one in cursors_here})}
    if early is not None:
        remaining = {name: one for name, one in early.cursors.items() if name in copied}
        early = early._replace(cursors=remaining) if remaining else None
    return mirror._replace(round=mirror.round + 1, copied=copied, early_offsets=early)
