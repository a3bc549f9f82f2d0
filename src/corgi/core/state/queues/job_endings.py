"""Why the jobs of a ``results_group`` have ended: the rules by which each settlement records that (ADR 89).

The record belongs to the partition, because it outlasts a reset and the deletion of the consumer group, and retention
can end a job before that group exists.

A stored result needs no mark as a rule, so that it costs nothing: a settled job without one has succeeded
(``implied_from``).

Invariant: a command marks only the jobs that it takes from open to settled, so the first ending counts. A reset, a late
start and retention do not replace the ending of a reopened job.
"""

import re
from collections.abc import Iterable, Sequence
from itertools import islice

from corgi.base.jobs.settlements import Cause
from corgi.base.support.offset_ranges import Range, Ranges, difference, ranges_of
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.ending_ranges import END, MARKS, EndingRanges, Mark, Reason
from corgi.core.state.queues.settled import Settled, with_ranges
from corgi.core.state.queues.settlement_records import Examination, Settlement

RANGES_MAX = 20_000  # that one command marks. It forgets the endings of the other jobs, which bounds its work.
_REASONS: dict[int, Reason] = {
    Cause.CANCELLATION: Reason.CANCELLED,
    Cause.PURGE: Reason.PURGED,
    Cause.LIMITS: Reason.LIMITS,
    Cause.EXPIRY: Reason.EXPIRY,
}
_REOPENED = {Reason.NONE: MARKS[Reason.REOPENED_NONE], Reason.FORGOTTEN: MARKS[Reason.REOPENED_FORGOTTEN]}
_SET_BITS = re.compile("1+")


def implied_from(endings: EndingRanges, log: PartitionLog) -> int:
    """Return the offset from which a settled job without a mark has stored a result. Earlier ones are old or copied."""
    return END if log.mirror is not None else max(endings.recorded_from, log.promoted_at)


def after_settlement(
    endings: EndingRanges, log: PartitionLog, before: Settled, after: Settled | None, settlement: Settlement | None
) -> EndingRanges:
    """Return the endings after a record has changed the settled set, or has deleted it."""
    if settlement is None or after is None:
        return _reopened(endings, log, before, [(log.start, log.end)])
    if settlement.examination is not None:
        return ended(endings, log, _filtered(before, log, settlement.examination), Reason.FILTERED)
    if settlement.start > log.start and before.unstarted:
        endings = _passed(endings, log, before, after, settlement.start, Reason.LATE_START)
        before = with_ranges(before, (), floor=min(settlement.start, after.floor))
    if settlement.reset >= 0:
        endings = _reopened(endings, log, before, [(max(settlement.reset, log.start), log.end)])
        endings = _passed(endings, log, before, after, settlement.reset, Reason.RESET)
    if settlement.done and settlement.cause != Cause.NOTHING_TO_DELIVER:
        endings = _settled(endings, log, before, settlement)
    if settlement.reopened:
        endings = _reopened(endings, log, before, ranges_of(settlement.reopened))
    return endings


def after_deletion(endings: EndingRanges, log: PartitionLog, settled: Settled, first: int) -> EndingRanges:
    """Return the endings after the log start has moved up from ``first``."""
    deleted, rest = _open_ranges(settled, [(first, log.start)])
    return _forgotten(_swept(endings, log, deleted, Reason.RETENTION), rest)


def ended(endings: EndingRanges, log: PartitionLog, ranges: Sequence[Range], reason: Reason) -> EndingRanges:
    """Return the endings with these jobs, which were open."""
    if not ranges:
        return endings
    endings, mark = _next_mark(endings, log, ranges, reason)
    return endings.marked([(first, end, mark) for first, end in ranges])


