"""The ranges of unsettled offsets agree with the offsets themselves."""

import pytest

from corgi.state.settled import PIECE, Settled, settle
from corgi.state.settlement_records import Settlement


@pytest.mark.parametrize(
    "done",
    [(), ((0, 3),), ((1, 2), (3, 5)), ((5, PIECE),), ((PIECE - 1, PIECE + 1),), ((2, 3), (PIECE, 2 * PIECE))],
    ids=str,
)
@pytest.mark.parametrize("first", [0, 4, PIECE])
def test_open_ranges_match_open_offsets(done: tuple[tuple[int, int], ...], first: int) -> None:
    end = 2 * PIECE + 7
    settled = settle(Settled(), Settlement(done), end)
    ranges = list(settled.open_ranges(first, end))
    assert sum(stop - start for start, stop in ranges) == settled.count_open(first, end)
    assert all(settled.count_open(start, stop) == stop - start > 0 for start, stop in ranges)
    assert ranges == sorted(set(ranges))
