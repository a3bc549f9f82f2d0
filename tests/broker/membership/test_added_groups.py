"""Adding Paxos groups to a running in-memory cluster, and the partitions that go there."""

from collections import Counter
from typing import Any

import pytest

from corgi.base import errors, levels
from corgi.base.ids import NodeId
from corgi.base.limits import GROUPS_MAX
from corgi.broker.membership.moves import QUIET_S
from corgi.client.admin.health import survey
from corgi.client.messages import NodeDescription
from corgi.core.paxos.node_messages import GroupLoad, LoadReport
from corgi.core.state.fingerprint import fingerprint
from corgi.wire.messages import AlterTopic, CreateTopic, DeleteTopic
from corgi.wire.node_messages import DrainNode, ListNodes, SetGroups, SetReplicas
from fake_connection import Connection
from memory_cluster import Cluster

pytestmark = pytest.mark.long

STEP_S = 0.05


def at_once(cluster: Cluster, *requests: tuple[int, Any]) -> list[Any]:
    """Send each request to its node in the same instant, and return the replies."""
    connections = [Connection() for _ in requests]
    for connection, (node, message) in zip(connections, requests, strict=True):
        cluster.nodes[NodeId(node)].client_request(connection, 1, message, memoryview(b""))
    for _ in range(200):
        cluster.run(STEP_S, STEP_S)
        if all(connection.replies for connection in connections):
            return [connection.replies[-1] for connection in connections]
    raise AssertionError("no reply")


def ask(cluster: Cluster, message: Any) -> Any:
    return at_once(cluster, (1, message))[0]


def do(cluster: Cluster, message: Any) -> Any:
    reply = ask(cluster, message)
    assert not reply.error, reply.message
    return reply


def groups_of(cluster: Cluster, message: CreateTopic | AlterTopic) -> tuple[int, ...]:
    return tuple(do(cluster, message).topic.groups)


def started(nodes: int = 3, groups: int = 2, memory_groups: int = 0) -> Cluster:
    cluster = Cluster(nodes=nodes, groups=groups, memory_groups=memory_groups, rise_after_s=0.0)
    cluster.run(2.5, STEP_S)
    return cluster


def test_three_partitions_on_three_nodes_have_three_leaders() -> None:
    cluster = started(groups=8)
    for number in range(16):
        groups = groups_of(cluster, CreateTopic(f"topic-{number}", 3, {}))
        assert {cluster.nodes[NodeId(1)].groups[group].replica.leader for group in groups} == {1, 2, 3}


def test_new_partitions_use_added_groups_and_old_ones_stay() -> None:
    cluster = started(memory_groups=1)
    old = groups_of(cluster, CreateTopic("old", 4, {}))
    do(cluster, SetGroups(4))
    assert sorted(groups_of(cluster, CreateTopic("new", 2, {"queues": "true"}))) == [3, 4]
    for node in cluster.nodes.values():
        assert [group.level for group in node.groups] == [levels.NEWEST] * 5
    expanded = groups_of(cluster, AlterTopic("old", 8, {}))
    assert (expanded[:4], sorted(expanded[4:])) == (old, [3, 3, 4, 4])
    assert groups_of(cluster, AlterTopic("old", 0, {"retention_ms": "60000"})) == expanded
    assert groups_of(cluster, CreateTopic("fast", 2, {"durability": "memory"})) == (2, 2)
    assert sorted(groups_of(cluster, CreateTopic("next", 2, {}))) == [0, 1]
    do(cluster, DeleteTopic("new"))
    assert sorted(groups_of(cluster, CreateTopic("last", 2, {}))) == [3, 4]


def test_burst_of_topics_is_spread_over_the_added_groups() -> None:
    cluster = started()
    do(cluster, CreateTopic("old", 20, {}))
    do(cluster, SetGroups(3))
    do(cluster, CreateTopic("wide", 3, {}))
    do(cluster, SetGroups(4))
    replies = at_once(cluster, *[(1, CreateTopic(f"topic-{number}", 1, {})) for number in range(11)])
    assert Counter(reply.topic.groups[0] for reply in replies) == {2: 5, 3: 6}


@pytest.mark.parametrize("load", [GroupLoad(traffic=10**7, peak_traffic=10**7), GroupLoad(bytes=10**10)])
def test_busy_or_large_group_is_avoided_despite_few_partitions(load: GroupLoad) -> None:
    cluster = started()
    do(cluster, CreateTopic("old", 10, {}))
    do(cluster, SetGroups(3))
    cluster.run(0.5, STEP_S)
    cluster.nodes[NodeId(1)].peer_message(NodeId(2), LoadReport({2: load}), memoryview(b""))
    cluster.nodes[NodeId(3)].peer_message(NodeId(2), LoadReport({2: load}), memoryview(b""))
    follower = 3 if cluster.leader(2) == 1 else 1
    (reply,) = at_once(cluster, (follower, CreateTopic("new", 2, {})))
    assert sorted(reply.topic.groups) == [0, 1]


