"""How commands select their cluster, and report one that is unreachable."""

import socket
from pathlib import Path

import pytest
from command_support import Shell

from corgi.base.errors import CorgiError
from corgi.cli import connection
from corgi.cli.connection import endpoint_of
from corgi.cli.exit_codes import Exit
from corgi.client.corgi import DEFAULT_SERVERS
from corgi.server.ports import reserve_free


def test_an_unreachable_cluster_has_its_exit_code(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """If every address refuses the connection, the command fails at once, without waiting for the connect timeout."""
    monkeypatch.setattr(connection, "CONNECT_S", 3600.0)
    with reserve_free(2) as free:
        addresses = [f"127.0.0.1:{port}" for port in free.ports]
        code, out, err = Shell(capsys)("status", "--cluster", ",".join(addresses))
    assert (code, out) == (Exit.UNREACHABLE, "")
    assert "[unreachable]" in err
    assert all(f"{address}: Connection refused" in err for address in addresses)


def test_default_is_the_dev_cluster_even_with_a_dead_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The tutorial kills the first node and then continues."""
    monkeypatch.delenv("CORGI_CLUSTER", raising=False)
    assert endpoint_of(None).servers == DEFAULT_SERVERS == "127.0.0.1:7450,127.0.0.1:7451,127.0.0.1:7452"


@pytest.fixture
def hosts(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Fake the resolvable host names, so that no DNS server is queried."""
    known: set[str] = set()

    def resolve(host: str, *_: object, **__: object) -> list[object]:
        if host not in known:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return []

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    return known


def test_unknown_cluster_name_may_be_a_host_name(
    tmp_path: Path, hosts: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CORGI_CLUSTERS", str(tmp_path / "clusters.toml"))
    hosts |= {"node-1", "node-2"}
    assert endpoint_of("node-1").servers == "node-1:7450"
    assert endpoint_of("node-1, node-2,node-3:7000").servers == "node-1:7450,node-2:7450,node-3:7000"
    (tmp_path / "clusters.toml").write_text('node-1 = "127.0.0.1:1"\n')
    assert endpoint_of("node-1").servers == "127.0.0.1:1"
    (tmp_path / "clusters.toml").write_text('both = "node-1,node-2:7000"\nodd = ["node-1:7450"]\n')
    assert endpoint_of("both").servers == "node-1:7450,node-2:7000"
    with pytest.raises(CorgiError, match=r"odd in .* must be a string such as"):
        endpoint_of("odd")


def test_clusters_can_have_names(
    tmp_path: Path, hosts: set[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "clusters.toml"
    path.write_text('home = "127.0.0.1:1, 127.0.0.1:2"\n')
    monkeypatch.setenv("CORGI_CLUSTERS", str(path))
    assert endpoint_of("home").servers == "127.0.0.1:1,127.0.0.1:2"
    code, _, err = Shell(capsys)("status", "--cluster", "hoem")
    assert code == Exit.USAGE
    assert "no cluster named 'hoem', and it does not resolve" in err
    assert "known names are home" in err
    path.write_text("home = ")
    with pytest.raises(CorgiError, match="cannot be read"):
        endpoint_of("home")


@pytest.mark.parametrize("cluster", ["", "h:0", "h:99999", ":1", "h:1,nonsense", "nonsense"])
def test_invalid_cluster_does_not_fall_back_to_the_default(
    cluster: str,
    tmp_path: Path,
    hosts: set[str],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("CORGI_CLUSTERS", str(tmp_path / "none.toml"))
    code, _, err = Shell(capsys)("topic", "list", "--cluster", cluster)
    assert code == Exit.USAGE
    assert "hint: " in err
