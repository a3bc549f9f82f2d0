"""The cluster's date: who can move it, and what a node without one reports."""

import re
from math import inf
from pathlib import Path
from types import SimpleNamespace

import pytest
from clock_world import DAY_MS, HOUR_MS, YEAR_MS, ahead_ms, cluster_of, pass_time, put, set_clock

import corgi
from corgi.base.ids import NodeId
from corgi.base.limits import CLOCK_HOLD_S
from corgi.client.admin.clock_findings import clock_problems, clock_warnings
from corgi.core.paxos.node_messages import Heartbeat
from memory_cluster import Cluster

pytestmark = pytest.mark.long


WRONG_MS = [-YEAR_MS, -DAY_MS, -4_000, -700, 700, 4_000, HOUR_MS, YEAR_MS]
RIGHT = pytest.approx(0, abs=100)


def error_ms(cluster, node):
    date_ms = cluster.nodes[node].timekeeper.date_ms()
    return None if date_ms is None else date_ms - cluster.clock.wall_ms()


def errors_ms(cluster):
    return [error_ms(cluster, node) for node in sorted(cluster.nodes)]


def restart(cluster, node, wrong_ms):
    cluster.kill(node)
    cluster.wrong_ms[node] = wrong_ms
    cluster.start(node)


def suspend(cluster, node, seconds, *, wall_clock_runs):
    """Let time pass, except for one node's monotonic clock."""
    clock = cluster.nodes[node].clock
    now = clock.now
    cluster.clock.time += seconds
    clock.now = lambda: now() - seconds
    if not wall_clock_runs:
        set_clock(cluster, node, -seconds * 1000)


def replies(cluster):
    return [node.status() for node in cluster.nodes.values()]


@pytest.mark.parametrize("wrong_ms", WRONG_MS)
@pytest.mark.parametrize("down", [(), (3,)])
def test_one_stepped_clock_moves_no_date(wrong_ms, down):
    cluster = cluster_of(3)
    for node in down:
        cluster.kill(node)
    set_clock(cluster, 1, wrong_ms)
    for _ in range(50):
        assert all(error is None or error == RIGHT for error in errors_ms(cluster))
        cluster.run(0.02, 0.01)
    assert errors_ms(cluster) == [RIGHT] * len(cluster.nodes)


@pytest.mark.parametrize("wrong_ms", WRONG_MS)
def test_started_node_adopts_the_date_of_its_only_peer(wrong_ms):
    cluster = cluster_of(3)
    cluster.kill(3)
    restart(cluster, 1, wrong_ms)
    assert error_ms(cluster, 1) is None
    cluster.run(1.0)
    assert errors_ms(cluster) == [RIGHT, RIGHT]
    set_clock(cluster, 1, 0)
    cluster.run(1.0)
    assert errors_ms(cluster) == [RIGHT, RIGHT]


def test_two_wrong_clocks_of_five_move_no_date_while_two_nodes_are_down():
    cluster = cluster_of(5)
    cluster.kill(4)
    cluster.kill(5)
    set_clock(cluster, 1, DAY_MS)
    set_clock(cluster, 2, DAY_MS)
    cluster.run(2.0)
    assert errors_ms(cluster) == [RIGHT] * 3


def test_clock_of_a_silent_node_stops_counting():
    """Otherwise two clocks that were wrong one after the other would form a majority."""
    cluster = cluster_of(3)
    set_clock(cluster, 2, DAY_MS)
    cluster.run(1.0)
    cluster.filter = lambda sender, _to, _message: sender != 2
    set_clock(cluster, 2, 0)
    cluster.run(2.0)
    set_clock(cluster, 3, DAY_MS)
    cluster.run(1.0)
    assert errors_ms(cluster) == [RIGHT] * 3


def test_delayed_heartbeats_move_no_date():
    cluster, delayed = cluster_of(3), []
    cluster.filter = lambda sender, to, message: to != 1 or bool(delayed.append((sender, message)))
    cluster.run(0.5)
    cluster.clock.time += 9.0
    for sender, message in delayed:
        if isinstance(message, Heartbeat):
            cluster.nodes[1].heartbeat(sender, message)
    assert error_ms(cluster, 1) == RIGHT
    assert [offset_ms for *_, offset_ms in cluster.nodes[1].peer_status()] == [0, 0]


@pytest.mark.parametrize("wall_clock_runs", [True, False])
@pytest.mark.parametrize("down", [(), (3,)])
def test_resumed_node_adopts_the_date_and_its_confirmation(wall_clock_runs, down):
    cluster = cluster_of(3)
    for node in down:
        cluster.kill(node)
    suspend(cluster, 1, 3600, wall_clock_runs=wall_clock_runs)
    if wall_clock_runs:
        assert error_ms(cluster, 1) is None
    cluster.run(1.0)
    assert errors_ms(cluster) == [RIGHT] * len(cluster.nodes)
    assert cluster.nodes[1].timekeeper.confirmed_ms() - cluster.clock.wall_ms() == RIGHT


