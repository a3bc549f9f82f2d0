"""What a majority of clock readings proves."""

from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.broker.time.readings import Reading, agree, bounds, latest_date

ORIGINS = st.integers(-(10**12), 10**12)
DELAYS = st.integers(0, 10_000)


@given(st.data(), st.integers(1, 9))
def test_wrong_and_missing_clocks_never_exclude_the_true_date(data, members):
    majority = members // 2 + 1
    wrong = data.draw(st.lists(ORIGINS, max_size=members - majority))
    right = [0] * data.draw(st.integers(0, members - len(wrong)))
    readings = [Reading(origin - data.draw(DELAYS), origin + data.draw(DELAYS)) for origin in wrong + right]
    earliest, latest = bounds(readings, majority)
    assert earliest <= 0 <= latest


@pytest.mark.parametrize(
    ("origins", "expected"),
    [([7], (-inf, inf)), ([7, 90], (7, 90)), ([-90, 7, 8], (7, 7))],
)
def test_bounds_narrow_with_more_clocks(origins, expected):
    assert bounds([Reading(origin, origin) for origin in origins], 2) == expected


@pytest.mark.parametrize(
    ("origins", "expected"),
    [([0], False), ([0, 5_000], True), ([0, 5_001], False), ([0, 9_000, 18_000], False), ([0, 9_000, 9_001], True)],
)
def test_agreement_needs_a_majority_within_five_seconds(origins, expected):
    assert agree([Reading(origin, origin) for origin in origins], 2) is expected


def test_only_a_precise_date_is_adopted():
    readings = [Reading(0, 10, date_shift=100), Reading(0, inf, date_shift=900), Reading(500, 510)]
    assert latest_date(readings) == (100, 110)