def _settled(endings: EndingRanges, log: PartitionLog, before: Settled, settlement: Settlement) -> EndingRanges:
    done: Sequence[Range] = settlement.done
    is_first_run = done[0][0] >= max(endings.reopened_to, implied_from(endings, log))
    if settlement.stores_outcomes and is_first_run and not settlement.why:
        return endings
    if not settlement.once:  # otherwise all of them were open
        done, rest = _open_ranges(before, difference(done, [(0, log.start)]))
        endings = _forgotten(endings, rest)
    if settlement.cause == Cause.RETENTION:
        return _swept(endings, log, done, Reason.RETENTION)
    if settlement.cause in _REASONS:
        return ended(endings, log, done, _REASONS[settlement.cause])
    if settlement.why:
        acknowledged = difference(done, ranges_of([offset for offset, _ in settlement.why]))
        reason = Reason.DEAD if settlement.stores_outcomes else Reason.DEAD_WITHOUT_ERROR
        endings, done = ended(endings, log, difference(done, acknowledged), reason), acknowledged
    if settlement.once and settlement.stores_outcomes is None:  # proposed below level 9, so it may store results
        done = difference(done, [(0, endings.recorded_from)])
    return ended(endings, log, done, Reason.RESULT if settlement.stores_outcomes else Reason.NO_RESULT)


def _filtered(before: Settled, log: PartitionLog, examination: Examination) -> Ranges:
    first = examination.first
    bits = examination.bits & ~before.bits(first, examination.bits.bit_length() + 1)
    ranges = [(first + run.start(), first + run.end()) for run in _SET_BITS.finditer(f"{bits:b}"[::-1])]
    return difference(ranges, [(0, log.start)])


def _passed(
    endings: EndingRanges, log: PartitionLog, before: Settled, after: Settled, end: int, reason: Reason
) -> EndingRanges:
    """Mark the jobs before a consumer group's new position. Those of open transactions stay open."""
    span = [(log.start, min(end, log.end))]
    were_open, rest = _open_ranges(before, span)
    still_open, _ = _open_ranges(after, span)
    return _forgotten(_swept(endings, log, difference(were_open, still_open), reason), rest)


def _reopened(endings: EndingRanges, log: PartitionLog, before: Settled, ranges: Sequence[Range]) -> EndingRanges:
    """Note that the settled jobs in these ranges have had an ending, even if it is not known."""
    ranges = [(first, end) for first, end in ranges if first < end]
    were_open, rest = _open_ranges(before, ranges)
    settled = difference(difference(ranges, were_open), rest)
    if not (settled or rest):
        return endings
    implied = difference(settled, [(0, implied_from(endings, log))])
    endings = endings.replacing(implied, {Reason.NONE: MARKS[Reason.RESULT]})
    endings = _forgotten(endings, rest)
    return endings.replacing([*settled, *rest], _REOPENED)._replace(reopened_to=log.end)


def _swept(endings: EndingRanges, log: PartitionLog, ranges: Sequence[Range], reason: Reason) -> EndingRanges:
    """Mark those of these open jobs that have never ended."""
    if not ranges:
        return endings
    endings, mark = _next_mark(endings, log, ranges, reason)
    return endings.replacing(ranges, {Reason.NONE: mark, Reason.FORGOTTEN: mark})


def _forgotten(endings: EndingRanges, ranges: Sequence[Range]) -> EndingRanges:
    return endings.replacing(ranges, {Reason.NONE: MARKS[Reason.FORGOTTEN]}) if ranges else endings


def _next_mark(
    endings: EndingRanges, log: PartitionLog, ranges: Sequence[Range], reason: Reason
) -> tuple[EndingRanges, Mark]:
    """A result needs no time, because it counts whenever it was stored."""
    first, _ = ranges[0]
    if first >= endings.reopened_to or reason is Reason.RESULT:
        return endings, MARKS[reason]
    number = endings.last_number + 1
    return endings._replace(last_number=number), Mark(reason, log.end, number)


def _open_ranges(settled: Settled, ranges: Sequence[Range]) -> tuple[list[Range], Ranges]:
    """Return the first unsettled parts of ascending ranges, and the ranges that were left unexamined."""
    parts: Iterable[Range] = (part for first, end in ranges for part in settled.open_ranges(first, end))
    found = list(islice(parts, RANGES_MAX))
    return found, difference(ranges, [(0, found[-1][1])]) if len(found) == RANGES_MAX else ()
