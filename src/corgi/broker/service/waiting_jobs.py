"""The waiting jobs of a partition: those that are postponed and not due yet. They are no backlog, and have no age."""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

from corgi.base.ids import Offset
from corgi.base.support.offset_ranges import Range
from corgi.core.state.queues.settled import Settled


class Waiting(NamedTuple):
    """The number of waiting jobs, and the first unsettled offset that is not waiting, which may be the log's end."""

    jobs: int
    backlog_from: Offset


def waiting_jobs(settled: Settled, start: Offset, now_ms: int) -> Waiting:
    """Find the waiting jobs of a log that begins at ``start``. ``now_ms`` is in elapsed time."""
    count, offset, is_found = 0, settled.next_open(start), False
    for runs in settled.tries.waiting(offset, now_ms):
        totals = list(accumulate([end - first for first, end in runs]))
        count += totals[-1]
        if not is_found:
            passed = _leading_runs(settled, offset, runs, totals)
            offset = settled.next_open(runs[passed - 1][1]) if passed else offset
            is_found = passed < len(runs)
    return Waiting(count, offset)


def _leading_runs(settled: Settled, start: Offset, runs: Sequence[Range], totals: Sequence[int]) -> int:
    """Return how many runs precede the first other unsettled message from ``start`` on."""
    return bisect_left(range(len(runs)), True, key=lambda at: settled.count_open(start, runs[at][1]) > totals[at])
