"""The load figures of Paxos groups in a simulated cluster: their values, their way to all nodes, and their cost."""

import pytest
from move_scene import Moves
from storage_scene import BUSY, KIB, WALL_MS

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.records import encode_batch
from corgi.broker.membership import loads
from corgi.core.paxos.node_messages import GroupLoad

pytestmark = pytest.mark.long

SMALL = {"load_smoothing_s": 1.0, "imbalance_traffic_min": 64 * KIB, "imbalance_bytes_min": 4096 * KIB}


def write_for(scene: Moves, seconds: float) -> float:
    """Write steadily, and return the payload bytes per second."""
    began, before = scene.world.now, scene.number
    while scene.world.now < began + seconds:
        scene.write(scene.cluster.up()[0], 1, trim=False)
        scene.run(0.05)
    return (scene.number - before) * 2 * KIB / (scene.world.now - began)


def figures(scene: Moves) -> GroupLoad:
    (load,) = {scene.node(node).membership.loads.of(BUSY) for node in scene.cluster.up()}
    return load


def test_figures_reach_all_nodes_and_survive_a_failover() -> None:
    scene = Moves(**SMALL)
    rate = write_for(scene, 4.0)
    busy = figures(scene)
    assert busy.traffic == pytest.approx(rate, rel=0.2)
    scene.run(1.0)
    leader = scene.node(1).groups[BUSY].replica.leader
    assert figures(scene).bytes == pytest.approx(scene.node(leader).groups[BUSY].slots.live_bytes, rel=0.06)
    scene.restart(leader)
    scene.run(8.0)
    after = figures(scene)
    assert after.traffic == 0
    assert after.peak_traffic == pytest.approx(busy.peak_traffic, rel=0.1)
    assert after.bytes >= busy.bytes


def test_idle_cluster_neither_reports_nor_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Moves(3, **SMALL)
    write_for(scene, 1.0)
    scene.run(6.0)
    applied = [group.machine.applied for group in scene.node(1).groups]
    monkeypatch.setattr(loads, "LoadReport", None)
    scene.run(5.0)
    assert [group.machine.applied for group in scene.node(1).groups] == applied
    assert figures(scene).bytes


def test_peak_is_forgotten_after_two_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loads, "PEAK_WINDOW", 3)
    scene = Moves(3, **SMALL)
    write_for(scene, 1.0)
    assert figures(scene).peak_traffic
    scene.run(12.0)
    assert not figures(scene).peak_traffic


def test_configured_cluster_separates_two_busy_leaders_once() -> None:
    scene = Moves(0, **SMALL | {"imbalance_traffic_min": 4 * KIB})  # no node is recorded
    _, _, other = scene.create(1, "other", anchor=0)
    batch = encode_batch([(None, bytes(2 * KIB), (), WALL_MS)])

    def write_both() -> None:
        for _ in range(80):
            scene.write(1, 1, trim=False)
            scene.submit(1, 0, CommandKind.DATA, encode_data([(other.topic, 0, batch)]))
            scene.run(0.05)

    def leaders() -> list[int]:
        return [group.replica.leader for group in scene.node(1).groups]

    assert scene.node(1).membership.roster.preferred(scene.node(1).groups[BUSY]) == 1 == leaders()[0]
    write_both()
    balanced, view = leaders(), scene.cluster.recorded()
    assert balanced[0] != balanced[BUSY]
    scene.run(6.0)
    write_both()
    assert leaders() == balanced
    assert scene.cluster.recorded().version == view.version
    assert not view.nodes
