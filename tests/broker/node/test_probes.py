"""Readiness and the safe-to-stop check. A node and the SDK must give the same verdict."""

import pytest

from corgi.base.cluster.stop_check import LAG_SLOTS_MAX
from corgi.base.ids import NodeId
from corgi.broker.node.probes import unready_reasons, unsafe_to_stop_reasons
from corgi.client.admin.stop_check import StopCheck, check_stop
from corgi.server.config import check
from memory_cluster import Cluster

pytestmark = pytest.mark.long

ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)


def started(nodes: int = 3) -> Cluster:
    cluster = Cluster(nodes)
    cluster.run(1.0)
    return cluster


def sdk_check(cluster: Cluster, *stopping: int) -> StopCheck:
    return check_stop(stopping, cluster.members, [node.status() for node in cluster.nodes.values()])


def is_safe(cluster: Cluster, node: NodeId) -> bool:
    safe = not unsafe_to_stop_reasons(cluster.nodes[node])
    assert sdk_check(cluster, node).safe == safe
    return safe


def test_one_of_three_healthy_nodes_can_stop_but_not_two() -> None:
    cluster = started()
    assert all(is_safe(cluster, node) and not unready_reasons(cluster.nodes[node]) for node in cluster.members)
    assert sdk_check(cluster, ONE, TWO).reasons == (
        "Paxos group 0, 1 would have no majority: only 1 of 3 replicas would remain",
    )


def test_no_other_node_can_stop_while_one_is_down() -> None:
    cluster = started()
    cluster.kill(THREE)
    cluster.run(1.0)
    assert not is_safe(cluster, ONE)
    assert "node 3 is unreachable" in unsafe_to_stop_reasons(cluster.nodes[ONE])[0]
    assert sdk_check(cluster, THREE)
    assert not unready_reasons(cluster.nodes[ONE])
    cluster.start(THREE)
    cluster.run(1.0)
    assert is_safe(cluster, ONE)


def test_five_replicas_allow_a_second_node_to_stop() -> None:
    cluster = started(5)
    cluster.kill(THREE)
    cluster.run(1.0)
    assert is_safe(cluster, ONE)
    assert not sdk_check(cluster, ONE, TWO)


def test_a_node_that_recovers_from_a_lost_disk_is_not_ready_and_does_not_count() -> None:
    cluster = started()
    cluster.kill(THREE)
    cluster.filter = lambda sender, _, message: sender != THREE or type(message).__name__ != "Rejoin"
    cluster.start(THREE, wiped=True, recovering=True)
    cluster.run(1.0)
    assert "does not vote" in unready_reasons(cluster.nodes[THREE])[0]
    assert not is_safe(cluster, ONE)
    assert is_safe(cluster, THREE)


def test_a_node_that_has_not_counted_its_missing_values_does_not_count() -> None:
    cluster = started()
    cluster.nodes[THREE].values._uncounted_holds = 1  # as just after it has installed a large snapshot
    assert sdk_check(cluster, ONE).reasons[0].endswith("(node 3 is catching up)")


def test_a_lagging_replica_is_not_ready_and_does_not_count() -> None:
    cluster = started()
    cluster.filter = lambda _, to, message: to != THREE or "Heartbeat" in type(message).__name__
    for _ in range(LAG_SLOTS_MAX + 2):
        cluster.submit(ONE, b"")
        cluster.settle()
    cluster.run(0.2)
    assert "catching up" in unready_reasons(cluster.nodes[THREE])[0]
    assert not is_safe(cluster, TWO)


def test_an_isolated_or_stopping_node_is_not_ready() -> None:
    cluster = started()
    cluster.partition(ONE, TWO)
    cluster.partition(ONE, THREE)
    cluster.run(1.0)
    assert unready_reasons(cluster.nodes[ONE]) == ["the node cannot reach a majority"]
    assert not is_safe(cluster, TWO)
    cluster.nodes[TWO].stop()
    assert unready_reasons(cluster.nodes[TWO]) == ["the node is stopping"]


def test_node_that_waits_to_learn_of_an_administrator_is_not_ready() -> None:
    node = started().nodes[ONE]
    node.services.users.authority.configure(check({"node": 1, "data": "data", "authentication": "required"}).security)
    assert unready_reasons(node) == ["the node is waiting for the user directory"]


def restart_without_link(cluster: Cluster, node: NodeId, peer: NodeId) -> None:
    cluster.kill(node)
    cluster.run(0.5)
    cluster.start(node)
    cluster.partition(node, peer)
    cluster.run(1.0)


def test_started_node_is_not_ready_until_every_live_replica_reaches_it() -> None:
    cluster = started()
    restart_without_link(cluster, TWO, ONE)
    assert unready_reasons(cluster.nodes[TWO]) == ["the node has no link yet to node 1, which other nodes reach"]
    assert not unready_reasons(cluster.nodes[ONE])
    cluster.heal(TWO, ONE)
    cluster.run(1.0)
    assert not unready_reasons(cluster.nodes[TWO])
    cluster.partition(TWO, ONE)
    cluster.run(1.0)
    assert not unready_reasons(cluster.nodes[TWO])


def test_started_node_becomes_ready_while_a_peer_is_down() -> None:
    cluster = started()
    cluster.kill(ONE)
    cluster.kill(TWO)
    cluster.start(TWO)
    cluster.run(1.0)
    assert not unready_reasons(cluster.nodes[TWO])


def test_node_neither_leads_nor_is_ready_during_its_warm_up() -> None:
    cluster = started()
    cluster.elect_leaders()
    preferred = cluster.leader()
    cluster.warm_up_s = 10.0
    cluster.nodes[preferred].stop()
    cluster.run(0.5)
    cluster.kill(preferred)
    node = cluster.start(preferred)
    cluster.run(9.0, step=0.02)
    assert not any(group.replica.leading for group in node.groups)
    assert unready_reasons(node) == ["the node is warming up for another 1 s (warm_up_ms)"]
    cluster.run(2.5, step=0.02)
    assert cluster.leader() == preferred
    assert not unready_reasons(node)


def test_cluster_that_starts_as_a_whole_has_a_ready_node_during_the_warm_up() -> None:
    cluster = started()
    cluster.warm_up_s = 10.0
    for node in cluster.members:
        cluster.kill(node)
    for node in cluster.members:
        cluster.start(node)
    cluster.run(2.0)
    assert not all(map(unready_reasons, cluster.nodes.values()))
