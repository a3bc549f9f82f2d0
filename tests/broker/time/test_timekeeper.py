"""The timekeeper: which clocks are trusted, and when, for timestamps and for the age of messages."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import corgi
from corgi.base import errors, levels
from corgi.base.command import CommandKind, encode_append
from corgi.base.ids import GroupId, NodeId, TopicId
from corgi.base.limits import CLOCK_HOLD_S, CLOCK_SKEW_MS_MAX, CLOCK_STEP_MS
from corgi.base.records import encode_batch
from corgi.broker.node.node import Node
from corgi.broker.time.timekeeper import SteadyClock
from corgi.state.commands import encode_feature_level, encode_partition_open
from corgi.state.outcomes import Outcome
from corgi.wire.messages import InitProducer
from fake_connection import Connection
from memory_cluster import Cluster, WrongClock

GROUP, TOPIC = GroupId(0), TopicId(16)
HOUR_MS, DAY_MS = 3_600_000, 86_400_000
WEEK_MS, YEAR_MS = 7 * DAY_MS, 365 * DAY_MS
HOLD_MS = int(CLOCK_HOLD_S * 1000)


# ---- one clock over time


def test_forward_clock_step_is_accepted_after_the_hold_time() -> None:
    clock = SteadyClock()
    assert clock.judge(1000, 0) == 1000, "the first reading is trusted"
    assert clock.judge(1000 + CLOCK_STEP_MS, 1) == 1000 + CLOCK_STEP_MS, "a small step is accepted at once"
    assert clock.judge(YEAR_MS, 2) == 1000 + CLOCK_STEP_MS
    assert clock.judge(YEAR_MS, 1 + HOLD_MS) == 1000 + CLOCK_STEP_MS
    assert clock.judge(YEAR_MS, 2 + HOLD_MS) == YEAR_MS


def test_reverted_clock_step_has_no_effect() -> None:
    clock = SteadyClock(0)
    assert clock.judge(YEAR_MS, 0) == 0
    assert clock.judge(7, 1) == 7
    assert clock.judge(YEAR_MS, HOLD_MS) == 7, "the hold period starts again"
    assert clock.judge(YEAR_MS, 2 * HOLD_MS - 1) == 7


def test_smallest_of_successive_steps_is_accepted() -> None:
    clock = SteadyClock(0)
    clock.judge(YEAR_MS, 0)
    clock.judge(HOUR_MS, 1)
    assert clock.judge(YEAR_MS, HOLD_MS) == HOUR_MS


def test_backward_step_applies_at_once_and_is_reversible() -> None:
    clock = SteadyClock(0)
    clock.judge(0, 0)
    assert clock.judge(-YEAR_MS, HOLD_MS) == -YEAR_MS
    assert clock.judge(3, HOLD_MS + 1) == 3
    clock.judge(-YEAR_MS, HOLD_MS + 2)
    assert clock.judge(-YEAR_MS, 2 * HOLD_MS + 2) == -YEAR_MS
    assert clock.judge(0, 2 * HOLD_MS + 3) == -YEAR_MS, "by now, undoing it is a forward step"


def test_initial_reading_yields_to_an_earlier_one() -> None:
    """For example, a machine boots with a wrong clock, and a time service or the other nodes correct it."""
    clock = SteadyClock()
    clock.judge(YEAR_MS, 0)
    clock.judge(0, 1)
    assert clock.judge(YEAR_MS, 2) == 0


# ---- a cluster with wrong clocks


def cluster_of(nodes: int) -> Cluster:
    cluster = Cluster(nodes=nodes, groups=1, wrong_ms={NodeId(n): 0 for n in range(1, nodes + 1)})
    cluster.run(1.0)
    body = encode_partition_open(TOPIC, [0], 1, {"retention_ms": str(WEEK_MS)})
    assert submit(cluster, CommandKind.PARTITION_OPEN, body).error == errors.OK
    return cluster


def submit(cluster: Cluster, kind: CommandKind, body: bytes) -> Outcome:
    out: list[Outcome] = []
    cluster.nodes[cluster.leader()].submit(GROUP, kind, body, out.append, timeout_s=5.0)
    cluster.run(0.05)
    (outcome,) = out
    return outcome


def put(cluster: Cluster, ahead_ms: int = 0) -> Outcome:
    """Append a message from a producer whose clock is ``ahead_ms`` ahead."""
    batch = encode_batch([(None, b"message", (), cluster.clock.wall_ms() + ahead_ms)])
    outcome = submit(cluster, CommandKind.DATA, encode_append(TOPIC, 0, batch))
    assert outcome.error == errors.OK
    return outcome


def set_clock(cluster: Cluster, node: NodeId, wrong_ms: int) -> None:
    clock = cluster.nodes[node].clock
    assert isinstance(clock, WrongClock)
    clock._wrong_ms = wrong_ms


def pass_time(cluster: Cluster, seconds: float) -> None:
    """Advance time by a long period, in steps between which every node runs."""
    for _ in range(10):
        cluster.clock.time += seconds / 10
        cluster.run(1.1, step=0.1)


def held(cluster: Cluster) -> set[tuple[int, int]]:
    logs = [node.groups[GROUP].machine.partitions[TOPIC, 0] for node in cluster.nodes.values()]
    return {(int(log.start), int(log.end)) for log in logs}


def ahead_ms(cluster: Cluster) -> int:
    """Return how far log time is ahead of the true time."""
    return max(node.groups[GROUP].machine.log_time_ms for node in cluster.nodes.values()) - cluster.clock.wall_ms()


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("wrong_ms", [YEAR_MS, -YEAR_MS])
@pytest.mark.parametrize("seconds", [0.01, 2.0])
def test_brief_leader_clock_jump_moves_no_time_and_deletes_nothing(nodes: int, wrong_ms: int, seconds: float) -> None:
    cluster = cluster_of(nodes)
    for _ in range(3):
        put(cluster)
    leader = cluster.leader()
    set_clock(cluster, leader, wrong_ms)
    assert abs(put(cluster).timestamp_ms - cluster.clock.wall_ms()) <= CLOCK_SKEW_MS_MAX + 100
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
    assert ahead_ms(cluster) <= 0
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


def test_ignored_clock_is_reported() -> None:
    cluster = cluster_of(3)
    set_clock(cluster, NodeId(2), HOUR_MS)
    cluster.run(1.5)
    set_clock(cluster, NodeId(2), 0)
    cluster.run(1.5)
    told = [(name, detail) for _, name, _, detail in cluster.nodes[NodeId(2)].events if name.startswith("clock")]
    assert told == [("clock-wrong", "it is 3600 s ahead"), ("clock-right", "")]
    assert not any(name.startswith("clock") for _, name, _, _ in cluster.nodes[NodeId(1)].events)


# ---- messages from the future


def test_future_timestamp_does_not_extend_retention() -> None:
    cluster = cluster_of(3)
    put(cluster, ahead_ms=100 * YEAR_MS)
    put(cluster)
    pass_time(cluster, 0.6 * WEEK_MS / 1000)
    put(cluster)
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


# ---- setting log time back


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
    assert submit(cluster, CommandKind.FEATURE_LEVEL, encode_feature_level(levels.NEWEST)).error == errors.OK
    cluster.run(2.0)
    assert abs(ahead_ms(cluster)) < 3000
    assert told(cluster) == ["log-time-ahead", "log-time-set-back"]
    assert abs(put(cluster).timestamp_ms - cluster.clock.wall_ms()) < 1000
    assert held(cluster) == {(0, 3)}
    assert len(cluster.prefixes()) == 1


def test_briefly_advanced_log_time_is_not_reset() -> None:
    """The difference must last for the hold period, because a clock that is briefly behind looks the same."""
    cluster = cluster_of(1)
    submit(cluster, CommandKind.FEATURE_LEVEL, encode_feature_level(levels.NEWEST))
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
    submit(cluster, CommandKind.FEATURE_LEVEL, encode_feature_level(levels.NEWEST))
    store_as_the_first_release_did(cluster, YEAR_MS)
    (node,) = cluster.members
    before = new_producer_id(cluster.nodes[node])
    pass_time(cluster, 2 * CLOCK_HOLD_S)
    assert ahead_ms(cluster) < 0
    cluster.kill(node)
    assert new_producer_id(cluster.start(node)) > before


def test_only_clock_checks_read_the_wall_clock() -> None:
    """All other modules get the time from the node, which compares its clock with those of its peers."""
    root = Path(corgi.__file__).parent
    reads = [
        str(path.relative_to(root))
        for package in ("broker", "delivery", "kafka", "paxos", "state", "wire")
        for path in sorted((root / package).rglob("*.py"))
        if re.search(r"clock\.wall_ms\(\)", path.read_text())
    ]
    assert reads == [
        f"broker/{name}.py"
        for name in ("election/gossip", "election/heartbeats", "peers/failure_detector", "time/timekeeper")
    ]
