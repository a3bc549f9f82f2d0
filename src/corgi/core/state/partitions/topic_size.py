"""The size of a partition as the topic setting ``max_bytes`` counts it (ADR 64).

It is the size of the stored batches, on disk or in objects. In a topic with queues, only unsettled messages count, so a
queue that has been drained is empty, whether or not its messages were deleted. Pending timers count too.

The index knows the sizes of batches and chunks, not those of messages. A partly settled range is therefore estimated.
No replicated state depends on the result.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from corgi.base.ids import DELAY, Offset, TopicId
from corgi.core.state.group_state import GroupState
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled import Settled

RANGES_MAX = 16  # in which the partly settled entries of a partition are estimated
GROUPS_MAX = 8  # of a partition's consumer groups, those with the most unsettled messages are examined


class Size(NamedTuple):
    """A size, and the ``work`` that it took to find, in units of about ten microseconds.

    Unless it ``is_final``, another measurement of the same state is more exact.
    """

    bytes: int
    work: int
    is_final: bool = True


def partition_size(state: GroupState, log: PartitionLog) -> Size:
    """Return the bytes of a partition that count towards its topic's limit."""
    if not log.count:
        return Size(0, 1)
    if not log.settings.queues:
        return Size(log.bytes - _trimmed_bytes(log), 1)
    sets = _awaited_sets(state, log)
    slowest = sorted(sets, key=lambda settled: -settled.count_open(log.start, log.end))[:GROUPS_MAX]
    first = log.find(min(settled.next_open(log.start) for settled in slowest))
    untouched = _entries_before(log, min(settled.open_from() for settled in slowest))
    untouched = max(first, untouched)
    step = (untouched - first) // RANGES_MAX + 1
    cleaned = min(max(first, _entries_before(log, log.cleaned.to)), untouched)
    edges = sorted({*range(first, untouched, step), cleaned, untouched})
    size = log.bytes_from(untouched, log.count)
    for i, stop in pairwise(edges):
        size += _unsettled_bytes(log, slowest, i, stop, is_cleaned=stop <= cleaned)
    return Size(size, len(sets) + len(edges) * len(slowest) + (log.count - first) // 10_000)


def timers_size(state: GroupState, topic: TopicId) -> Size:
    """Return the bytes of a topic's pending timers in a Paxos group."""
    if topic not in state.timers.by_id.counts:
        return Size(0, 0)
    sizes = state.timers.sizes_of(topic)
    work = sizes.scan(state.partitions[DELAY, int(state.group)])
    return Size(sizes.total, work, is_final=sizes.is_complete)


def _trimmed_bytes(log: PartitionLog) -> int:
    """Estimate the part of the first entry that is below the log start."""
    entry = log.entry(0)
    if log.start <= entry.base_offset:
        return 0
    return log.bytes_from(0, 1) * (log.start - entry.base_offset) // (entry.end_offset - entry.base_offset)


def _awaited_sets(state: GroupState, log: PartitionLog) -> list[Settled]:
    """Return the sets of the ``cleanup_groups``, or else of all consumer groups, or else that of a future one."""
    names = log.settings.settling_groups or state.settled.by_partition.get((log.topic, log.partition), ())
    return [state.settled_set(name, log) for name in names] or [state.queue_transactions.initial_set(log)]


def _entries_before(log: PartitionLog, offset: int) -> int:
    """Return the number of entries that begin below an offset."""
    i = log.find(Offset(offset))
    return i + 1 if i < log.count and log.entry(i).base_offset < offset else i


def _unsettled_bytes(log: PartitionLog, sets: Sequence[Settled], i: int, stop: int, *, is_cleaned: bool) -> int:
    """Estimate the unsettled bytes of the entries ``i:stop``, from the share of their offsets that is unsettled.

    ``is_cleaned``: cleanup=settled has rewritten the entries that were mostly settled, so they count in full.
    """
    first = log.entry(i).base_offset
    end = log.entry(stop - 1).end_offset
    unsettled = max(settled.count_open(max(first, log.start), end) for settled in sets)
    stored = log.bytes_from(i, stop)
    if is_cleaned and unsettled:
        return stored
    return stored * unsettled // (end - first)
