"""When a leader may add a learner to a Paxos group's replica set."""

from __future__ import annotations

from types import SimpleNamespace as Fake

import pytest

from corgi.base.errors import CorgiError
from corgi.broker.membership.replica_sets import LAG_SLOTS, ReplicaSets


def check(learner_prefix: int, leader_prefix: int) -> None:
    view = Fake(leads={0: Fake(learner=True, prefix=learner_prefix)}, barred=False, lacking=())
    sets = ReplicaSets(Fake(options=Fake(node=1)), Fake(peers={2: view}, linked=lambda _: True), None)
    replica = Fake(prefix=leader_prefix, tenure=None, acceptor=Fake(lazy=False))
    sets._check_newcomer(Fake(id=0, announced=None, replica=replica), 2)


@pytest.mark.parametrize(("learner", "leader"), [(0, 9), (1, LAG_SLOTS + 2)])
def test_an_empty_or_lagging_learner_is_not_added(learner: int, leader: int) -> None:
    """An empty learner drops its copy to fetch a snapshot. As one of two voters, it would leave the group no leader."""
    with pytest.raises(CorgiError, match="has not caught up"):
        check(learner, leader)
    check(learner + 1, leader)
