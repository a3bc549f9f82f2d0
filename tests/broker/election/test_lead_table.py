"""Heartbeats that carry only changed entries, and skip the Paxos groups that are at rest."""

import pytest
from msgspec.structs import replace

from corgi.base.ids import NodeId
from corgi.base.limits import BUSY_SLACK_S, HEARTBEAT_S, SUSPICION_S
from corgi.core.paxos.node_messages import Heartbeat
from memory_cluster import Cluster
from one_node import a_batch

pytestmark = pytest.mark.long


ONE, TWO, THREE = map(NodeId, (1, 2, 3))
GROUPS = 6


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster(groups=GROUPS, rise_after_s=0.0)
    cluster.run(4.5, 0.03)
    cluster.log.clear()
    return cluster


def heartbeats(cluster: Cluster, sender: NodeId = ONE, to: NodeId = TWO) -> list[Heartbeat]:
    return [frame for *pair, frame in cluster.log if pair == [sender, to] and isinstance(frame, Heartbeat)]


def assert_tables_agree(cluster: Cluster) -> None:
    for sender, node in cluster.nodes.items():
        entries = {lead.group: lead for lead in node.heartbeats.table.changes(0)[1]}
        assert len(entries) == GROUPS
        for peer in cluster.nodes.keys() - {sender}:
            assert cluster.nodes[peer].detector.peers[sender].leads == entries


def write_steadily(cluster: Cluster, seconds: float) -> None:
    for _ in range(round(seconds / 0.01)):
        cluster.submit(cluster.leader(2), a_batch(b"x"), 2)
        cluster.run(0.01, 0.01)


def test_quiet_groups_rest_and_are_not_sent(cluster: Cluster) -> None:
    cluster.run(0.5)
    assert not any(node.active for node in cluster.nodes.values())
    assert heartbeats(cluster)
    assert not any(heartbeat.leads for heartbeat in heartbeats(cluster))
    assert_tables_agree(cluster)


def test_only_the_busy_group_is_sent(cluster: Cluster) -> None:
    write_steadily(cluster, 0.3)
    assert {lead.group for heartbeat in heartbeats(cluster) for lead in heartbeat.leads} == {2}


def test_changes_survive_lost_heartbeats(cluster: Cluster) -> None:
    write_steadily(cluster, 0.1)
    cluster.filter = lambda sender, to, frame: not (isinstance(frame, Heartbeat) and (sender, to) == (ONE, TWO))
    cluster.submit(cluster.leader(3), a_batch(b"x"), 3)
    cluster.run(0.1)
    cluster.filter = lambda *_: True
    cluster.run(0.5)
    assert_tables_agree(cluster)


def test_restarted_node_and_its_peers_exchange_whole_tables(cluster: Cluster) -> None:
    cluster.kill(ONE)
    cluster.start(ONE)
    cluster.run(1.0, 0.01)
    assert_tables_agree(cluster)


def test_changes_to_an_unknown_version_are_not_applied(cluster: Cluster) -> None:
    cluster.run(0.2)
    last, view = heartbeats(cluster)[-1], cluster.nodes[TWO].detector.peers[ONE]
    before = dict(view.leads)
    wrong = replace(before[1], prefix=999)
    later = replace(last, number=last.number + 1, leads=(wrong,), since=last.version + 5, version=last.version + 6)
    cluster.nodes[TWO].heartbeat(ONE, later)
    assert (view.leads, view.version) == (before, 0)
    cluster.run(0.6)
    assert any(not heartbeat.since for heartbeat in heartbeats(cluster))
    assert_tables_agree(cluster)


def test_release_without_versions_always_gets_all_entries(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    post = cluster.post

    def as_earlier_release(sender, to, frame, payload) -> None:
        if sender == TWO and isinstance(frame, Heartbeat):
            frame = replace(frame, leads=cluster.nodes[TWO].heartbeats.table.changes(0)[1], version=0, since=0, known=0)
        post(sender, to, frame, payload)

    monkeypatch.setattr(cluster, "post", as_earlier_release)
    cluster.run(0.8)
    assert [len(heartbeat.leads) for heartbeat in heartbeats(cluster)[-2:]] == [GROUPS] * 2


def test_resting_groups_of_a_silent_leader_are_taken_over(cluster: Cluster) -> None:
    cluster.filter = lambda sender, to, _: ONE not in (sender, to)
    cluster.run(1.5, 0.01)
    assert all(cluster.leader(group) != ONE for group in range(GROUPS))


def test_busy_nodes_send_fewer_heartbeats_without_more_patience(cluster: Cluster) -> None:
    write_steadily(cluster, 0.3)
    cluster.log.clear()
    write_steadily(cluster, 0.7)
    leader = cluster.leader(2)
    follower = NodeId(leader % 3 + 1)
    assert len(heartbeats(cluster, leader, follower)) <= 0.7 / (HEARTBEAT_S + BUSY_SLACK_S) + 1
    assert cluster.nodes[follower].detector.peers[leader].patience_s == pytest.approx(SUSPICION_S)


def test_stalled_node_takes_no_slack(cluster: Cluster) -> None:
    write_steadily(cluster, 0.3)
    leader = cluster.leader(2)
    cluster.nodes[leader].loop_lag(0.03)
    cluster.log.clear()
    write_steadily(cluster, 0.5)
    assert {heartbeat.slack_ms for heartbeat in heartbeats(cluster, leader, NodeId(leader % 3 + 1))} == {0}
