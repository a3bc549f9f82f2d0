"""Commands that write into a folder of the operator's choice keep the files that they did not create."""

import pytest

from corgi.base.cluster.address import Address
from corgi.base.errors import CorgiError
from corgi.server import joining
from corgi.server.cluster_folder import ClusterFolder
from corgi.server.layout import CONFIG_FILE, NODE_KEY
from corgi.server.machine_files import Site, write_files
from corgi.server.provisioning import write_invitation
from process_cluster import ProcessCluster


def test_local_cluster_refuses_a_folder_with_other_configurations(tmp_path):
    (tmp_path / "node-1.toml").write_text("node = 1\n")
    with pytest.raises(CorgiError, match="would be overwritten"), ProcessCluster(tmp_path, nodes=1):
        pass
    assert (tmp_path / "node-1.toml").read_text() == "node = 1\n"


def test_join_keeps_the_files_of_another_node(tmp_path, monkeypatch):
    monkeypatch.setattr(joining, "join", lambda *_: 4)
    ca = ClusterFolder.create(tmp_path / "ca", Site(cluster="0" * 32, servers="127.0.0.1"))
    write_invitation(tmp_path / "invite", ca, Address("127.0.0.1", 1), "127.0.0.1:1", "token", "")
    others = {CONFIG_FILE: "node = 1\n", NODE_KEY: ca.issue_node("one", "one", ["127.0.0.1"])[NODE_KEY]}
    write_files(tmp_path / "etc", others)
    for _ in range(2):
        joining.join_by_invitation(tmp_path / "invite", tmp_path / "etc", data=str(tmp_path / "data"))
    (aside,) = (tmp_path / "etc").glob("replaced-*")
    assert {path.name: path.read_text() for path in aside.iterdir()} == others
