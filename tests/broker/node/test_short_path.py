"""The short path for Accepts, compared with the general code."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from corgi.base.cluster.command import encode_value
from corgi.base.ids import Ballot, NodeId, Slot, ballot_round, make_ballot
from corgi.core.paxos.messages import Accept, Commit, Prepare
from effort import cases
from memory_cluster import Cluster

pytestmark = pytest.mark.long


GROUP = 1
STEPS = st.lists(
    st.tuples(
        st.sampled_from(["accept"] * 6 + ["commit", "prepare", "sync", "doubt", "lost"]),
        st.sampled_from([0, 0, 0, 0, 1, -1]),  # the round of the ballot, relative to the followed one
        st.sampled_from([1, 1, 1, 0, -1, 2]),  # the slot, relative to the highest vote
        st.sampled_from([-1, -1, 0, 0, -2]),  # the commit index, relative to the slot
    ),
    max_size=20,
)


class Follower:
    def __init__(self, *, short: bool) -> None:
        self.cluster = Cluster(groups=2)
        self.cluster.run(0.06, 0.02)
        self.leader = self.cluster.leader(GROUP)
        self.member = NodeId(self.leader % 3 + 1)
        self.node = self.cluster.nodes[self.member]
        self.replica = self.node.groups[GROUP].replica
        if not short:
            self.replica.on_next_accept = lambda *_: False

    def step(self, action: str, rounds: int, slots: int, commits: int) -> None:
        replica = self.replica
        ballot = Ballot(make_ballot(max(ballot_round(replica.ballot) + rounds, 1), self.leader))
        slot = Slot(max(replica.acceptor.highest + slots, 3))
        match action:
            case "accept":
                self.receive(Accept(GROUP, ballot, slot, Slot(slot + commits)), encode_value(slot, []))
            case "commit":
                self.receive(Commit(GROUP, ballot, slot))
            case "prepare":
                self.receive(Prepare(GROUP, ballot, slot, forced=True))
            case "sync":
                self.cluster.wals[self.member].sync()
            case "doubt":
                replica.acceptor.voting = not replica.acceptor.voting
            case "lost":
                replica.peer_lost(self.leader)

    def receive(self, message, payload: bytes = b"") -> None:
        self.node.peer_message(self.leader, message, memoryview(payload))

    def state(self):
        replica, wal = self.replica, self.cluster.wals[self.member]
        records = [(repr(record), record.unhurried, record.release) for record in (*wal.durable, *wal.waiting)]
        votes = {slot: (vote.ballot, vote.value, vote.durable) for slot, vote in replica.acceptor.votes.items()}
        view = (replica.leader, replica.ballot, replica.acceptor.promised, replica.proposer.highest_seen, replica.role)
        return view, replica.prefix, replica.learner.known, votes, records, list(self.cluster.posted)


@settings(max_examples=cases(60), deadline=None)
@given(STEPS)
def test_short_path_does_what_the_general_code_does(steps) -> None:
    short, general = Follower(short=True), Follower(short=False)
    for step in steps:
        short.step(*step)
        general.step(*step)
        assert short.state() == general.state()


def test_next_accept_takes_the_short_path() -> None:
    follower = Follower(short=True)
    follower.replica.on_accept = None
    follower.step("accept", 0, 1, -1)
    assert follower.replica.acceptor.votes
