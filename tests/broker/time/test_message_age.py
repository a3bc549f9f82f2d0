"""Retention by age while clocks are wrong."""

import pytest
from clock_world import DAY_MS, WEEK_MS, YEAR_MS, ahead_ms, cluster_of, held, pass_time, put, set_clock

from corgi.base.limits import CLOCK_HOLD_S, CLOCK_SKEW_MS_MAX

pytestmark = pytest.mark.long


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("wrong_ms", [YEAR_MS, -YEAR_MS])
@pytest.mark.parametrize("seconds", [0.01, 2.0])
def test_brief_leader_clock_jump_moves_no_time_and_deletes_nothing(nodes: int, wrong_ms: int, seconds: float) -> None:
    cluster = cluster_of(nodes)
    for _ in range(3):
        put(cluster)
    leader = cluster.leader()
    set_clock(cluster, leader, wrong_ms)
    error_ms = put(cluster).timestamp_ms - cluster.clock.wall_ms()
    assert nodes == 1 or abs(error_ms) <= 100
    cluster.run(seconds)
    set_clock(cluster, leader, 0)
    cluster.run(3.0)
    put(cluster)
    cluster.run(3.0)
    assert held(cluster) == {(0, 5)}
    assert ahead_ms(cluster) <= CLOCK_SKEW_MS_MAX


def test_cluster_wide_clock_step_is_accepted_after_the_hold_time() -> None:
    """The clocks of nodes that share a machine jump together."""
    cluster = cluster_of(3)
    put(cluster)
    for node in cluster.members:
        set_clock(cluster, node, YEAR_MS)
    put(cluster)
    cluster.run(3.0)
    assert held(cluster) == {(0, 2)}
    pass_time(cluster, CLOCK_HOLD_S)
    cluster.run(3.0)
    assert held(cluster) == {(2, 2)}, "as far as any node knows, a year has passed"


@pytest.mark.parametrize("starts", [1, 2])
def test_wrong_clock_at_single_node_start_deletes_nothing_at_first(starts: int) -> None:
    cluster = cluster_of(1)
    put(cluster)
    (node,) = cluster.members
    cluster.wrong_ms = {node: YEAR_MS}
    for _ in range(starts):
        cluster.kill(node)
        cluster.start(node)
        cluster.run(3.0)
    put(cluster)
    cluster.run(3.0)
    assert held(cluster) == {(0, 2)}
    pass_time(cluster, CLOCK_HOLD_S)
    assert held(cluster) == {(2, 2)}, "as far as any node knows, that much time has passed"


def test_future_timestamp_does_not_extend_retention() -> None:
    cluster = cluster_of(3)
    put(cluster, ahead_ms=100 * YEAR_MS)
    put(cluster)
    pass_time(cluster, 0.6 * WEEK_MS / 1000)
    put(cluster)
    cluster.run(0.15, 0.03)  # until the spare follower has applied the last one
    assert held(cluster) == {(0, 3)}
    pass_time(cluster, 0.6 * WEEK_MS / 1000)
    assert held(cluster) == {(2, 3)}
    pass_time(cluster, 0.6 * WEEK_MS / 1000)
    assert held(cluster) == {(3, 3)}


def test_messages_written_during_the_hold_time_do_not_age_by_the_step() -> None:
    """A laptop wakes up after eight days, and its log contains a message with a future timestamp."""
    cluster = cluster_of(1)
    put(cluster, ahead_ms=100 * YEAR_MS)
    cluster.run(3.0)
    (node,) = cluster.members
    set_clock(cluster, node, 8 * DAY_MS)
    for _ in range(3):
        cluster.run(3.0)
        put(cluster, ahead_ms=8 * DAY_MS)
    pass_time(cluster, 2 * CLOCK_HOLD_S)
    put(cluster, ahead_ms=8 * DAY_MS)
    cluster.run(2.0)
    assert ahead_ms(cluster) > 7 * DAY_MS, "the step is accepted"
    assert held(cluster) == {(1, 5)}, "only the first message is eight days old"
