"""Which node may refuse a request because of the feature level that its handler declares."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from queue_cluster import TOPIC, QueueCluster

from corgi.base import levels
from corgi.base.errors import BY_NUMBER
from corgi.base.jobs.declarations import Declaration
from corgi.base.jobs.queue_controls import ControlChange, OwnLimitsChange
from corgi.broker.access.declarations import DeclaredMethod, Feature
from corgi.broker.node import handlers
from corgi.wire.declaration_messages import Declare
from corgi.wire.messages import DeleteTopic
from corgi.wire.queue_messages import LimitKey

FOR_THE_LEADER = [
    Declare(TOPIC, 0, "app", Declaration(bytes(16), ControlChange(), None)),
    LimitKey(TOPIC, 0, "app", OwnLimitsChange(b"key", 2)),
]


@pytest.fixture(autouse=True)
def newest_feature(monkeypatch: pytest.MonkeyPatch) -> None:
    """Declare both requests as features of the newest level, and let the level before it be served."""
    monkeypatch.setattr(levels, "SERVED", levels.NEWEST - 1)
    feature, declared_methods = Feature(levels.NEWEST, "this test"), handlers.declared_methods

    def with_feature(owner: object) -> Iterator[DeclaredMethod]:
        for method in declared_methods(owner):
            is_new = method.declaration.request in (Declare, LimitKey)
            yield method._replace(declaration=replace(method.declaration, feature=feature)) if is_new else method

    monkeypatch.setattr(handlers, "declared_methods", with_feature)


def code_of(reply: Any) -> str:
    return BY_NUMBER[reply.error].code


def fall_behind(cluster: QueueCluster, member: int) -> None:
    """Put a node in the state that it has before it learns of a rise to the newest level."""
    node = cluster.nodes[member]
    node.recorded_level = levels.SERVED
    node.groups[0].machine.level = levels.SERVED


def test_node_without_its_data_lets_the_client_retry() -> None:
    cluster = QueueCluster()
    follower = max(cluster.nodes.keys() - {cluster.leader()})
    cluster.kill(follower)
    cluster.levels[follower] = levels.FIRST, frozenset()
    cluster.filter = lambda _sender, to, _message: to != follower
    cluster.start(follower, wiped=True, recovering=True)
    assert {code_of(cluster.request(request, member=follower)) for request in FOR_THE_LEADER} == {"unsettled"}


def test_follower_that_has_missed_a_rise_refers_to_the_leader() -> None:
    cluster = QueueCluster()
    follower = max(cluster.nodes.keys() - {cluster.leader()})
    fall_behind(cluster, follower)
    assert {code_of(cluster.request(request, member=follower, run_s=0)) for request in FOR_THE_LEADER} == {"not-leader"}


def test_leader_refuses_a_request_above_its_level() -> None:
    cluster = QueueCluster()
    fall_behind(cluster, cluster.leader())
    assert {code_of(cluster.request(request, run_s=0)) for request in FOR_THE_LEADER} == {"unsupported-version"}


def test_deleted_topic_is_reported_whatever_the_level() -> None:
    cluster = QueueCluster()
    cluster.ask(DeleteTopic("inbox"))
    fall_behind(cluster, cluster.leader())
    assert code_of(cluster.request(FOR_THE_LEADER[0], run_s=0)) == "unknown-topic"
