"""Assembly of one commit: a unit's checkpoint, and the results of the messages that it newly covers.

A commit is one command if all its results are in the unit's Paxos group, and takes two phases otherwise. The results
for a partition are packed into batches up to their topic's size limit.
"""

from corgi.base.ids import Offset
from corgi.base.jobs.trace_records import HANDLED_RANGES_MAX, CommitDetail
from corgi.base.limits import KIB
from corgi.client.consume.partitions.units import AssignedUnit, Finished, InFlightCommit
from corgi.client.consume.result_batches import ResultBatches, size_of
from corgi.client.core.parked_keys import Checkpoint
from corgi.client.core.unit_notes import NO_NOTES, encode_notes, notes_of, table_for
from corgi.client.publish.transactions import PartitionKey
from corgi.wire.group_bounds import RESULTS_MAX
from corgi.wire.group_messages import CommitEntry

RESULT_BYTES = 512 * KIB  # per commit, unless a single message has more
PARTS_MAX = 256  # batches per commit, with the same exception


def prepare(unit: AssignedUnit, group: int, *, is_whole: bool, has_pages: bool) -> InFlightCommit | None:
    """Return the unit's next commit, or None if there is nothing new. ``group`` is its Paxos group.

    With ``is_whole``, the commit covers every finished message, if the cluster ``has_pages`` for that.
    """
    load = ResultBatches()
    taken = [] if unit.reset else _take(unit.finished, load)  # a transaction cannot move an offset back
    for one in taken:
        unit.progress.done(one.offset)
    checkpoint, cut = unit.parked.checkpoint(unit.progress, is_whole=is_whole and has_pages)
    offset, ranges = checkpoint
    notes = notes_of(checkpoint, unit.progress, unit.counts, unit.parked, cut)
    if checkpoint == unit.committed and notes == unit.notes and not taken and not unit.reset and not unit.handed:
        return None
    unit.notes, page = notes, b""
    if unit.table.pages or (has_pages and notes.parked):
        unit.table, page = table_for(notes, unit.table)
    parts = load.parts()
    two_phase = len(parts) > RESULTS_MAX or any(part.group != group for part in parts)
    entry = CommitEntry(
        unit.topic_id,
        unit.partition,
        unit.slice,
        unit.owner_epoch,
        unit.version,
        Offset(offset),
        ranges,
        unit.metadata if notes is NO_NOTES else encode_notes(notes, checkpoint, unit.metadata, unit.table),
        unit.reset,
        _detail(unit, checkpoint, taken),
    )
    handed, unit.handed = unit.handed, []
    unit.reset = False
    return InFlightCommit(entry, parts, two_phase, handed, taken, page)


def _detail(unit: AssignedUnit, checkpoint: Checkpoint, taken: list[Finished]) -> CommitDetail | None:
    """Describe for traces which messages the commit settles, and which result each of them produced."""
    handled = unit.progress.take_handled(checkpoint)
    if len(handled) > HANDLED_RANGES_MAX:
        return None
    sources: dict[PartitionKey, list[int]] = {}
    for finished in taken:
        for result in finished.results:
            sources.setdefault((result.topic, result.partition), []).append(finished.offset)
    return CommitDetail(
        handled,
        unit.progress.slices,
        tuple([(*place, tuple(offsets)) for place, offsets in sources.items()]),
        tuple([finished.failure for finished in taken if finished.failure is not None]),
    )


def _take(finished: list[Finished], load: ResultBatches) -> list[Finished]:
    """Move as many finished messages as fit in one commit from the list into ``load``."""
    count = 0
    for one in finished:
        size = sum([size_of(result.fields) for result in one.results])
        if count and (load.bytes + size > RESULT_BYTES or load.count + len(one.results) > PARTS_MAX):
            break
        for result in one.results:
            load.add(result)
        count += 1
    taken = finished[:count]
    del finished[:count]
    return taken
