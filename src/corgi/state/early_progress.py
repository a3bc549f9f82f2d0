"""Progress that a copy has received before its results, and how a promotion takes it back (ADR 61).

A mirror does not let one topic in trouble hold back the others. It copies their settlements and committed offsets, and
says that results are missing. The partition then records what each consumer group had before, until a mirror says that
all results are copied. Meanwhile ``cleanup=settled`` deletes nothing there.

Invariant: taking progress back only makes messages run again. It never settles or skips one.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from operator import attrgetter

from corgi.base.errors import CorgiError
from corgi.base.job_state import Progress
from corgi.base.mirrors import OFFSET_MAX, CopiedCursor
from corgi.base.offset_ranges import Range, Ranges, union
from corgi.state import settled as sets
from corgi.state.cursors import Cursor, CursorKey
from corgi.state.group_state import GroupState
from corgi.state.index import PartitionLog
from corgi.state.mirror_state import EarlyJobs, EarlyOffsets, MirrorState, cursor_name
from corgi.state.settled import Settled, SettledKey

RANGES_MAX = 256  # of a consumer group's unsettled offsets. The last one is open-ended, so it covers any further ones.


def with_earlier_set(early: EarlyJobs | None, group: str, settled: Settled, end: int, now_ms: int) -> EarlyJobs:
    """Record the set that a consumer group had before its first early settlement."""
    early = early or EarlyJobs(now_ms, {})
    ranges = _bounded(settled.open_ranges(0, max(end, settled.floor) + 1))
    return early._replace(unsettled=early.unsettled | {group: ranges})


def with_reopened(early: EarlyJobs, item: Progress, settled: Settled) -> EarlyJobs:
    """Add the jobs that an item leaves unsettled in ``settled``, because the source may have reopened them."""
    recorded = early.unsettled[item.group]
    end = min(item.end, recorded[-1][0])
    reopened = list(islice(settled.open_ranges(item.first, end), RANGES_MAX))
    if not reopened:
        return early
    if len(reopened) == RANGES_MAX:
        reopened[-1] = reopened[-1][0], OFFSET_MAX
    return early._replace(unsettled=early.unsettled | {item.group: _bounded(union(recorded, reopened))})


def _bounded(ranges: Iterable[Range]) -> Ranges:
    *closed, last = islice(ranges, RANGES_MAX)
    return *closed, (last[0], OFFSET_MAX)


def without_set(early: EarlyJobs | None, group: str) -> EarlyJobs | None:
    """Forget a consumer group that was deleted."""
    if early is None:
        return None
    return early._replace(unsettled={name: ranges for name, ranges in early.unsettled.items() if name != group})


def with_earlier_cursor(
    early: EarlyOffsets | None, key: CursorKey, before: Cursor, after: Cursor, now_ms: int
) -> EarlyOffsets:
    """Record the lowest cursor that a consumer group has had since its last confirmed one. None counts as offset 0."""
    early = early or EarlyOffsets(now_ms, {})
    name = cursor_name(key.group, key.slice)
    candidates = [early.cursors.get(name) or _copied(key, before), _copied(key, after)]
    return early._replace(cursors=early.cursors | {name: min(candidates, key=attrgetter("offset"))})


def _copied(key: CursorKey, cursor: Cursor) -> CopiedCursor:
    return CopiedCursor(key.group, key.slice, max(cursor.offset, 0), cursor.ranges, cursor.metadata)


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


def _reopen(state: GroupState, log: PartitionLog, group: str, ranges: Ranges) -> None:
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
