"""Portions of concurrent writes follow the rate at which they are stored."""

import pytest

from corgi.base.support.portions import Portions


def durations(bytes_per_s, count, *, has_stored=True):
    """Return how long each portion of 1,000 B writes takes under a quota with a burst of one second."""
    portions, now, sent, taken = Portions(), 0.0, 0, []
    while sent < count:
        while sent < count and not portions.is_full:
            portions.add(1_000, now)
            sent += 1
        taken.append(max(sent * 1_000 / bytes_per_s - 1 - now, 0.001))
        portions.finish(now := now + taken[-1], has_stored=has_stored)
    return taken


@pytest.mark.parametrize("bytes_per_s", [10_000, 70_000, 300_000, 1_000_000])
def test_portion_takes_less_than_a_timeout(bytes_per_s):
    assert max(durations(bytes_per_s, 10_000)) < 6


def test_portions_grow_without_a_quota_and_after_a_failure():
    assert len(durations(1e12, 10_000)) == 5
    assert len(durations(1_000, 10_000, has_stored=False)) == 2
