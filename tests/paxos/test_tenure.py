"""A leader's window in isolation: which slots are in flight, and when a slot is chosen."""

import pytest

from corgi.base.ids import NodeId, Slot, make_ballot
from corgi.core.paxos.leader import Tenure
from corgi.core.paxos.quorum import Members

A, B, C = map(NodeId, (1, 2, 3))


@pytest.fixture
def tenure() -> Tenure:
    """Return a tenure with slots 5, 6 and 7 in flight."""
    tenure = Tenure(make_ballot(1, A), Members((A, B, C)), Slot(5))
    assert [tenure.open(b"value") for _ in range(3)] == [5, 6, 7]
    return tenure


def test_a_slot_is_chosen_once_by_two_of_three(tenure: Tenure) -> None:
    votes = [tenure.vote(node, Slot(5)) for node in (A, A, B, C, B)]
    assert votes == [False, False, True, False, False]
    assert [flight.chosen for flight in tenure.flights.values()] == [True, False, False]
    assert not tenure.vote(B, Slot(4)), "it is not in flight"


def test_learned_slot_is_no_longer_in_flight(tenure: Tenure) -> None:
    assert tenure.learned_to(Slot(6))
    assert list(tenure.flights) == [7]
    assert tenure.learned_to(Slot(7))
    assert not tenure.learned_to(Slot(8)), "another leader has used this leader's next slot"
