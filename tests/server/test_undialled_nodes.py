"""Real node processes that no peer dials: a copy of a node, and new nodes that an existing node does not know."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from corgi.client.blocking.corgi import connect
from corgi.server.ports import reserve_free
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long


def test_copied_node_is_refused_and_the_original_continues(tmp_path: Path) -> None:
    ports = reserve_free(1)
    with ProcessCluster(tmp_path / "c", nodes=2, groups=1) as cluster, connect(cluster.native) as mq:
        for node in cluster.nodes:  # the first node dials; the second asks to be dialled (a knock)
            cluster.kill(node.node)
            copy = shutil.copytree(node.folder, tmp_path / f"copy-{node.node}")
            cluster.start_nodes([node])
            mq.topics.create(f"t{node.node}", partitions=1)  # needs both nodes, so the restart was accepted
            flags = ["--config", str(node.config), "--data", str(copy), "--listen", f"127.0.0.1:{ports.ports[0]}"]
            command = [sys.executable, "-m", "corgi", "server", *flags, "--kafka-listen", ""]
            done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
            assert done.returncode != 0
            assert f"node {node.node} is already running" in done.stderr
            assert "[node-id-in-use]" in done.stderr
            assert "corgi node invite" in done.stderr
            assert "Traceback" not in done.stderr
            assert mq.publish(f"t{node.node}", b"x").offset == 0
        assert cluster.ended() == []
    ports.release()


def test_node_rejoins_after_all_known_peers_were_replaced(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path, nodes=3, groups=1) as cluster:
        away = cluster.node(1)
        known = away.config.read_text()
        cluster.kill(1)
        (new,) = cluster.grow(wait=False)
        with connect(new.native) as mq:
            mq.nodes.drain(1)
            cluster.shrink(2, 3, force=True)
            mq.topics.create("t", partitions=1)
            away.config.write_text(known)
            cluster.start_nodes([away])
            eventually_sync(lambda: all(one.connected for one in mq.nodes.list()))
        with connect(away.native) as mq:
            assert [one.node for one in mq.nodes.list()] == [1, 4]
            assert mq.publish("t", b"x").offset == 0
