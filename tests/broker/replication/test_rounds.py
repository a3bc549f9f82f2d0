"""Shared rounds and spare followers, in a cluster of whole nodes."""

import pytest

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId, Slot
from corgi.base.limits import BUSY_SLACK_S, HEARTBEAT_S, HEDGE_S, ROUND_BYTES_MAX, SMALL_ACCEPT_BYTES
from corgi.core.paxos.messages import Accept, Round
from corgi.core.paxos.node_messages import Heartbeat
from memory_cluster import Cluster
from one_node import a_batch

pytestmark = pytest.mark.long


LEADER = NodeId(1)
GROUPS = (0, 1, 2, 3)


class Watched(Cluster):
    """A cluster in which one node leads all groups. ``frames`` has its data frames, as (sender, receiver, frame)."""

    def __init__(self, **settings) -> None:
        self.frames = []
        super().__init__(groups=len(GROUPS), rise_after_s=0.0, **settings)
        self.run(4.0, 0.03)
        for group in GROUPS:
            if self.leader(group) != LEADER:
                self.nodes[self.leader(group)].groups[group].replica.handover(LEADER)
        self.run(0.05)
        self.write(1)
        self.run(0.1)
        self.frames.clear()

    def post(self, sender, to, message, payload) -> None:
        if not isinstance(message, Heartbeat):
            self.frames.append((sender, to, message))
        super().post(sender, to, message, payload)

    def write(self, *groups: int, size: int = 10):
        outcomes = [self.submit(LEADER, a_batch(bytes(size)), group) for group in groups]
        self.nodes[LEADER].flush()
        self.settle()
        return outcomes

    def followers(self) -> tuple[NodeId, NodeId]:
        """Return the follower that is needed, and the spare."""
        (spare,) = self.nodes[LEADER].groups[0].replica.host.spares
        (needed,) = set(self.members) - {LEADER, spare}
        return needed, spare


@pytest.fixture
def cluster() -> Watched:
    cluster = Watched()
    cluster.write(1)
    cluster.run(0.07)
    cluster.frames.clear()
    return cluster


def test_groups_share_one_frame_and_one_vote(cluster: Watched) -> None:
    needed, _ = cluster.followers()
    assert all(cluster.write(*GROUPS))
    (*asked, accepts), (*answered, votes) = cluster.frames
    assert (asked, answered) == ([LEADER, needed], [needed, LEADER])
    assert [accept.group for accept in accepts.accepts] == [vote.group for vote in votes.votes] == list(GROUPS)


def test_spare_gets_the_chosen_values_with_the_next_heartbeat(cluster: Watched) -> None:
    _, spare = cluster.followers()
    for _ in range(3):
        cluster.write(1)
    assert all(to != spare for _, to, _ in cluster.frames)
    cluster.run(HEARTBEAT_S + BUSY_SLACK_S)
    (frame,) = [frame for _, to, frame in cluster.frames if to == spare]
    assert [accept.commit == accept.slot for accept in frame.accepts] == [True] * 3
    records = [record for record in cluster.wals[spare].durable if record.group == 1 and record.release]
    assert [record.unhurried for record in records[-3:]] == [True] * 3
    cluster.run(2 * (HEARTBEAT_S + BUSY_SLACK_S))
    assert len(cluster.prefixes(1)) == 1
    assert not any(node.counters.get("learn_requests") for node in cluster.nodes.values())


def test_spare_votes_when_the_other_follower_stalls(cluster: Watched) -> None:
    needed, spare = cluster.followers()
    cluster.wals[needed].held = True
    (outcome,) = cluster.write(1)
    assert not outcome
    cluster.run(HEDGE_S, 0.001)
    cluster.run(0.002, 0.001)
    assert outcome
    assert cluster.followers() == (spare, needed)
    assert all(cluster.write(1)), "the next write does not wait"


def test_spare_votes_at_once_when_the_other_follower_dies(cluster: Watched) -> None:
    needed, _ = cluster.followers()
    cluster.wals[needed].held = True
    (outcome,) = cluster.write(1)
    cluster.kill(needed)
    cluster.settle()
    assert outcome


def test_spare_that_takes_over_learns_what_was_withheld(cluster: Watched) -> None:
    _, spare = cluster.followers()
    (outcome,) = cluster.write(1)
    chosen = cluster.nodes[LEADER].groups[1].replica.prefix
    value = cluster.nodes[LEADER].values.in_memory(1, chosen)
    assert outcome
    assert cluster.nodes[spare].groups[1].replica.prefix < chosen
    cluster.kill(LEADER)
    later = cluster.submit(spare, a_batch(b"x"), 1)
    cluster.run(0.3)
    assert later
    assert cluster.nodes[spare].values.in_memory(1, chosen) == value
    assert len(cluster.prefixes(1)) == 1


def test_waiting_values_are_bounded(cluster: Watched) -> None:
    _, spare = cluster.followers()
    for _ in range(20):
        cluster.write(1, size=SMALL_ACCEPT_BYTES // 2)
        waiting = cluster.nodes[LEADER].replication.rounds.waiting.get(spare)
        assert waiting is None or waiting.bytes < ROUND_BYTES_MAX
    assert any(to == spare for _, to, _ in cluster.frames)
    assert any(sender == spare for sender, _, _ in cluster.frames), "its votes keep the leader's window open"


@pytest.mark.parametrize(("group", "lengths", "size"), [(1, (), 0), (1, (5,), 4), (1, (2, 2), 4), (9999, (0,), 0)])
def test_malformed_round_is_refused(cluster: Watched, group: int, lengths: tuple[int, ...], size: int) -> None:
    accept = Accept(GroupId(group), cluster.nodes[LEADER].groups[1].replica.ballot, Slot(99), Slot(0))
    with pytest.raises(CorgiError, match=r"Round|cannot exist"):
        cluster.nodes[NodeId(2)].peer_message(LEADER, Round((), (accept,), lengths), memoryview(bytes(size)))
