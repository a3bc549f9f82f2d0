"""The choice of the batches that become a partition's next object (ADR 47).

Batches are *due* once they exceed the topic's local retention. A full object of them is uploaded at once. Fewer wait
for a while, so that a slow partition does not fill the store with tiny objects.
"""

from typing import NamedTuple

from corgi.base.batches.chunks import SPAN_MAX
from corgi.base.ids import Offset
from corgi.base.topics.setting_values import UNLIMITED
from corgi.broker.topics.chunk_plan import Run
from corgi.core.state.partitions.chunking import ENTRIES_MAX, chunkable_count
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.timeline import Timeline

PATIENCE_S_MIN = 5.0
PATIENCE_S_MAX = 3_600.0
PATIENCE_BY_SIZE_S = 600.0  # for a topic that limits only its local size


class Due(NamedTuple):
    """``run`` is the next object, which is full if the run is closed. ``size`` counts all bytes that are due."""

    run: Run
    size: int


def due_batches(log: PartitionLog, now_ms: int, timeline: Timeline, object_bytes: int) -> Due | None:
    """Return the batches that exceed the local retention, if there are any."""
    age_ms, bytes_max = log.settings.local_retention
    first, limit = log.find(log.remote_end), chunkable_count(log)
    if first >= limit:
        return None
    stop = 0 if age_ms == UNLIMITED else log.find_since(now_ms - age_ms, now_ms, timeline)
    if bytes_max != UNLIMITED and log.local_bytes > bytes_max:
        stop = max(stop, log.find(log.excess(bytes_max)))
    stop = min(stop, limit)
    if first >= stop:
        return None
    return Due(_next_run(log, first, stop, object_bytes), log.bytes_from(first, stop))


def patience_s(log: PartitionLog) -> float:
    """Return how long due batches wait for an object to fill."""
    age_ms, _ = log.settings.local_retention
    if age_ms == UNLIMITED:
        return PATIENCE_BY_SIZE_S
    return min(max(age_ms / 1000, PATIENCE_S_MIN), PATIENCE_S_MAX)


def _next_run(log: PartitionLog, first: int, stop: int, object_bytes: int) -> Run:
    """Too many entries do not close a run, because they will soon be merged into chunks."""
    start = log.entry(first).base_offset
    in_span = max(log.find(Offset(start + SPAN_MAX)), first + 1)
    count = size = 0
    for length in log.lengths(first, min(stop, in_span, first + ENTRIES_MAX)):
        count, size = count + 1, size + length
        if size >= object_bytes:
            break
    closed = size >= object_bytes or first + count == in_span
    return Run(start, log.entry(first + count - 1).end_offset, count, size, closed)