@pytest.mark.parametrize("nodes", [1, 3])
def test_step_of_a_majority_moves_the_date_at_once_and_is_confirmed_later(nodes):
    cluster = cluster_of(nodes)
    for node in cluster.members[:2]:
        set_clock(cluster, node, HOUR_MS)
    cluster.run(1.0)
    if nodes == 3:
        restart(cluster, 3, HOUR_MS)
        cluster.run(1.0)
    assert errors_ms(cluster) == [pytest.approx(HOUR_MS, abs=100)] * nodes
    for node in cluster.nodes.values():
        assert node.timekeeper.confirmed_ms() - cluster.clock.wall_ms() == RIGHT
    assert [code for code, _ in clock_warnings(replies(cluster))] == ["date-unconfirmed"]
    pass_time(cluster, CLOCK_HOLD_S)
    for node in cluster.nodes.values():
        assert node.timekeeper.confirmed_ms() == node.timekeeper.date_ms()
    assert clock_warnings(replies(cluster)) == []


def test_nodes_without_a_date_store_messages_and_name_the_clocks():
    cluster = cluster_of(3)
    for node in cluster.members:
        cluster.kill(node)
    cluster.wrong_ms[2] = -DAY_MS
    cluster.start(1)
    cluster.start(2)
    cluster.run(6.0, 0.02)
    put(cluster)
    assert errors_ms(cluster) == [None, None]
    assert cluster.nodes[1].timekeeper.confirmed_ms() == cluster.nodes[1].timekeeper.deletion_ms() == 0
    (code, text), _ = clock_problems(replies(cluster))
    assert code == "date-unknown"
    assert re.search("node 1 has no date.* the clock of node 2 is .* behind its own", text)
    cluster.start(3)
    cluster.run(1.0)
    assert errors_ms(cluster) == [RIGHT] * 3
    assert [name for _, name, _, _ in cluster.nodes[1].events if "date" in name] == ["date-unknown", "date-known"]


def test_peers_of_an_earlier_release_count_with_their_clocks(monkeypatch):
    monkeypatch.setattr(
        "corgi.broker.time.timekeeper.Timekeeper.report", lambda self: (self._ctx.clock.wall_ms(), None, None)
    )
    cluster = Cluster(nodes=3, groups=1, wrong_ms={1: -DAY_MS})
    cluster.run(1.0)
    assert errors_ms(cluster) == [RIGHT] * 3


def test_wrong_clock_is_reported_while_another_node_is_down():
    cluster = cluster_of(3)
    cluster.kill(3)
    set_clock(cluster, 2, HOUR_MS)
    cluster.run(1.5)
    [(code, text)] = clock_warnings(replies(cluster))
    assert code == "clock-wrong"
    assert re.match("the clock of node 2 is .* ahead of the cluster's date", text)
    set_clock(cluster, 2, 0)
    cluster.run(1.5)
    assert clock_warnings(replies(cluster)) == []
    logged = [(name, detail) for _, name, _, detail in cluster.nodes[2].events if name.startswith("clock")]
    assert logged == [("clock-wrong", "it is 3600 s ahead"), ("clock-right", "")]
    assert not any(name.startswith("clock") for _, name, _, _ in cluster.nodes[1].events)


def test_only_the_timekeeper_reads_the_wall_clock():
    root = Path(corgi.__file__).parent
    reads = [
        str(path.relative_to(root))
        for package in ("broker", "delivery", "kafka", "paxos", "state", "wire")
        for path in sorted((root / package).rglob("*.py"))
        if re.search(r"clock\.wall_ms\(\)", path.read_text())
    ]
    assert reads == ["broker/time/timekeeper.py"]


def test_leader_without_a_date_does_not_move_log_time() -> None:
    cluster = cluster_of(3)
    for node in cluster.members:
        cluster.kill(node)
    cluster.wrong_ms[NodeId(1)] = YEAR_MS
    for node in cluster.members[:2]:
        cluster.start(node)
    cluster.run(2.0, 0.02)
    assert {node.timekeeper.date_ms() for node in cluster.nodes.values()} == {None}
    put(cluster)
    assert ahead_ms(cluster) < 0
    cluster.start(NodeId(3))
    cluster.run(2.0, 0.02)
    assert put(cluster).timestamp_ms == pytest.approx(cluster.clock.wall_ms(), abs=200)


def test_started_node_ignores_its_own_clock_while_a_reading_has_no_upper_bound() -> None:
    cluster = cluster_of(3)
    for node in cluster.members:
        cluster.kill(node)
    cluster.wrong_ms[NodeId(3)] = 7_000
    node = cluster.start(NodeId(3))
    heartbeat = SimpleNamespace(wall_ms=cluster.clock.wall_ms(), date_shift=None, confirmed_shift=None)
    node.timekeeper.heard(NodeId(1), heartbeat, cluster.clock.now(), 10.0)
    node.timekeeper.heard(NodeId(2), heartbeat, -inf, 10.0)
    assert node.timekeeper.date_ms() - cluster.clock.wall_ms() == RIGHT
