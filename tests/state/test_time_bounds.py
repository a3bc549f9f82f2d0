"""Bounds on the timestamps in prefixes of a partition, compared with a list of all bounds."""

from hypothesis import example, given
from hypothesis import strategies as st

from corgi.core.state.partitions.time_bounds import TimeBounds


@given(st.lists(st.tuples(st.integers(1, 8), st.integers(0, 8), st.integers(0, 1)), max_size=12))
@example([(2, 3, 0), (4, 5, 0), (4, 4, 0), (3, 4, 0), (5, 4, 1), (1, 0, 0), (6, 7, 1)])
def test_time_bounds_match_a_list(steps: list[tuple[int, int, int]]) -> None:
    bounds, known, start = TimeBounds(), [], 0
    for offset, time_ms, trimmed in steps:
        start += trimmed
        bounds.add(offset, time_ms, start)
        known = [one for one in [*known, (offset, time_ms)] if one[0] > start]
        best = [max([(at, -ms) for at, ms in known if ms < asked], default=(0, 1)) for asked in range(10)]
        assert list(map(bounds.older_than, range(10))) == [(at, -ms) for at, ms in best]
        assert len(bounds) == len(set(best) - {(0, 1)})
