"""Idle nodes send fewer heartbeats, and that neither causes false suspicions nor delays a failover under load."""

import pytest

from corgi.base.cluster.command import CommandKind
from corgi.base.ids import NodeId
from corgi.base.limits import BUSY_SLACK_S, HEARTBEAT_S, IDLE_AFTER_S, IDLE_PAUSE_S, SUSPICION_S
from corgi.core.paxos.node_messages import Heartbeat
from memory_cluster import Cluster

pytestmark = pytest.mark.long


ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)
IDLE_S = HEARTBEAT_S + IDLE_PAUSE_S
STEP_S = 0.005


def idle_cluster(**options) -> Cluster:
    cluster = Cluster(groups=1, rise_after_s=0.0, **options)
    cluster.run(3.0)
    assert cluster.leader() == ONE
    return cluster


def heartbeats_during(cluster: Cluster, seconds: float, sender: NodeId = THREE) -> list[Heartbeat]:
    cluster.log.clear()
    cluster.run(seconds)
    return [message for *link, message in cluster.log if link == [sender, TWO] and isinstance(message, Heartbeat)]


def silence(cluster: Cluster, node: NodeId) -> None:
    cluster.filter = lambda sender, to, _: node not in (sender, to)


def write(cluster: Cluster, node: NodeId) -> list:
    outcomes = []
    cluster.nodes[node].submit(0, CommandKind.BARRIER, b"", outcomes.append, timeout_s=2.0)
    return outcomes


def write_wait_s(cluster: Cluster, node: NodeId) -> float:
    began, outcomes = cluster.clock.time, write(cluster, node)
    while not outcomes:
        cluster.run(STEP_S)
    assert outcomes[0].error == 0
    return cluster.clock.time - began


def prepares(cluster: Cluster) -> float:
    return sum(node.counters.get("prepares", 0) for node in cluster.nodes.values())


def test_idle_nodes_pause_without_suspecting_each_other() -> None:
    cluster = idle_cluster()
    before = prepares(cluster)
    assert len(heartbeats_during(cluster, 20 * IDLE_S)) in (19, 20)
    assert prepares(cluster) == before


def test_a_write_on_one_node_ends_the_pauses_of_all() -> None:
    cluster = idle_cluster()
    write(cluster, ONE)
    heartbeats = heartbeats_during(cluster, 4 * HEARTBEAT_S + BUSY_SLACK_S)
    assert len(heartbeats) >= 4
    assert not any(heartbeat.pause_ms for heartbeat in heartbeats)
    assert heartbeats_during(cluster, IDLE_AFTER_S + IDLE_S)[-1].pause_ms


def test_writes_at_any_moment_of_a_pause_change_no_leader() -> None:
    cluster = idle_cluster()
    before = prepares(cluster)
    for step in range(18):
        cluster.run(IDLE_AFTER_S + 2 * HEARTBEAT_S + step * 0.01)
        assert write_wait_s(cluster, cluster.members[step % 3]) <= 2 * STEP_S
    assert prepares(cluster) == before


def test_a_silent_leader_under_load_is_replaced_within_the_suspicion_time() -> None:
    cluster = idle_cluster()
    for _ in range(10):
        write_wait_s(cluster, TWO)
        cluster.run(0.02)
    silence(cluster, ONE)
    assert write_wait_s(cluster, TWO) <= SUSPICION_S + 3 * STEP_S


@pytest.mark.parametrize("after_s", [0.0, 0.1, 0.2, 0.5])
def test_a_write_waits_at_most_a_pause_longer_for_a_leader_that_fell_silent_while_idle(after_s: float) -> None:
    cluster = idle_cluster()
    silence(cluster, ONE)
    cluster.run(after_s)
    assert write_wait_s(cluster, TWO) <= max(0.0, SUSPICION_S + IDLE_PAUSE_S - after_s) + HEARTBEAT_S + 3 * STEP_S


def test_an_idle_cluster_replaces_a_silent_leader_and_pauses_again_once_it_is_gone() -> None:
    cluster = idle_cluster()
    silence(cluster, ONE)
    cluster.run(SUSPICION_S + IDLE_PAUSE_S + IDLE_S)
    assert cluster.leader() == TWO
    cluster.kill(ONE)
    assert heartbeats_during(cluster, 1.0)[-1].pause_ms
