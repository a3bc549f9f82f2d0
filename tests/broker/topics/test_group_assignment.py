"""The choice of Paxos groups for new partitions."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base.ids import GroupId, NodeId
from corgi.broker.topics.assignment import Candidate, assign


def candidates(loads: list[int], nodes: int = 3, start: int = 0) -> list[Candidate]:
    found = [Candidate(GroupId(group), NodeId(1 + group % nodes), load) for group, load in enumerate(loads)]
    return found[start:] + found[:start]


@pytest.mark.parametrize("start", range(8))
def test_three_partitions_get_three_leaders(start: int) -> None:
    groups = assign((), 3, candidates([0] * 8, start=start))
    assert groups[0] == start
    assert {group % 3 for group in groups} == {0, 1, 2}


def test_least_loaded_group_of_each_leader_is_chosen() -> None:
    assert assign((), 1, candidates([5, 4, 9, 1, 7, 8])) == (3,)
    assert assign((), 3, candidates([0, 4, 9, 1, 7, 8])) == (0, 1, 5)


def test_added_partitions_avoid_the_topics_groups_and_leaders() -> None:
    assert assign((GroupId(0), GroupId(1)), 3, candidates([0, 0, 9, 0, 0, 8])) == (0, 1, 5)


@given(st.lists(st.integers(0, 5), min_size=1, max_size=12), st.integers(1, 5), st.integers(0, 30), st.integers(1, 30))
def test_partitions_stay_and_are_spread_evenly(loads: list[int], nodes: int, before: int, more: int) -> None:
    existing = assign((), before, candidates(loads[::-1], nodes))
    groups = assign(existing, before + more, candidates(loads, nodes))
    assert (groups[:before], len(groups)) == (existing, before + more)
    counts = [Counter(groups)[GroupId(group)] for group in range(len(loads))]
    assert max(counts) - min(counts) <= 1
