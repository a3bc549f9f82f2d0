"""Which node may refuse a request because of the feature level that its handler declares."""

from typing import Any

from queue_cluster import TOPIC, QueueCluster

from corgi.base import levels
from corgi.base.errors import BY_NUMBER
from corgi.base.jobs.declarations import Declaration
from corgi.base.jobs.queue_controls import ControlChange, OwnLimitsChange
from corgi.wire.declaration_messages import Declare
from corgi.wire.messages import DeleteTopic
from corgi.wire.queue_messages import LimitKey

FOR_THE_LEADER = [
    Declare(TOPIC, 0, "app", Declaration(bytes(16), ControlChange(), None)),
    LimitKey(TOPIC, 0, "app", OwnLimitsChange(b"key", 2)),
]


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
    del cluster.levels[follower]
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
