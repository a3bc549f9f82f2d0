"""The choice of the batches that become a partition's next chunk (ADR 44).

A **run** is a sequence of small entries that fit in one chunk. It is **closed** if the next entry cannot join it.

- A closed run becomes a chunk if it has enough entries. Otherwise its entries are large enough to stay.
- The open run at the end grows. Its single batches are merged once there are many, and the resulting small chunks when
  the run closes. So no batch is copied more than twice.

A run of tiny batches is due at once, if it is closed or the partition is quiet. Any other run waits for at least
``chunking_after_s``, so that bursts of traffic, and messages that are deleted soon, are not copied.
"""

from typing import NamedTuple

from corgi.base.batches.chunks import SPAN_MAX
from corgi.base.ids import Offset
from corgi.base.limits import KIB
from corgi.base.topics.setting_values import UNLIMITED
from corgi.broker.options import NodeOptions
from corgi.core.state.partitions.chunking import ENTRIES_MAX, chunkable_count
from corgi.core.state.partitions.index import PartitionLog

TINY_BYTES = 2 * KIB  # the average batch of a run that is due at once is smaller
SKIPPED_MAX = 256  # entries that one call passes over
BRIEF_MS = 600_000  # a topic with at most this retention deletes its messages soon
BRIEF_CHUNKS = 64  # and so does one whose retention by size is at most this many chunks


class Run(NamedTuple):
    """The entries with the offsets from ``first`` to before ``end``."""

    first: Offset
    end: Offset
    entries: int
    size: int
    closed: bool


class Progress:
    """The leader's view of one partition.

    Attributes:
        position: No run begins before this offset.
        version: The partition's ``Cleaned.commands`` for which that holds.
        old_end: The batches before this offset have waited long enough.
        quiet: Whether nothing was appended between the last two checks.
        final: The partition's revision in which no run can become due, if any, and its ``pending`` entries then.
    """

    __slots__ = ("_checked_end", "_marked_at", "_marked_end", "final", "old_end", "position", "quiet", "version")

    def __init__(self, log: PartitionLog, now: float) -> None:
        self.position = self.old_end = Offset(0)
        self.version = log.cleaned.commands
        self.quiet = False
        self.final: tuple[object, int] = (None, 0)
        self._checked_end = self._marked_end = log.end
        self._marked_at = now

    def check(self, log: PartitionLog, now: float, after_s: float) -> None:
        """Record the partition's current end. Start over if compaction may have made old entries smaller."""
        self.quiet, self._checked_end = log.end == self._checked_end, log.end
        if now >= self._marked_at + after_s:
            self.old_end, self._marked_end, self._marked_at = self._marked_end, log.end, now
            if self.version != log.cleaned.commands:
                self.position, self.version = Offset(0), log.cleaned.commands

    def pending(self, log: PartitionLog) -> int:
        """Return the number of entries that may still become part of a chunk."""
        return max(0, chunkable_count(log) - log.find(max(self.position, log.remote_end)))

    def is_final(self, log: PartitionLog, options: NodeOptions) -> bool:
        """Return whether no run can become due, unless the partition changes."""
        settled = self.version == log.cleaned.commands
        return settled and (self.old_end == log.end or self.pending(log) < _closed_min(options))


def next_run(log: PartitionLog, progress: Progress, options: NodeOptions) -> Run | bool:
    """Return the next run that is due. Without one, return whether another call may find one."""
    stop = chunkable_count(log)
    i = log.find(max(progress.position, log.remote_end))
    for _ in range(SKIPPED_MAX):
        if stop - i < _closed_min(options):
            return False
        count, closed = _extent(log, i, stop, options)
        if not closed:
            return _open_run(log, progress, i, stop, options) or False
        if count >= _closed_min(options):
            run = _run(log, i, i + count, closed=True)
            return run if run.end <= progress.old_end or _is_due_at_once(log, run, options.chunking_bytes) else False
        progress.position = log.entry(i).end_offset
        i += 1
    return True


def _closed_min(options: NodeOptions) -> int:
    """Return the fewest entries of a closed run that are worth copying."""
    return max(2, options.chunking_batches_min // 8)


def _extent(log: PartitionLog, i: int, stop: int, options: NodeOptions) -> tuple[int, bool]:
    """Return the number of entries in the run that begins with entry ``i``, and whether it is closed."""
    first, chunk_bytes, few = log.entry(i), options.chunking_bytes, _closed_min(options)
    reach = min(stop, i + ENTRIES_MAX, log.find(Offset(first.base_offset + SPAN_MAX)))
    if log.bytes_from(i, i + few) > chunk_bytes:
        reach = min(reach, i + few)
    size = 0
    for count, length in enumerate(log.lengths(i, reach)):
        size += length
        if size > chunk_bytes or 2 * length >= chunk_bytes:
            return count, True
    return reach - i, reach < stop


def _open_run(log: PartitionLog, progress: Progress, i: int, stop: int, options: NodeOptions) -> Run | None:
    """Return the single batches at the end of the open run, if they are due."""
    if stop - i < options.chunking_batches_min:
        return None
    i = log.after_chunks(i, stop)
    if stop - i < options.chunking_batches_min:
        return None
    run = _run(log, i, stop, closed=False)
    if progress.quiet and _is_due_at_once(log, run, options.chunking_bytes):
        return run
    old_stop = min(stop, log.find(progress.old_end))
    return _run(log, i, old_stop, closed=False) if old_stop - i >= options.chunking_batches_min else None


def _run(log: PartitionLog, i: int, stop: int, *, closed: bool) -> Run:
    return Run(log.entry(i).base_offset, log.entry(stop - 1).end_offset, stop - i, log.bytes_from(i, stop), closed)


def _is_due_at_once(log: PartitionLog, run: Run, chunk_bytes: int) -> bool:
    age_ms, size = log.settings.retention
    is_brief = (age_ms != UNLIMITED and age_ms <= BRIEF_MS) or (
        size != UNLIMITED and size <= BRIEF_CHUNKS * chunk_bytes
    )
    return run.size < run.entries * TINY_BYTES and not is_brief and not log.settings.settling_groups
