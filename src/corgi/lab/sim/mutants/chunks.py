"""Mutants of the merging of batches into chunks, and of their readers."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from corgi.base.batches.batch import patched_prefix
from corgi.base.ids import Offset
from corgi.broker.service.boundaries import Boundaries
from corgi.broker.topics import chunk_pass
from corgi.core.delivery import chunk_slices, reads
from corgi.core.state.partitions import compaction
from corgi.core.state.partitions.index import Change, PartitionLog
from corgi.lab.sim.clients.queue_features import RETENTION
from corgi.lab.sim.mutants.mutant import PLAIN, Mutant

Patch = tuple[object, str, Callable[..., Any]]


def store_no_epochs() -> Patch:
    return chunk_pass, "patched_prefix", lambda base_offset, length, _epoch: patched_prefix(base_offset, length, 0)


def continue_after_the_chunk() -> Patch:
    def skipping(entry: Any, value: Any, offset: Offset, bytes_max: int, cost_max: int) -> chunk_slices.ChunkSlice:
        part = chunk_slices.slice_of(entry, value, offset, min(bytes_max, entry.length // 2), cost_max)
        return part._replace(next_offset=entry.end_offset, last=True)

    return reads, "slice_of", skipping


def delete_the_whole_chunk() -> Patch:
    def greedy(self: Boundaries, group: Any, log: PartitionLog, since_ms: int, now_ms: int) -> Offset:
        i = log.find_since(since_ms, now_ms, group.machine.timeline)
        return log.end if i == log.count else log.entry(i).end_offset

    return Boundaries, "since", greedy


def keep_aborted_ranges_of_chunks() -> Patch:
    changed = compaction.changed_abort_markers

    def forgetful(log: PartitionLog, change: Change) -> list[Offset]:
        return [] if log.entry(log.find(change.base_offset)).chunk else changed(log, change)

    return compaction, "changed_abort_markers", forgetful


_PLAIN = replace(PLAIN, chunks=True, short=True, years=False, faults=("kill",))
_QUEUES = replace(_PLAIN, queues=True, background=False, nodes=1, faults=("slow-disk",), queue_features=(RETENTION,))
_READS = ("poll-skip", "lost-write")

CHUNK_MUTANTS: dict[str, Mutant] = {
    "chunk-without-epochs": Mutant(
        "a chunk keeps the leader epoch of each batch", (store_no_epochs,), ("chunk-changed",), 0.6, _PLAIN
    ),
    "chunk-read-skips": Mutant("a read continues inside a chunk", (continue_after_the_chunk,), _READS, 0.6, _PLAIN),
    "chunk-deleted-whole": Mutant(
        "retention deletes only the old batches of a chunk", (delete_the_whole_chunk,), ("log-start",), 0.06, _QUEUES
    ),
    "chunk-keeps-aborted-range": Mutant(
        "an aborted range ends with its marker, also in a chunk",
        (keep_aborted_ranges_of_chunks,),
        ("aborted-range",),
        0.6,
        replace(PLAIN, focus="compaction", chunks=True, transactions=None),
    ),
}
