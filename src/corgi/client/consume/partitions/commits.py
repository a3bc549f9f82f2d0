"""Assembly of one commit: a unit's checkpoint, and the results of the messages that it newly covers.

A commit is one command if all its results are in the unit's Paxos group, and takes two phases otherwise. The results
for a partition are packed into batches up to their topic's size limit.
"""

from __future__ import annotations

from corgi.base.ids import Offset, TopicId
from corgi.base.limits import KIB
from corgi.base.records import RecordFields, encode_batch
from corgi.base.trace_records import HANDLED_RANGES_MAX, CommitDetail
from corgi.client.consume.delivered import AssignedUnit, Checkpoint, Finished, InFlightCommit, Result
from corgi.client.publish.transactions import Part, PartitionKey
from corgi.wire.group_messages import CommitEntry

RESULT_BYTES = 512 * KIB  # per commit, unless a single message has more
PARTS_MAX = 256  # batches per commit, with the same exception
RECORD_OVERHEAD = 64  # upper bound for the framing of a record, and for a batch header


def prepare(unit: AssignedUnit, group: int) -> InFlightCommit | None:
    """Return the unit's next commit, or None if there is nothing new. ``group`` is its Paxos group."""
    load = _ResultBatches()
    taken = [] if unit.reset else _take(unit.finished, load)  # a transaction cannot move an offset back
    for one in taken:
        unit.progress.done(one.offset)
    checkpoint = unit.progress.checkpoint()
    if checkpoint == unit.committed and not taken and not unit.reset and not unit.handed:
        return None
    offset, ranges = checkpoint
    parts = load.parts()
    two_phase = any(part.group != group for part in parts)
    entry = CommitEntry(
        unit.topic_id,
        unit.partition,
        unit.slice,
        unit.owner_epoch,
        unit.version,
        Offset(offset),
        ranges,
        unit.metadata,
        unit.reset,
        _detail(unit, checkpoint, taken),
    )
    handed, unit.handed = unit.handed, []
    unit.reset = False
    return InFlightCommit(entry, parts, two_phase, handed)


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


class _ResultBatches:
    """Results packed into batches: one open batch per partition, and the full ones."""

    def __init__(self) -> None:
        self.bytes = 0
        self._filling: dict[PartitionKey, tuple[Result, list[RecordFields], int]] = {}
        self._full: list[tuple[Result, list[RecordFields]]] = []

    @property
    def count(self) -> int:
        return len(self._filling) + len(self._full)

    def add(self, result: Result) -> None:
        place = (result.topic, result.partition)
        size = size_of(result.fields)
        first, records, filled = self._filling.pop(place, (result, [], RECORD_OVERHEAD))
        if records and filled + size > result.batch_bytes_max:
            self._full.append((first, records))
            records, filled = [], RECORD_OVERHEAD
        records.append(result.fields)
        self._filling[place] = (first, records, filled + size)
        self.bytes += size

    def parts(self) -> tuple[Part, ...]:
        batches = [*self._full, *[(first, records) for first, records, _ in self._filling.values()]]
        return tuple([_part(first, records) for first, records in batches])


def _part(first: Result, records: list[RecordFields]) -> Part:
    return Part(TopicId(first.topic), first.partition, first.group, len(records), encode_batch(records))


def size_of(fields: RecordFields) -> int:
    """Return an upper bound of a record's encoded size."""
    key, value, headers, _ = fields
    return (
        len(key or b"") + len(value or b"") + RECORD_OVERHEAD + sum(len(h[0]) + len(h[1] or b"") + 10 for h in headers)
    )


def _take(finished: list[Finished], load: _ResultBatches) -> list[Finished]:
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
