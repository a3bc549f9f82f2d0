"""The limits of trace requests, and the checks that they share with commits."""

from collections.abc import Sequence

from corgi.base.errors import CorgiError
from corgi.base.jobs import trace_records as r
from corgi.wire.ranges import I64, U32, check_partition, check_range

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
    check_failures(detail.failures)


def check_failures(failures: Sequence[r.FailedAttempt]) -> None:
    for failure in failures:
        check_range("offset", failure.offset, 0, I64 - 1)
        check_range("attempt", failure.attempt, 0, U32)
        check_range("the length of an error text", len(failure.error), 0, r.ERROR_CHARACTERS_MAX)
        check_range("outcome", failure.outcome, r.RETRIED, r.REVOKED)
        check_range("retry_ms", failure.retry_ms, 0, DURATION_MS_MAX)
        check_range("age_ms", failure.age_ms, 0, DURATION_MS_MAX)
