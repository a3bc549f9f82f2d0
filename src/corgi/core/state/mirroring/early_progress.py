"""Progress that a copy has received before its results, and how a promotion takes it back (ADR 61).

A mirror does not let one topic in trouble hold back the others. It copies their settlements and committed offsets, and
says that results are missing. The partition then records what each consumer group had before, until a mirror says that
all results are copied. Meanwhile ``cleanup=settled`` deletes nothing there.

Invariant: taking progress back only makes messages run again. It never settles or skips one.
"""

from contextlib import suppress
from operator import attrgetter

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.limits import MIB
from corgi.base.mirroring.mirrors import CopiedCursor
from corgi.core.state.consumers.cursors import Cursor, CursorKey
from corgi.core.state.group_state import GroupState
from corgi.core.state.mirroring.mirror_state import EarlyJobs, EarlyOffsets, EarlySet, MirrorState, cursor_name
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.partitions.reclaim import piece_of
from corgi.core.state.queues.settled import FULL, NOTHING, Settled, assigned
from corgi.core.state.queues.settlement_records import SettledKey

BITMAP_BYTES_MAX = 8 * MIB  # per partition, whose snapshot section has them. The jobs of further pieces run again.


def with_settlement(early: EarlyJobs | None, group: str, before: Settled, after: Settled, now_ms: int) -> EarlyJobs:
    """Record an early change of a set. The record has the jobs that were settled before it, and ever since."""
    early = early or EarlyJobs(now_ms, {})
    recorded = early.settled.get(group)
    if recorded is not None and not _reopens(before, after):
        return early
    kept = _intersection(before if recorded is None else _decoded(recorded), after)
    others = early.size - (0 if recorded is None else recorded.size)
    encoded = _encoded(kept, BITMAP_BYTES_MAX - others)
    return early._replace(settled=early.settled | {group: encoded}, size=others + encoded.size)


def without_set(early: EarlyJobs | None, group: str) -> EarlyJobs | None:
    """Forget a consumer group that was deleted."""
    if early is None or group not in early.settled:
        return early
    remaining = {name: one for name, one in early.settled.items() if name != group}
    return early._replace(settled=remaining, size=early.size - early.settled[group].size)


def with_earlier_cursor(
    early: EarlyOffsets | None, key: CursorKey, before: Cursor, after: Cursor, now_ms: int
) -> EarlyOffsets:
    """Record the lowest cursor that a consumer group has had since its last confirmed one. None counts as offset 0."""
    early = early or EarlyOffsets(now_ms, {})
    name = cursor_name(key.group, key.slice)
    cursor = min(early.cursors.get(name) or _copied(key, before), _copied(key, after), key=attrgetter("offset"))
    return early._replace(cursors=early.cursors | {name: cursor})


def rewind(state: GroupState, log: PartitionLog, mirror: MirrorState) -> None:
    """Take back the early progress of a partition. Progress that was made in this cluster stays."""
    if mirror.early_jobs is not None:
        for group, recorded in mirror.early_jobs.settled.items():
            key = SettledKey(group, log.topic, log.partition)
            if group not in mirror.own and (present := state.settled.find(key)) is not None:
                state.work += 1 + len(recorded.pieces)
                earlier = _intersection(present, _decoded(recorded))._replace(examined=0)
                state.settled.put(key, _from_start(earlier, log.start))
        state.settled.changed.restarted[log.topic, log.partition] = None
    if mirror.early_offsets is not None:
        for name, cursor in mirror.early_offsets.cursors.items():
            _restore(state, log, cursor, mirror.copied.get(name))


def _restore(state: GroupState, log: PartitionLog, earlier: CopiedCursor, copied_version: int | None) -> None:
    """A cursor keeps its last member after that has left, so only a commit shows that the consumer group is here."""
    key = CursorKey(earlier.group, log.topic, log.partition, earlier.slice)
    present = state.cursors.get(key)
    if present.version != copied_version or present.offset < earlier.offset:
        return
    state.work += 1
    # An offset below the log start would leave the position to the consumer's policy, which may be "latest".
    offset = max(earlier.offset, min(log.start, present.offset))
    ranges = tuple([span for span in earlier.ranges if span[0] > offset])
    with suppress(CorgiError):  # a transaction in this cluster has locked the cursor
        owner = present.owner_epoch, present.member
        checkpoint = offset, ranges, earlier.metadata
        state.cursors.put(key, state.cursors.move(key, owner, checkpoint, log.end, state.log_time_ms, reset=True))


def _copied(key: CursorKey, cursor: Cursor) -> CopiedCursor:
    return CopiedCursor(key.group, key.slice, max(cursor.offset, 0), cursor.ranges, cursor.metadata)


def _reopens(before: Settled, after: Settled) -> bool:
    changed = [(number, bits) for number, bits in before.pieces.items() if after.pieces.get(number) is not bits]
    return after.floor < before.floor or any(bits & ~piece_of(after, number) for number, bits in changed)


def _intersection(one: Settled, other: Settled) -> Settled:
    """Return ``one`` with only the offsets that both have settled."""
    lower, higher = sorted((one, other), key=attrgetter("floor"))
    pieces = {number: bits & piece_of(higher, number) for number, bits in lower.pieces.items()}
    pieces = {number: FULL if bits == FULL else bits for number, bits in pieces.items() if bits}
    return one._replace(floor=lower.floor, pieces=pieces or NOTHING)


def _from_start(settled: Settled, start: int) -> Settled:
    """Deleted messages count as settled."""
    return assigned(settled, 0, start, None) if start else settled


def _encoded(settled: Settled, bytes_max: int) -> EarlySet:
    pieces: dict[int, bytes] = {}
    size = 0
    for number, bits in sorted(settled.pieces.items()):
        bitmap = b"" if bits is FULL else bits.to_bytes((bits.bit_length() + 7) // 8, "little")
        if size + len(bitmap) <= bytes_max:
            pieces[number] = bitmap
            size += len(bitmap)
    return EarlySet(settled.floor, tuple(pieces.items()), size)


def _decoded(recorded: EarlySet) -> Settled:
    pieces = {number: int.from_bytes(bitmap, "little") or FULL for number, bitmap in recorded.pieces}
    return Settled(Offset(recorded.floor), pieces)
