"""Range checks for the fields of trace requests. All raise CorgiError "invalid-argument"."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

from corgi.base import trace_records as r
from corgi.base.errors import CorgiError
from corgi.base.ids import CHECKPOINTS
from corgi.wire.ranges import I64, TIMEOUT_MS_MAX, U32, check_partition, check_range, check_text
from corgi.wire.trace_messages import FindMessages, FindTogether, ReadEvents, RecordTrace, TraceMessages

FOUND_MAX = 1_000  # messages in one search
TRACED_MAX = 100  # offsets in one TraceMessages
NAME_CHARACTERS_MAX = 249
DURATION_MS_MAX = 2**40
SLICES_MAX = 256


def check_commit_detail(detail: r.CommitDetail) -> None:
    """Check the detail of a checkpoint."""
    check_range("the number of handled ranges", len(detail.handled), 0, r.HANDLED_RANGES_MAX)
    check_range("slices", detail.slices, 0, SLICES_MAX)
    previous = 0
    for first, end in detail.handled:
        if not previous <= first < end <= I64:
            raise CorgiError("invalid-argument", "handled ranges must be sorted and must not overlap")
        previous = end
    for topic, partition, offsets in detail.sources:
        check_partition(topic, partition)
        check_range("offset", min(offsets, default=0), 0, I64)
        check_range("offset", max(offsets, default=0), 0, I64)
    _check_failures(detail.failures)


def _check_failures(failures: Sequence[r.FailedAttempt]) -> None:
    for failure in failures:
        check_range("offset", failure.offset, 0, I64 - 1)
        check_range("attempt", failure.attempt, 0, U32)
        check_range("the length of an error text", len(failure.error), 0, r.ERROR_CHARACTERS_MAX)
        check_range("outcome", failure.outcome, r.RETRIED, r.MOVED)
        check_range("retry_ms", failure.retry_ms, 0, DURATION_MS_MAX)
        check_range("age_ms", failure.age_ms, 0, DURATION_MS_MAX)


def _find_together(message: FindTogether) -> None:
    check_partition(message.topic, message.partition)
    check_range("offset", message.offset, 0, I64 - 1)


def _find_messages(message: FindMessages) -> None:
    check_partition(message.topic, message.partition)
    check_range("limit", message.limit, 1, FOUND_MAX)
    check_range("since_ms", message.since_ms, 0, I64)
    check_range("until_ms", message.until_ms, -1, I64)
    check_range("before", message.before, -1, I64)
    check_range("timeout_ms", message.timeout_ms, 1, TIMEOUT_MS_MAX)
    if message.header is not None:
        check_text("a header name", message.header[0])


def _trace_messages(message: TraceMessages) -> None:
    check_partition(message.topic, message.partition)
    check_range("the number of offsets", len(message.offsets), 1, TRACED_MAX)
    check_range("timeout_ms", message.timeout_ms, 1, TIMEOUT_MS_MAX)
    for offset in message.offsets:
        check_range("offset", offset, 0, I64 - 1)
    if any(left >= right for left, right in pairwise(message.offsets)):
        raise CorgiError("invalid-argument", "offsets must be in ascending order")


def _record_trace(message: RecordTrace) -> None:
    check_partition(message.topic, message.partition)
    check_range("the length of id", len(message.id), 1, NAME_CHARACTERS_MAX)
    check_range("the length of group", len(message.group), 1, NAME_CHARACTERS_MAX)
    check_range("the length of by", len(message.by), 0, NAME_CHARACTERS_MAX)
    check_range("slice", message.slice, 0, SLICES_MAX - 1)
    check_range("the number of failures", len(message.failures), 0, r.FAILURES_MAX)
    check_range("timeout_ms", message.timeout_ms, 1, TIMEOUT_MS_MAX)
    _check_failures(message.failures)
    if message.commit is not None:
        check_commit_detail(message.commit)


def _read_events(message: ReadEvents) -> None:
    check_partition(CHECKPOINTS, message.partition)
    check_range("since_ms", message.since_ms, -1, I64)


TRACE_CHECKS: dict[type, Callable[[Any], None]] = {
    FindTogether: _find_together,
    FindMessages: _find_messages,
    TraceMessages: _trace_messages,
    RecordTrace: _record_trace,
    ReadEvents: _read_events,
}