@pytest.mark.parametrize("created_before_growth", [True, False])
def test_colocated_topics_stay_together_when_expanded(created_before_growth: bool) -> None:
    cluster = started()
    if not created_before_growth:
        do(cluster, SetGroups(3))
    first = groups_of(cluster, CreateTopic("a", 2, {}))
    do(cluster, SetGroups(6))
    for name in "bc":
        assert groups_of(cluster, CreateTopic(name, 2, {}, colocate_with="a")) == first
    # Node 2 counts the partitions of "other" as load, and node 1 does not, so they propose different groups.
    replies = at_once(
        cluster, (1, AlterTopic("a", 3, {})), (2, CreateTopic("other", 3, {})), (2, AlterTopic("b", 4, {}))
    )
    a, _, b = (tuple(reply.topic.groups) for reply in replies)
    assert (a[:2], a) == (first, b[:3])
    do(cluster, SetGroups(9))
    do(cluster, DeleteTopic("a"))
    assert groups_of(cluster, AlterTopic("c", 5, {}))[:4] == b


def test_topics_with_the_same_anchor_share_added_groups() -> None:
    cluster = started()
    do(cluster, SetGroups(4))
    assert groups_of(cluster, CreateTopic("a", 3, {}, anchor=6)) == (2, 3, 0)
    do(cluster, SetGroups(5))
    assert groups_of(cluster, CreateTopic("b", 3, {}, anchor=6)) == (2, 3, 0)


def test_added_groups_follow_the_replication_factor_and_others_keep_theirs() -> None:
    cluster = started(nodes=5)
    do(cluster, SetReplicas(3))
    do(cluster, SetGroups(3))
    do(cluster, SetReplicas(5))
    own = groups_of(cluster, CreateTopic("own", 2, {"replicas": "3"}))
    assert sorted(own) == [3, 4]
    do(cluster, SetGroups(4))
    assert sorted(groups_of(cluster, CreateTopic("ordinary", 4, {}))) == [0, 1, 2, 5]
    assert set(groups_of(cluster, AlterTopic("own", 6, {}))) == {3, 4}
    for replicas in (5, 4):
        do(cluster, SetReplicas(replicas))
        cluster.run(QUIET_S + 3, STEP_S)
        counts = [len(group.present) for group in do(cluster, ListNodes()).groups]
        assert counts == [replicas] * 3 + [3, 3, replicas]


def test_restarted_and_wiped_nodes_learn_added_groups() -> None:
    cluster = started(nodes=4)
    do(cluster, SetReplicas(3))
    cluster.run(QUIET_S + 1, STEP_S)
    cluster.kill(NodeId(4))
    do(cluster, SetGroups(4))
    groups = groups_of(cluster, CreateTopic("orders", 4, {}))
    for node in map(NodeId, (4, 1, 2)):
        if node in cluster.nodes:
            cluster.kill(node)
        cluster.start(node, wiped=node == 2, recovering=node == 2)
        cluster.run(2.0, STEP_S)
    for node in cluster.nodes.values():
        assert node.services.administration.topic_info("orders").groups == groups
        assert node.status().counters["groups_ordinary"] == 4
    for number in range(4):
        machines = [node.groups[number].machine for node in cluster.nodes.values() if node.groups[number].is_serving]
        assert len(machines) >= 3
        assert len({fingerprint(machine) for machine in machines}) == 1


def test_repeated_and_concurrent_requests_add_groups_once() -> None:
    cluster = started()
    assert [reply.error for reply in at_once(cluster, *[(node, SetGroups(4)) for node in (1, 2, 3)])] == [0, 0, 0]
    assert "has 4 Paxos groups, and none can be removed" in ask(cluster, SetGroups(3)).message
    assert len(do(cluster, ListNodes()).groups) == 4


def test_groups_are_not_founded_with_too_few_replicas() -> None:
    cluster = started()
    cluster.kill(NodeId(3))
    assert ask(cluster, SetGroups(4)).error == errors.NO_QUORUM
    assert len(do(cluster, ListNodes()).groups) == 2


def test_limit_counts_all_kinds_of_groups() -> None:
    cluster = started(nodes=1, memory_groups=2)
    assert f"at most {GROUPS_MAX - 2} Paxos groups" in ask(cluster, SetGroups(GROUPS_MAX - 1)).message
    do(cluster, SetGroups(GROUPS_MAX - 2))
    groups = groups_of(cluster, CreateTopic("wide", GROUPS_MAX - 2, {}))
    assert set(groups) == set(range(GROUPS_MAX)) - {2, 3}
    cluster.kill(NodeId(1))
    cluster.start(NodeId(1))
    cluster.run(0.5, STEP_S)
    assert groups_of(cluster, AlterTopic("wide", 0, {"retention_ms": "60000"})) == groups


def test_status_warns_of_nodes_without_a_group_to_lead() -> None:
    def warnings() -> list[str]:
        cluster.run(0.5, STEP_S)
        nodes = [NodeDescription(node, "host", 1, "", True) for node in cluster.nodes]
        report = survey("cluster", nodes, [node.status() for node in cluster.nodes.values()])
        return [one["text"] for one in report["findings"] if one["code"] == "nodes-idle"]

    cluster = started(nodes=5, groups=4)
    assert not warnings(), "every node has a replica of everything"
    do(cluster, SetReplicas(3))
    (warning,) = warnings()
    assert "at least 1 node " in warning
    assert warning.endswith("corgi cluster groups 10")
    do(cluster, DrainNode(NodeId(5)))
    assert not warnings()
    do(cluster, DrainNode(NodeId(5), stay=True))
    do(cluster, SetGroups(5))
    assert not warnings()
