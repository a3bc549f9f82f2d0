"""Nodes that restart at another address, and addresses that lead to another node."""

import json
import zipfile
from pathlib import Path

import pytest
from joining_support import wait_until

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.broker.options import NodeOptions
from corgi.cli.main import main
from corgi.client.blocking.corgi import connect
from corgi.runtime.handshake import DATA, check_hello, make_hello
from corgi.server.local import LocalCluster, LocalOptions
from corgi.server.ports import reserve_free


def test_a_dial_that_reaches_another_member_is_refused_before_it_replaces_a_link() -> None:
    members = (NodeId(1), NodeId(2), NodeId(3))
    one, _, three = (NodeOptions(node, b"c" * 16, b"i" * 16, 1, members, 1) for node in members)
    check_hello(three, make_hello(one, DATA, target=3))
    with pytest.raises(CorgiError, match="address of node 2 is answered by node 3"):
        check_hello(three, make_hello(one, DATA, target=2))


def test_founding_nodes_rejoin_from_new_addresses_that_only_they_know(tmp_path: Path) -> None:
    with reserve_free(2) as free, LocalCluster(LocalOptions(folder=tmp_path, nodes=2, groups=1)) as cluster:
        for number, port in zip((2, 1), free.ports, strict=True):
            node = cluster.node(number)
            cluster.kill(number)
            old, new = node.native, f"127.0.0.1:{port}"
            for config in {node.config, cluster.node(1).config}:  # node 1 reads its file only when it restarts
                config.write_text(config.read_text().replace(old, new))
            node.port = port
            cluster.start_nodes([node])
            with connect(new) as mq:
                wait_until(lambda: all(peer[1] for reply in mq.status() for peer in reply.peers))
                mq.topics.create(f"t{number}", partitions=1)  # needs both nodes


def test_a_support_bundle_has_diagnostics_but_no_secrets(tmp_path: Path) -> None:
    config, bundle = tmp_path / "node.toml", tmp_path / "bundle.zip"
    config.write_text('node = 1\npassword = "CANARY"\n[[users]]\nname = "a"\ncredentials = ["CANARY"]\n')
    with LocalCluster(LocalOptions(folder=tmp_path / "c", nodes=1, groups=1)) as cluster, connect(cluster.native) as mq:
        mq.topics.create("orders", partitions=1)
        mq.publish("orders", b"CANARY", key="CANARY")
        assert main(["support-bundle", "--file", str(bundle), "--config", str(config), "-c", cluster.native]) == 0
    with zipfile.ZipFile(bundle) as files:
        parts = {name: files.read(name).decode() for name in files.namelist()}
    assert "CANARY" not in "".join(parts.values())
    assert json.loads(parts["errors.json"]) == {}
    assert json.loads(parts["config.json"])["node"] == 1
    assert "orders" in parts["topics.json"]
