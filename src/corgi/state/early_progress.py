"""Progress that a copy has received before its results, and how a forced promotion takes it back (ADR 61).

A mirror does not let one topic in trouble hold back the others. It copies their settlements and committed offsets, and
says that results are missing. The partition then records what each consumer group had before, until a mirror says that
all results are copied. Meanwhile ``cleanup=settled`` deletes nothing there.

Invariant: taking progress back only makes messages run again. It never settles or skips one.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import islice

from corgi.base.errors import CorgiError
from corgi.base.mirrors import OFFSET_MAX, CopiedCursor
from corgi.state import settled as sets
from corgi.state.cursors import Cursor, CursorKey
from corgi.state.group_state import GroupState
from corgi.state.index import PartitionLog
from corgi.state.mirror_state import EarlyJobs, EarlyOffsets, MirrorState, cursor_name
from corgi.state.settled import Settled, SettledKey

RANGES_MAX = 256  # of a consumer group's unsettled offsets. The last one is open-ended, so it covers any further ones.


def with_earlier_set(early: EarlyJobs | None, group: str, settled: Settled, end: int, now_ms: int) -> EarlyJobs:
    """Record the set that a consumer group had before an early settlement, unless an older one is recorded."""
    early = early or EarlyJobs(now_ms, {})
    if group in early.unsettled:
        return early
    *ranges, last = islice(settled.open_ranges(0, max(end, settled.floor) + 1), RANGES_MAX)
    return early._replace(unsettled=early.unsettled | {group: (*ranges, (last[0], OFFSET_MAX))})


def without_set(early: EarlyJobs | None, group: str) -> EarlyJobs | None:
    """Forget a consumer group that was deleted."""
    if early is None:
        return None
    return early._replace(unsettled={name: ranges for name, ranges in early.unsettled.items() if name != group})


def with_earlier_cursor(early: EarlyOffsets | None, key: CursorKey, cursor: Cursor, now_ms: int) -> EarlyOffsets:
    """Record the cursor that a consumer group had before an early offset, unless an older one is recorded."""
    early = early or EarlyOffsets(now_ms, {})
    name = cursor_name(key.group, key.slice)
    if name in early.cursors:
        return early
    earlier = CopiedCursor(key.group, key.slice, cursor.offset, cursor.ranges, cursor.metadata)
    return early._replace(cursors=early.cursors | {name: earlier})


def rewind(state: GroupState, log: PartitionLog, mirror: MirrorState) -> None:
    """Take back the early progress of a partition. Progress that was made in this cluster stays."""
    if mirror.early_jobs is not None:
        for group, ranges in mirror.early_jobs.unsettled.items():
            if group not in mirror.own:
                _reopen(state, log, group, ranges)
        state.settled.changed.restarted[log.topic, log.partition] = None
    if mirror.early_offsets is not None:
        for name, earlier in mirror.early_offsets.cursors.items():
            _restore(state, log, earlier, mirror.copied.get(name))


def _reopen(state: GroupState, log: PartitionLog, group: str, ranges: tuple[tuple[int, int], ...]) -> None:
    key = SettledKey(group, log.topic, log.partition)
    settled = state.settled.find(key)
    if settled is None:
        return
    state.work += len(ranges)
    for first, end in reversed(ranges):
        if log.start < end:
            settled = sets.assigned(settled, max(first, log.start), end, 0)
    state.settled.put(key, settled)


def _restore(state: GroupState, log: PartitionLog, earlier: CopiedCursor, copied_version: int | None) -> None:
    key = CursorKey(earlier.group, log.topic, log.partition, earlier.slice)
    present = state.cursors.get(key)
    if present.version != copied_version or present.member or present.offset < earlier.offset:
        return
    state.work += 1
    # An offset below the log start would leave the position to the consumer's policy, which may be "latest".
    offset = max(earlier.offset, min(log.start, present.offset))
    ranges = tuple([span for span in earlier.ranges if span[0] > offset])
    with suppress(CorgiError):  # a transaction in this cluster has locked the cursor
        owner = present.owner_epoch, present.member
        checkpoint = offset, ranges, earlier.metadata
        state.cursors.put(key, state.cursors.move(key, owner, checkpoint, log.end, state.log_time_ms, reset=True))
