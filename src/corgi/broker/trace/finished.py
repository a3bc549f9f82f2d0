"""Searches for the last messages of a partition that a consumer group has finished with.

Recorded endings (ADR 89) rule out most jobs in other states without a read. A job without a recorded ending is a
candidate for every state, and the client decides from its trace.

Invariant: a request examines at most WINDOWS_MAX windows of offsets, and yields after each.
"""

from collections.abc import Callable, Container

from msgspec.structs import replace

from corgi.base.errors import OK
from corgi.base.ids import Offset, TopicId
from corgi.base.support.offset_ranges import difference
from corgi.broker.service.host import PaxosGroup
from corgi.broker.trace.jobs import Job
from corgi.broker.trace.search import find_among
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.ending_ranges import Reason
from corgi.wire.trace_messages import FindMessages, FindMessagesReply

Continuing = Callable[[TopicId, int, str], Container[int]]  # topic, partition, consumer group -> offsets

WINDOW = 2_048  # offsets
WINDOWS_MAX = 512
_STATES = {
    Reason.RESULT: "succeeded",
    Reason.NO_RESULT: "succeeded",
    Reason.DEAD: "dead",
    Reason.DEAD_WITHOUT_ERROR: "dead",
    Reason.CANCELLED: "cancelled",
    Reason.PURGED: "purged",
    Reason.LIMITS: "expired",
    Reason.EXPIRY: "expired",
    Reason.RETENTION: "expired",
    Reason.RESET: "skipped",
    Reason.LATE_START: "skipped",
    Reason.FILTERED: "filtered",
}


def find_finished(
    group: PaxosGroup, log: PartitionLog, request: FindMessages, running: Container[int]
) -> Job[FindMessagesReply]:
    """Search the partition backwards until ``limit`` candidates are found. Skip the ``running`` jobs."""
    before: int = log.end if request.before < 0 else min(request.before, log.end)
    found: list[tuple[Offset, int]] = []
    for _ in range(WINDOWS_MAX):
        before = _stored_end(log, before)
        if before <= log.start or len(found) == request.limit:
            return FindMessagesReply(OK, found=tuple(found))
        first = max(before - WINDOW, log.start)
        candidates = [offset for offset in _candidates(group, log, request, first, before) if offset not in running]
        rest = replace(request, limit=request.limit - len(found))
        found += (yield from find_among(group, log, rest, candidates, exhaustive=True)).found
        before = first
        yield None
    return FindMessagesReply(OK, found=tuple(found), resume=before)


def _stored_end(log: PartitionLog, before: int) -> int:
    """Move ``before`` back over the batches that cleanup has removed."""
    at = log.find(Offset(before - 1))
    if at < log.count and log.entry(at).base_offset < before:
        return before
    return log.entry(at - 1).end_offset if at else log.start


def _candidates(group: PaxosGroup, log: PartitionLog, request: FindMessages, first: int, end: int) -> list[Offset]:
    machine = group.machine
    excluded = list(machine.settled_set(request.finished_by, log).open_ranges(first, end))
    ranges = difference([(first, end)], excluded)
    if request.ending and request.finished_by == log.settings.results_group:
        ranges = difference(ranges, _other_endings(group, log, request.ending, first, end))
    return [Offset(offset) for low, high in ranges for offset in range(low, high)]


def _other_endings(group: PaxosGroup, log: PartitionLog, state: str, first: int, end: int) -> list[tuple[int, int]]:
    """Return the ranges whose settled jobs are known to have another state."""
    implied_from = group.machine.results_implied_from(log)
    ranges = []
    for low, high, mark in group.machine.settled.endings_of(log).runs_in(first, end):
        if _STATES.get(mark.reason, state) != state:
            ranges.append((low, high))
        elif mark.reason is Reason.NONE and state != "succeeded" and high > implied_from:
            ranges.append((max(low, implied_from), high))
    return ranges
