"""Full disks on simulated nodes: messages are refused early, and operations that free space still succeed."""

import pytest
from full_disk_scene import SEGMENTS, FullScene

from corgi.base import errors
from corgi.base.ids import NodeId
from corgi.wire.messages import CreateTopic

pytestmark = pytest.mark.long

NODES = (NodeId(1), NodeId(2), NodeId(3))


def full_scene() -> FullScene:
    scene = FullScene()
    scene.limit(*NODES)
    return scene


@pytest.mark.parametrize("node", NODES)
def test_a_full_cluster_is_freed_by_shortening_retention(node: NodeId) -> None:
    """The change works through any node, without deleting files manually. Messages are then accepted again."""
    scene = full_scene()
    assert scene.write_until_full() == errors.DISK_FULL
    scene.run(3.0)
    assert sum(map(scene.full, NODES)) >= 2
    assert scene.try_write(node) == errors.DISK_FULL
    told = scene.alter(node, {"retention_bytes": str(10 * 2048)})
    scene.until(lambda: bool(told))
    assert told[0][0] == errors.OK, told
    scene.until(lambda: not any(scene.full(node) for node in NODES))
    scene.write_on(node, 400)
    scene.until(scene.equal)
    assert all(len(scene.cluster.computers[node].disk.segments) <= SEGMENTS for node in NODES)


def test_a_full_cluster_frees_itself_when_retention_passes() -> None:
    scene = FullScene(config={"retention_ms": "30000"})
    scene.limit(*NODES)
    assert scene.write_until_full() == errors.DISK_FULL
    scene.run(35.0)
    assert not any(scene.full(node) for node in NODES)
    scene.write_on(2, 50)
    scene.until(scene.equal)


def test_a_full_cluster_restarts_and_is_freed() -> None:
    """All nodes die with full disks. A leader is still elected, using the reserved last segment."""
    scene = full_scene()
    scene.write_until_full()
    scene.run(3.0)
    for node in NODES:
        scene.cluster.kill(node, power=True)
    scene.run(0.5)
    for node in NODES:
        scene.cluster.start(node)
    scene.run(5.0)
    assert all(scene.full(node) for node in NODES)
    told = scene.alter(2, {"retention_bytes": str(10 * 2048)})
    scene.until(lambda: bool(told))
    assert told[0][0] == errors.OK, told
    scene.until(lambda: not any(scene.full(node) for node in NODES))
    scene.write_on(3, 50)


def test_a_full_cluster_creates_topics() -> None:
    scene = full_scene()
    scene.write_until_full()
    scene.run(3.0)
    told = scene.administer(1, CreateTopic("more", 1))
    scene.until(lambda: bool(told))
    assert told[0][0] == errors.OK


def test_one_full_disk_does_not_stop_the_cluster() -> None:
    """The other nodes continue without the full node and write more than it could hold.

    When retention is shortened, it installs a snapshot instead of learning the slots that it missed.
    """
    scene = FullScene()
    scene.limit(NodeId(1), segments=4)
    scene.write(2, 400, trim=False)
    scene.run(3.0)
    assert scene.full(NodeId(1))
    assert scene.log(1).end < 200
    told = scene.alter(1, {"retention_bytes": str(20 * 2048)})
    scene.until(lambda: scene.equal() and not scene.full(NodeId(1)) and not scene.missing(1), limit=60.0)
    assert told[0][0] == errors.OK
    assert scene.cluster.process_of(NodeId(1)).node.counters.get("snapshot_installs", 0) > 0
    assert scene.stored(1) == scene.stored(2)


def test_messages_in_flight_do_not_take_the_reserve() -> None:
    """However long clients keep retrying, space remains for the settings change that frees the disk."""
    scene = full_scene()
    scene.write_until_full()
    for _ in range(300):
        assert scene.try_write(1 + scene.number % 3) == errors.DISK_FULL
    for node in NODES:
        process = scene.cluster.process_of(node)
        assert process is not None
        assert process.node.wal.unused_bytes > process.node.wal.segment_bytes // 8
