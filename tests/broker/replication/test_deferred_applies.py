"""Work that followers defer: applying chosen values and, for spares, receiving Accepts."""

from corgi.base.cluster.command import CommandKind, encode_value
from corgi.base.ids import GroupId, Slot
from corgi.base.limits import BUSY_SLACK_S, HEARTBEAT_S
from corgi.core.paxos.messages import Accept
from memory_cluster import Cluster


class Follower:
    """A follower of one Paxos group in an idle cluster. The test acts as its leader."""

    def __init__(self, group: int) -> None:
        self.cluster = Cluster(groups=2)
        self.cluster.run(1.0)
        self.leader = self.cluster.leader(group)
        self.node = next(node for member, node in self.cluster.nodes.items() if member != self.leader)
        self.group = self.node.groups[group]
        self.slot = self.group.replica.prefix
        self.accept()  # ends the idle state, which needs a flush
        self.node.advance()
        self.node.flush()
        self.node.next_deadline()

    def accept(self) -> bool:
        """Propose the next slot and commit the previous one. Return whether the follower requests a flush."""
        commit, self.slot = self.slot, Slot(self.slot + 1)
        message = Accept(self.group.id, self.group.replica.ballot, self.slot, commit)
        return self.node.peer_message(self.leader, message, memoryview(encode_value(self.node.wall_ms(), [])))

    @property
    def unapplied(self) -> int:
        return self.group.replica.prefix - self.group.machine.applied


def test_votes_need_no_flush_and_the_next_heartbeat_applies_the_values() -> None:
    follower = Follower(1)
    assert [follower.accept() for _ in range(5)] == [False] * 5
    assert follower.unapplied == 5
    assert follower.node.next_deadline() <= follower.cluster.clock.time + HEARTBEAT_S + BUSY_SLACK_S
    follower.node.flush()
    assert follower.unapplied == 5, "the node's own clients do not wait for them"
    follower.node.advance()
    follower.node.flush()
    assert follower.unapplied == 0
    assert not follower.node.unflushed


def test_a_follower_that_waits_for_its_own_command_applies_at_once() -> None:
    follower = Follower(1)
    follower.node.submit(GroupId(1), CommandKind.BARRIER, b"", lambda _: None, timeout_s=1.0)
    follower.node.flush()
    assert follower.accept()
    assert follower.unapplied == 0


def test_topic_metadata_is_applied_at_once() -> None:
    follower = Follower(0)
    assert follower.accept()
    assert follower.unapplied == 0


def test_no_follower_is_a_spare_after_a_peer_is_lost() -> None:
    """Otherwise the first write of a failover would wait for other writes that cannot come."""
    cluster = Cluster(groups=1)
    cluster.run(1.0)
    leader = cluster.leader()
    spares = cluster.nodes[leader].groups[0].replica.host.spares
    [needed] = set(cluster.members) - {leader} - spares
    cluster.kill(needed)
    assert not spares
