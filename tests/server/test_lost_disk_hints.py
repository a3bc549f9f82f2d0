"""However a node was created, its error on an empty disk names the remedy of the recovery guide."""

import shutil
from pathlib import Path

import pytest

from corgi.base.cluster.address import Address
from corgi.base.errors import CorgiError
from corgi.cli.exit_codes import Exit
from corgi.cli.main import main
from corgi.client.blocking.corgi import connect
from corgi.server.joining import join
from corgi.server.layout import CONFIG_FILE
from corgi.server.machine_files import Site, joiner_files, write_files
from corgi.server.ports import reserve_free
from process_cluster import ProcessCluster

pytestmark = pytest.mark.long

LISTEN = "--listen=127.0.0.1:1"  # every start here fails before it listens


@pytest.mark.parametrize("flag", ["", "--rejoin", "--bootstrap-if-empty", "--bootstrap", "--check-config"])
@pytest.mark.parametrize("is_invited", [False, True], ids=["token", "invitation"])
def test_joined_node_is_told_to_replace_itself(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], flag: str, is_invited: bool
) -> None:
    data = tmp_path / "data"
    write_files(tmp_path, joiner_files(Site(cluster="c0" * 16, servers="", data=str(data)), Address("127.0.0.1", 1)))
    settings = [f"--config={tmp_path / CONFIG_FILE}"] if is_invited else [LISTEN, f"--data={data}"]
    assert main(["server", *settings, *flag.split()]) == Exit.USAGE
    error = capsys.readouterr().err
    assert f"the data folder {data} holds no node" in error
    for remedy in ("is mounted", "corgi node replace ID", "--token", "corgi node join"):
        assert remedy in error
    assert not data.exists()


@pytest.mark.parametrize(
    ("flags", "remedies"),
    [
        ("--node=1", ["is mounted", "--rejoin", "corgi backup restore"]),
        ("--node=1 --rejoin", ["node.json", "corgi backup restore"]),
        ("--processes=2", ["is mounted", "corgi node replace ID"]),
        ("--join=127.0.0.1:2", ["corgi node invite", "corgi node replace ID"]),
    ],
)
def test_other_starts_name_their_remedies(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], flags: str, remedies: list[str]
) -> None:
    assert main(["server", LISTEN, f"--data={tmp_path}", *flags.split()]) != Exit.OK
    error = capsys.readouterr().err
    assert [remedy for remedy in remedies if remedy not in error] == []


def test_fixed_join_command_is_told_to_replace_its_node(tmp_path: Path) -> None:
    ports = reserve_free(1)
    values = {"listen": f"127.0.0.1:{ports.ports[0]}", "data": str(tmp_path / "new")}
    with ProcessCluster(tmp_path / "old", nodes=3, groups=1) as cluster, connect(cluster.native) as mq:
        token = mq.nodes.invite()
        node = join(values, cluster.native, token)
        shutil.rmtree(values["data"])
        with pytest.raises(CorgiError, match="corgi node replace ID"):
            join(values, cluster.native, token)
        with pytest.raises(CorgiError, match=f"corgi node replace {node}"):
            join(values, cluster.native, mq.nodes.invite())
        assert join(values, cluster.native, mq.nodes.replace(node)) == node + 1
    ports.release()
