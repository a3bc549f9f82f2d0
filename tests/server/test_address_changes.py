"""Nodes that restart at another address, and addresses that lead to another node."""

import json
import socket
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.broker.options import NodeOptions
from corgi.cli.main import main
from corgi.client.blocking.corgi import connect
from corgi.client.transport import dialing
from corgi.server.ports import reserve_free
from corgi.server.runtime.handshake import DATA, check_hello, make_hello
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long


def test_a_dial_that_reaches_another_member_is_refused_before_it_replaces_a_link() -> None:
    members = (NodeId(1), NodeId(2), NodeId(3))
    one, _, three = (NodeOptions(node, b"c" * 16, b"i" * 16, 1, members, 1) for node in members)
    check_hello(three, make_hello(one, DATA, target=3))
    with pytest.raises(CorgiError, match="address of node 2 is answered by node 3"):
        check_hello(three, make_hello(one, DATA, target=2))


def test_founding_nodes_rejoin_from_new_addresses_that_only_they_know(tmp_path: Path) -> None:
    with reserve_free(2) as free, ProcessCluster(tmp_path, nodes=2, groups=1) as cluster:
        for number, port in zip((2, 1), free.ports, strict=True):
            node = cluster.node(number)
            cluster.kill(number)
            old, new = node.native, f"127.0.0.1:{port}"
            for config in {node.config, cluster.node(1).config}:  # node 1 reads its file only when it restarts
                config.write_text(config.read_text().replace(old, new))
            node.port = port
            cluster.start_nodes([node])
            with connect(new) as mq:
                eventually_sync(lambda: all(peer[1] for reply in mq.status() for peer in reply.peers))
                mq.topics.create(f"t{number}", partitions=1)  # needs both nodes


def advertised_by(seed: str, node: int) -> str:
    with connect(seed) as mq:
        return next((f"{one.host}:{one.port}" for one in mq.topics.nodes() if one.node == node), "")


def kafka_metadata(address: str) -> bytes:
    """Return the response to a Metadata request of version 1 for no topics."""
    host, port = address.split(":")
    with socket.create_connection((host, int(port)), timeout=PATIENCE_S) as sock, sock.makefile("rb") as stream:
        sock.sendall(bytes.fromhex("0000000e 0003 0001 00000001 ffff 00000000"))
        return stream.read(int.from_bytes(stream.read(4)))


@pytest.mark.parametrize(("moves", "stays"), [(1, 2), (2, 1)])
def test_clients_get_the_new_address_of_a_founding_node(tmp_path: Path, moves: int, stays: int) -> None:
    with reserve_free(2) as free, ProcessCluster(tmp_path, nodes=2, groups=1, kafka_port=0) as cluster:
        node, other = cluster.node(moves), cluster.node(stays)
        assert node.kafka_port.to_bytes(4) in kafka_metadata(other.kafka)  # now cached
        cluster.kill(moves)
        native, kafka = (f"127.0.0.1:{port}" for port in free.ports)
        node.config.write_text(node.config.read_text().replace(node.native, native).replace(node.kafka, kafka))
        node.port, node.kafka_port = free.ports
        cluster.start_nodes([node])
        eventually_sync(lambda: "node-address-changed" in other.log.read_text())
        assert advertised_by(other.native, moves) == native
        eventually_sync(lambda: node.kafka_port.to_bytes(4) in kafka_metadata(other.kafka))
        with connect(other.native) as mq:
            eventually_sync(lambda: len(mq.status()) == 2)


@contextmanager
def server(log: Path, *flags: str) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "corgi", "server", *flags, "--output", "json", "--stop-with-stdin"]
    with (
        log.open("a") as file,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=file) as process,
    ):
        assert process.stdout is not None
        assert process.stdout.readline(), log.read_text()
        yield process


def test_a_node_joins_moves_and_is_removed_without_a_warning(tmp_path: Path) -> None:
    log, data = tmp_path / "joined.log", ("--data", str(tmp_path / "joined"))
    with (
        reserve_free(2) as free,
        ProcessCluster(tmp_path / "c", nodes=2, groups=1) as cluster,
        connect(cluster.native) as mq,
    ):
        old, new = (f"127.0.0.1:{port}" for port in free.ports)
        logs = {path: len(path.read_text()) for path in (node.log for node in cluster.nodes)}
        with server(log, *data, "--listen", old, "--join", cluster.native, "--token", mq.nodes.invite()):
            eventually_sync(lambda: advertised_by(cluster.native, 3) == old)
        with server(log, *data, "--listen", new) as process:
            eventually_sync(lambda: advertised_by(cluster.native, 3) == new)
            eventually_sync(lambda: len(mq.status()) == 3)  # a client that was connected all along follows it
            cluster.await_moves()
            mq.nodes.drain(3, force=True)
            cluster.await_moves()
            mq.nodes.remove(3)
            assert process.wait(PATIENCE_S) == 0
        lines = "".join(path.read_text()[start:] for path, start in (logs | {log: 0}).items()).splitlines()
    assert any("node 3 was removed" in line for line in lines)
    assert [line for line in lines if "warning" in line] == []


def test_a_client_skips_a_dns_answer_that_leads_to_another_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def resolve(host: str, port: int, *_: Any, **__: Any) -> Any:
        found = ports if host == "nodes" else [port]
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", one)) for one in found]

    with (
        ProcessCluster(tmp_path / "ours", nodes=1, groups=1) as ours,
        ProcessCluster(tmp_path / "theirs", nodes=1, groups=1) as theirs,
        reserve_free(1) as free,
    ):
        node, ports = ours.node(1), [ours.node(1).port]
        monkeypatch.setattr(socket, "getaddrinfo", resolve)
        monkeypatch.setattr(dialing, "FRESH_S", -1.0)
        with connect(theirs.native) as stranger, connect("nodes:1") as mq:
            for client in (stranger, mq):
                client.topics.create("orders", partitions=1)
            ours.kill(1)
            ports[:] = [theirs.node(1).port]  # its node has the same id
            with pytest.raises(CorgiError):
                mq.topics.create("lost", partitions=1, timeout="1s")
            node.config.write_text(node.config.read_text().replace(node.native, f"127.0.0.1:{free.ports[0]}"))
            node.port = free.ports[0]
            ports.append(node.port)
            ours.start_nodes([node])
            assert mq.publish("orders", b"x").offset == 0
            assert mq.cluster == ours.cluster_id
            assert [topic.name for topic in stranger.topics.list()] == ["orders"]
            assert stranger.publish("orders", b"first").offset == 0


def test_a_support_bundle_has_diagnostics_but_no_secrets(tmp_path: Path) -> None:
    config, bundle = tmp_path / "node.toml", tmp_path / "bundle.zip"
    config.write_text('node = 1\npassword = "CANARY"\n[[users]]\nname = "a"\ncredentials = ["CANARY"]\n')
    with ProcessCluster(tmp_path / "c", nodes=1, groups=1) as cluster, connect(cluster.native) as mq:
        mq.topics.create("orders", partitions=1)
        mq.publish("orders", b"CANARY", key="CANARY")
        assert main(["support-bundle", "--file", str(bundle), "--config", str(config), "-c", cluster.native]) == 0
    with zipfile.ZipFile(bundle) as files:
        parts = {name: files.read(name).decode() for name in files.namelist()}
    assert "CANARY" not in "".join(parts.values())
    assert json.loads(parts["errors.json"]) == {}
    assert json.loads(parts["config.json"])["node"] == 1
    assert "orders" in parts["topics.json"]
