"""Operators' membership requests, and the replica moves that they cause, in an in-memory cluster."""

from dataclasses import replace
from typing import Any

import pytest

from corgi.base.errors import UNSETTLED
from corgi.base.ids import NodeId
from corgi.broker.membership.moves import AWAY_S, QUIET_S, ReplicaMover
from corgi.broker.spool.spools import Spools
from corgi.client.admin.nodes import digest_of
from corgi.wire.node_messages import DrainNode, InviteNode, JoinCluster, ListNodes, PauseMoves, RemoveNode, SetReplicas
from fake_connection import Connection
from memory_cluster import Cluster

pytestmark = pytest.mark.long

ONE, TWO, THREE, FOUR = map(NodeId, (1, 2, 3, 4))
STEP_S = 0.03


class Asker(Connection):
    """A connection that sends one request."""

    def __init__(self, cluster: Cluster, message: Any, node: NodeId = ONE) -> None:
        super().__init__()
        cluster.nodes[node].client_request(self, 1, message, memoryview(b""))


def ask(cluster: Cluster, message: Any) -> Any:
    asker = Asker(cluster, message)
    for _ in range(100):
        cluster.run(STEP_S, STEP_S)
        if asker.replies:
            return asker.replies[-1]
    raise AssertionError("no answer")


def held(cluster: Cluster, node: NodeId) -> int:
    return sum(node in group.present for group in ask(cluster, ListNodes()).groups)


@pytest.fixture
def cluster() -> Cluster:
    """Return a four-node cluster with four groups of three replicas each."""
    cluster = Cluster(nodes=4, groups=4, rise_after_s=0.0)
    cluster.run(1.0, STEP_S)
    assert not ask(cluster, SetReplicas(3)).error
    cluster.run(1.0, STEP_S)
    assert [held(cluster, node) for node in cluster.members] == [3, 3, 3, 3]
    return cluster


def test_of_two_drains_at_once_that_leave_too_few_nodes_one_is_refused(cluster: Cluster) -> None:
    askers = {node: Asker(cluster, DrainNode(node), node) for node in (THREE, FOUR)}
    cluster.run(1.0, STEP_S)
    (refused,) = (node for node, asker in askers.items() if asker.replies[-1].error)
    assert "only 2 of 3 replicas" in askers[refused].replies[-1].message
    assert not ask(cluster, DrainNode(refused, force=True)).error
    cluster.run(3.0, STEP_S)
    assert {frozenset(group.present) for group in ask(cluster, ListNodes()).groups} == {frozenset((1, 2))}


def test_dry_run_and_pause_move_nothing(cluster: Cluster) -> None:
    foreseen = ask(cluster, ListNodes(drain=(FOUR,))).moves
    assert [(move.source, move.reason) for move in foreseen] == [(4, "drain")] * 3
    assert not ask(cluster, ListNodes()).moves
    ask(cluster, PauseMoves(paused=True))
    ask(cluster, DrainNode(FOUR))
    cluster.run(2.0, STEP_S)
    assert ask(cluster, ListNodes()).moves == foreseen
    assert "still hosts 3 Paxos groups" in ask(cluster, RemoveNode(FOUR)).message
    ask(cluster, PauseMoves(paused=False))
    cluster.run(2.0, STEP_S)
    assert not ask(cluster, RemoveNode(FOUR)).error


def test_dead_node_is_replaced_after_its_timeout_and_refilled_on_return(cluster: Cluster) -> None:
    def under_replicated() -> float:
        return sum(node.status().counters["groups_under_replicated"] for node in cluster.nodes.values())

    for node in cluster.nodes.values():
        node.options = replace(node.options, replace_after_s=AWAY_S + 2)
    cluster.kill(FOUR)
    cluster.run(AWAY_S + 1, STEP_S)
    assert held(cluster, FOUR) == under_replicated() == 3
    cluster.run(3.0, STEP_S)
    assert held(cluster, FOUR) == under_replicated() == 0
    cluster.start(FOUR)
    cluster.run(QUIET_S + 3, STEP_S)
    assert held(cluster, FOUR) == 3


def test_join_token_admits_its_number_of_nodes(cluster: Cluster) -> None:
    def joining(number: int) -> JoinCluster:
        place = cluster.nodes[ONE].options.addresses.get(NodeId(number), ("new", number))
        return JoinCluster("word", bytes([100 + number]) * 16, place, place)

    ask(cluster, InviteNode(digest_of("word"), 60_000, count=2))
    assert "node 2 has the address" in ask(cluster, joining(2)).message
    askers = [Asker(cluster, joining(10 + node), node) for node in (ONE, TWO, THREE)]
    cluster.run(1.0, STEP_S)
    assert sorted(asker.replies[-1].node for asker in askers) == [0, 5, 6]


@pytest.mark.parametrize("dies", [False, True])
def test_a_replaced_node_is_removed_when_its_spool_is_empty_or_it_is_away(
    cluster: Cluster, dies: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    spool = {"spool_bytes": 100.0}
    monkeypatch.setattr(Spools, "gauges", lambda _: spool)
    ask(cluster, DrainNode(FOUR))
    cluster.run(2.0, STEP_S)
    ask(cluster, InviteNode(digest_of("word"), 60_000, replaces=FOUR))
    ask(cluster, JoinCluster("word", b"n" * 16, ("new", 1), ("new", 1)))
    cluster.run(1.0, STEP_S)
    assert not held(cluster, FOUR)
    assert FOUR in cluster.nodes[ONE].options.members
    if dies:
        cluster.kill(FOUR)
    else:
        spool["spool_bytes"] = 0.0
    cluster.run(AWAY_S + 1 if dies else 1.0, STEP_S)
    assert cluster.nodes[ONE].options.members == (1, 2, 3, 5)


def test_removal_is_retryable_while_only_an_abandoned_move_names_the_drained_node(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask(cluster, DrainNode(FOUR))
    cluster.run(2.0, STEP_S)
    assert not held(cluster, FOUR)
    with monkeypatch.context() as patch:
        patch.setattr(ReplicaMover, "holds", lambda _self, _node: 1)
        assert ask(cluster, RemoveNode(FOUR)).error == UNSETTLED
    assert not ask(cluster, RemoveNode(FOUR)).error
