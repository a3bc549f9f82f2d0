"""Setting log time back, at the feature levels at which it measures durations."""

from __future__ import annotations

from clock_world import (
    YEAR_MS,
    ahead_ms,
    cluster_of,
    held,
    pass_time,
    put,
    set_clock,
    submit,
)

from corgi.base import errors, levels
from corgi.base.command import CommandKind
from corgi.base.limits import CLOCK_HOLD_S
from corgi.broker.node.node import Node
from corgi.core.state.commands import encode_feature_level
from corgi.wire.messages import InitProducer
from fake_connection import Connection
from memory_cluster import Cluster


def store_as_the_first_release_did(cluster: Cluster, ahead_ms: int) -> None:
    """Append a message in a value that is stamped by a clock ``ahead_ms`` ahead."""
    node = cluster.nodes[cluster.leader()]
    node.wall_ms = lambda: cluster.clock.wall_ms() + ahead_ms
    put(cluster)
    node.wall_ms = node.timekeeper.now_ms


def told(cluster: Cluster) -> list[str]:
    return [name for node in cluster.nodes.values() for _, name, _, _ in node.events if name.startswith("log-time")]


def test_log_time_ahead_deletes_nothing_and_is_reset_at_its_level() -> None:
    cluster = cluster_of(3)
    store_as_the_first_release_did(cluster, YEAR_MS)
    put(cluster)
    pass_time(cluster, 2 * CLOCK_HOLD_S)
    assert ahead_ms(cluster) > 0.9 * YEAR_MS
    assert told(cluster) == ["log-time-ahead"]
    assert submit(cluster, CommandKind.FEATURE_LEVEL, encode_feature_level(levels.MOVED_DEADLINES)).error == errors.OK
    cluster.run(2.0)
    assert abs(ahead_ms(cluster)) < 3000
    assert told(cluster) == ["log-time-ahead", "log-time-set-back"]
    assert abs(put(cluster).timestamp_ms - cluster.clock.wall_ms()) < 1000
    assert held(cluster) == {(0, 3)}
    assert len(cluster.prefixes()) == 1


def test_briefly_advanced_log_time_is_not_reset() -> None:
    """The difference must last for the hold period, because a clock that is briefly behind looks the same."""
    cluster = cluster_of(1)
    submit(cluster, CommandKind.FEATURE_LEVEL, encode_feature_level(levels.MOVED_DEADLINES))
    put(cluster)
    (node,) = cluster.members
    set_clock(cluster, node, -YEAR_MS)
    pass_time(cluster, 0.9 * CLOCK_HOLD_S)
    set_clock(cluster, node, 0)
    pass_time(cluster, 0.9 * CLOCK_HOLD_S)
    put(cluster)
    assert told(cluster) == ["log-time-ahead"]
    assert held(cluster) == {(0, 2)}


def new_producer_id(node: Node) -> int:
    client = Connection()
    node.client_request(client, 1, InitProducer(), memoryview(b""))
    return int(client.replies[0].producer_id)


def test_producer_ids_from_a_wrong_clock_are_not_reused() -> None:
    cluster = cluster_of(1)
    submit(cluster, CommandKind.FEATURE_LEVEL, encode_feature_level(levels.MOVED_DEADLINES))
    store_as_the_first_release_did(cluster, YEAR_MS)
    (node,) = cluster.members
    before = new_producer_id(cluster.nodes[node])
    pass_time(cluster, 2 * CLOCK_HOLD_S)
    assert ahead_ms(cluster) < 0
    cluster.kill(node)
    assert new_producer_id(cluster.start(node)) > before
