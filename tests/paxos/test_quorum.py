"""Majorities of replica sets of every size, and the order in which their members lead."""

from itertools import combinations

import pytest

from corgi.base.ids import GroupId, NodeId
from corgi.core.paxos.quorum import Members

A, B, C = map(NodeId, (1, 2, 3))


@pytest.mark.parametrize("size", range(1, 8))
def test_any_two_majorities_share_a_member_and_no_smaller_sets_do(size: int) -> None:
    members = Members(map(NodeId, range(1, size + 1)))
    masks = [sum(some) for count in range(size + 1) for some in combinations(members.bit.values(), count)]
    majorities = {mask for mask in masks if members.has_majority(mask)}
    assert all(one & other for one in majorities for other in majorities)
    assert majorities == {mask for mask in masks if mask.bit_count() > size - mask.bit_count()}


def test_successor_is_next_in_the_ring() -> None:
    members = Members((C, A, B))
    assert members.succession(B) == (C, A, B)
    assert [members.before(node) for node in (A, B, C)] == [C, A, B]
    assert [members.preferred(GroupId(group)) for group in range(4)] == [A, B, C, A]
