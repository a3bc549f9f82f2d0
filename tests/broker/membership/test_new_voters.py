"""When a leader may add a learner to a Paxos group's replica set."""

from types import SimpleNamespace as Fake

import pytest

from corgi.base.errors import CorgiError
from corgi.broker.membership.replica_sets import LAG_SLOTS, ReplicaSets


def check(learner_prefix: int, leader_prefix: int, value_bytes: int = 100) -> None:
    view = Fake(leads={0: Fake(learner=True, prefix=learner_prefix)}, barred=False, lacking=())
    network = Fake(to=lambda _: Fake(budget=Fake(bytes_per_s=1e6)))
    slots = Fake(bytes_between=lambda first, last: (last + 1 - first) * value_bytes)
    sets = ReplicaSets(Fake(options=Fake(node=1), network=network), Fake(peers={2: view}, linked=lambda _: True), None)
    replica = Fake(prefix=leader_prefix, tenure=None, acceptor=Fake(lazy=False))
    sets._check_newcomer(Fake(id=0, announced=None, replica=replica, slots=slots), 2)


@pytest.mark.parametrize(("learner", "leader"), [(0, 9), (1, LAG_SLOTS + 2)])
def test_an_empty_or_lagging_learner_is_not_added(learner: int, leader: int) -> None:
    """An empty learner drops its copy to fetch a snapshot. As one of two voters, it would leave the group no leader."""
    with pytest.raises(CorgiError, match="has not caught up"):
        check(learner, leader)
    check(learner + 1, leader)


def test_learner_that_lacks_a_few_large_values_is_not_added() -> None:
    with pytest.raises(CorgiError, match="has not caught up"):
        check(5, 9, 1_000_000)
    check(8, 9, 1_000_000)
