"""Queries for many offsets of a settled set agree with those for one offset."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.core.state.queues.settled import PIECE, Settled, ranges_of, settle, with_ranges
from corgi.core.state.queues.settlement_records import Settlement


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


def near(*offsets: int) -> st.SearchStrategy[int]:
    return st.one_of([st.integers(offset - 8, offset + 8) for offset in offsets])


@given(st.data(), st.sampled_from([(8,), (PIECE,), (2 * PIECE,), (8, PIECE, 2 * PIECE)]), st.booleans())
def test_has_any_matches_has(data: st.DataObject, places: tuple[int, ...], has_full_piece: bool) -> None:
    done = ranges_of(data.draw(st.lists(near(*places), max_size=6)))
    settled = with_ranges(Settled(), [*done, *[(PIECE, 2 * PIECE)] * has_full_piece], floor=data.draw(near(8)))
    offsets = data.draw(st.lists(near(*places), min_size=1, max_size=4))
    assert settled.has_any(offsets) == any(map(settled.has, offsets))


def test_has_any_of_many_offsets_in_three_pieces() -> None:
    offsets = range(PIECE - 1, 2 * PIECE + 1, 2)
    assert not with_ranges(Settled(), [(2 * PIECE, 2 * PIECE + 1)]).has_any([*offsets, 2 * PIECE + 1])
    assert with_ranges(Settled(), [(2 * PIECE, 2 * PIECE + 1)]).has_any([*offsets, 2 * PIECE])
