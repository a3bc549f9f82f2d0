"""Which disks are in doubt, and when a running node rewrites the records that its log has lost."""

import pytest

from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.ports import LogRecord, RecordKind
from corgi.core.paxos.acceptor import Vote
from memory_cluster import Cluster, MemoryWal, records_of

pytestmark = pytest.mark.long


ONE, TWO, THREE = (NodeId(number) for number in (1, 2, 3))
G = GroupId(0)


def votes_on(wal: MemoryWal) -> list[tuple[Ballot, Slot]]:
    return [(record.ballot, record.slot) for record in records_of(wal, RecordKind.ACCEPT)]


def test_promises_and_open_votes_are_rewritten_after_lost_records() -> None:
    cluster = Cluster(groups=1)
    cluster.run(0.3)
    node, wal = cluster.nodes[TWO], cluster.wals[TWO]
    acceptor, slot = node.groups[G].replica.acceptor, Slot(node.groups[G].replica.prefix + 2)
    acceptor.votes[slot] = Vote(acceptor.promised, b"value", durable=True)
    node.recovery.identity.reaffirm()
    wal.sync()
    assert votes_on(wal)[-1] == (acceptor.promised, slot)
    assert [record.kind for record in wal.durable[-4:]] == [
        RecordKind.NODE,
        RecordKind.PROMISE,
        RecordKind.ACCEPT,
        RecordKind.NODE,
    ]


def test_rewrite_waits_for_the_value_of_every_open_vote() -> None:
    """A vote whose record is damaged cannot be rewritten.

    Once the log states that no earlier record is in doubt, a restart that does not find the damaged record would
    conclude that the node never voted in that slot.
    """
    cluster = Cluster(groups=1)
    cluster.run(0.3)
    node = cluster.nodes[TWO]
    acceptor, slot = node.groups[G].replica.acceptor, Slot(node.groups[G].replica.prefix + 2)
    acceptor.votes[slot] = Vote(acceptor.promised, None, durable=True)
    node.recovery.identity.reaffirm()
    cluster.run(2.5)
    assert "reaffirmed" not in node.counters
    acceptor.forget_chosen(slot)
    cluster.run(1.5)
    assert node.counters["reaffirmed"] == 1
    cluster.run(1.5)
    assert node.counters["reaffirmed"] == 1


def replaced(cluster: Cluster) -> tuple[list[LogRecord], list[LogRecord]]:
    """Replace the disk of node 2. Return the records that nodes 1 and 2 had on disk before."""
    cluster.run(1.5)
    before = list(cluster.wals[ONE].durable), list(cluster.wals[TWO].durable)
    cluster.kill(TWO)
    cluster.incarnations[TWO] = b"n" * 16
    cluster.start(TWO, wiped=True, recovering=True)
    cluster.run(3.0)
    assert cluster.nodes[TWO].recovery.identity.voting
    return before


def restart(cluster: Cluster, *members: NodeId) -> None:
    for member in list(cluster.nodes):
        cluster.kill(member)
    for member in members:
        cluster.start(member)


def test_node_with_an_old_disk_casts_no_doubt_on_a_newer_one() -> None:
    """The old disk remembers the peer's previous disk. With both nodes in doubt, no majority would be left."""
    cluster = Cluster(groups=1)
    old, _ = replaced(cluster)
    for order in ((ONE, TWO, THREE), (THREE, TWO, ONE), (ONE, THREE, TWO)):
        cluster.wals[ONE].durable = list(old)
        restart(cluster, *order)
        cluster.run(4.0)
        assert [cluster.nodes[member].counters.get("recoveries", 0) for member in (ONE, TWO, THREE)] == [1, 0, 0]
        assert all(node.recovery.identity.voting for node in cluster.nodes.values())


def test_votes_reveal_a_peers_newer_disk() -> None:
    cluster = Cluster(groups=1)
    cluster.wals[ONE].durable, _ = replaced(cluster)
    restart(cluster, ONE, TWO, THREE)
    cluster.run(4.0)
    cluster.kill(THREE)
    cluster.kill(TWO)
    cluster.start(TWO)
    cluster.run(2.0)
    assert cluster.nodes[TWO].recovery.identity.voting
    assert "recoveries" not in cluster.nodes[TWO].counters


def test_replaced_disk_is_detected_by_nodes_that_start_with_it() -> None:
    cluster = Cluster(groups=1)
    _, old = replaced(cluster)
    cluster.wals[TWO].durable, cluster.incarnations[TWO] = list(old), bytes([TWO]) * 16
    restart(cluster, TWO, ONE)
    cluster.run(2.0)
    assert [cluster.nodes[member].recovery.identity.voting for member in (ONE, TWO)] == [True, False]
    cluster.start(THREE)
    cluster.run(4.0)
    assert [cluster.nodes[member].counters.get("recoveries", 0) for member in (ONE, TWO, THREE)] == [0, 1, 0]
    assert all(node.recovery.identity.voting for node in cluster.nodes.values())


def know_other_disks(cluster: Cluster, *members: NodeId) -> None:
    """Make each of these newly started nodes remember a different disk for the others."""
    for one in members:
        for other in members:
            if one != other:
                cluster.nodes[one].recovery.identity.peer_disks.of[other].incarnation = b"x" * 16


def test_mutual_disk_mismatch_does_not_deadlock() -> None:
    cluster = Cluster(groups=2)
    cluster.run(3.0)
    restart(cluster, THREE, ONE, TWO)
    know_other_disks(cluster, ONE, TWO)
    cluster.run(3.0)
    assert [cluster.nodes[member].recovery.identity.voting for member in (ONE, TWO, THREE)] == [False, False, True]
    cluster.run(6.0)
    assert all(node.recovery.identity.voting for node in cluster.nodes.values())


def test_node_with_the_older_disk_recovers() -> None:
    cluster = Cluster(groups=1)
    _, old = replaced(cluster)
    cluster.wals[TWO].durable, cluster.incarnations[TWO] = list(old), bytes([TWO]) * 16
    for member in (ONE, TWO):
        cluster.kill(member)
        cluster.start(member)
    know_other_disks(cluster, ONE, TWO)
    disks = cluster.nodes[THREE].recovery.identity.peer_disks
    disks.of[TWO].incarnation = b""  # node 3 never learned which disk it has
    cluster.run(12.0)
    assert [cluster.nodes[member].counters.get("recoveries", 0) for member in (ONE, TWO)] == [0, 1]
    assert all(node.recovery.identity.voting for node in cluster.nodes.values())


def test_recovering_group_does_not_wait_for_a_damaged_vote() -> None:
    """The group's recovery resolves the vote. Waiting would block rewriting the votes of the other groups."""
    cluster = Cluster(groups=1, memory_groups=1)
    cluster.run(0.3)
    node = cluster.nodes[TWO]
    acceptor = node.groups[1].replica.acceptor
    acceptor.votes[Slot(node.groups[1].replica.prefix + 2)] = Vote(acceptor.promised, None, durable=True)
    node.recovery.identity.reaffirm()
    assert "reaffirmed" not in node.counters
    acceptor.voting = False
    node.recovery.identity.reaffirm()
    assert node.counters["reaffirmed"] == 1
