"""Generated certificates and machine folders, the TLS settings of a node, and the handshake budget."""

import asyncio
import contextlib
import socket
import ssl
from datetime import timedelta
from pathlib import Path

import pytest
from tls_world import CLUSTER, HOST, make_authority

from corgi.base.auth.node_names import default_name
from corgi.base.errors import CorgiError
from corgi.cli.main import main
from corgi.server.config import check
from corgi.server.provisioning import parse_invitation
from corgi.server.runtime.handshake_queue import HandshakeQueue
from corgi.server.runtime.sweep import ITEMS_PER_ITERATION, sweep
from corgi.wire.tls.contexts import dialling_context
from corgi.wire.tls.identity import Identity, load_identity
from waiting import eventually


def identity_in(folder: Path) -> Identity:
    return load_identity(*(str(folder / name) for name in ("ca.crt", "node.crt", "node.key")))


def test_generated_certificates_pass_strict_verification(tmp_path: Path) -> None:
    make_authority(tmp_path, 1)
    accepting = identity_in(tmp_path / "node-1").accepting
    dialling = dialling_context(*(str(tmp_path / "admin" / name) for name in ("ca.crt", "client.crt", "client.key")))
    for context in (accepting, dialling):
        context.verify_flags |= ssl.VERIFY_X509_STRICT
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = dialling.wrap_bio(down, up, server_hostname=HOST), accepting.wrap_bio(up, down, True)
    for side in (client, server) * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    assert client.getpeercert()
    assert server.getpeercert()


def test_an_expired_certificate_is_refused_and_renewed_offline(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = make_authority(tmp_path, 1)
    folder.renew(timedelta(minutes=-1))
    with pytest.raises(CorgiError, match="certificate has expired"):
        identity_in(tmp_path / "node-1")
    folder.add_ca()
    with pytest.raises(CorgiError, match="still signed by an old CA"):
        folder.drop_old_cas()
    with socket.socket() as down:  # bound and not listening
        down.bind((HOST, 0))
        assert main(["cluster", "tls", "renew", "--ca", str(tmp_path), "-c", f"{HOST}:{down.getsockname()[1]}"]) == 0
    assert "cannot ask which nodes were removed" in capsys.readouterr().err
    assert len(identity_in(tmp_path / "node-1").trusted) == 2


def test_renewal_replaces_every_key(tmp_path: Path) -> None:
    folder = make_authority(tmp_path, 2)
    before = {path: path.read_bytes() for path in tmp_path.glob("*/*.key") if path.parent.name != "ca"}
    assert folder.retire([default_name(2, CLUSTER), "admin"]) == ["node-2"]
    folder.add_ca()
    listed = [one.path.relative_to(tmp_path).as_posix() for one in folder.renew()]
    assert listed == ["admin/client.crt", "admin/client.key", "node-1/node.crt", "node-1/node.key"]
    assert [path.parent.name for path, key in before.items() if path.read_bytes() == key] == ["node-2"]
    assert folder.drop_old_cas() == 1
    assert (tmp_path / "node-1/node.key").stat().st_mode & 0o777 == 0o600
    assert identity_in(tmp_path / "node-1").name == default_name(1, CLUSTER)
    (tmp_path / "node-1/node.key").write_bytes(before[tmp_path / "node-1/node.key"])
    with pytest.raises(CorgiError, match="does not match the key"):
        identity_in(tmp_path / "node-1")


def test_init_keeps_the_ca_key_off_the_machines_and_never_overwrites(tmp_path: Path) -> None:
    words = ["cluster", "init", "--nodes", "a.example, ca,[::1]:7000", "--dir", str(tmp_path / "c")]
    assert main(words) == 0
    for machine in ("a.example", "node-ca", "::1"):
        modes = {path.name: path.stat().st_mode & 0o777 for path in (tmp_path / "c" / machine).iterdir()}
        assert modes == dict.fromkeys(("ca.crt", "corgi.service", "corgi.toml", "node.crt", "node.key"), 0o600)
    assert main(words) == 2


@pytest.mark.parametrize("nodes", ["", "..", "../a", "a/b", "a\0b", "a\nb", "a,A", "0.0.0.0", "a:9092", "a" * 300])
def test_init_refuses_bad_hosts_and_writes_nothing(tmp_path: Path, nodes: str) -> None:
    assert main(["cluster", "init", "--nodes", nodes, "--dir", str(tmp_path / "c")]) == 2
    assert not list(tmp_path.iterdir())


def test_names_forge_no_path(tmp_path: Path) -> None:
    with pytest.raises(CorgiError, match="needs a user name"):
        make_authority(tmp_path, 1).issue_client("../../x")
    with pytest.raises(CorgiError, match="not an invitation"):
        parse_invitation(b'{"seeds": "", "token": "", "address": "", "label": "", "files": {"../x": ""}}')


@pytest.mark.parametrize(
    "settings", [{"tls_mode": "require"}, {"tls_key": "k"}, {"tls_cert": "c", "tls_key": "k"}, {"tls_mode": "required"}]
)
def test_partial_or_misspelled_settings_never_mean_plaintext(settings: dict[str, str]) -> None:
    with pytest.raises(CorgiError, match="invalid-configuration"):
        check({"node": 1, "data": "data", **settings})


async def test_handshakes_get_a_time_budget_and_peers_go_first() -> None:
    done: list[int] = []

    class Step(int):
        def advance_handshake(self) -> None:
            done.append(self)

    queue = HandshakeQueue(lambda: len(done) * 0.0008)
    for number in range(7):
        queue.add(Step(number), urgent=number == 6)
    loop = asyncio.get_running_loop()
    first_iteration: asyncio.Future[list[int]] = loop.create_future()
    loop.call_soon(lambda: first_iteration.set_result(list(done)))
    assert await first_iteration == [6, 0, 1]
    await eventually(lambda: len(done) == 7)


async def test_a_sweep_of_many_connections_takes_several_iterations() -> None:
    visited: list[int] = []
    sweep(range(1000), visited.append)
    assert len(visited) == ITEMS_PER_ITERATION
    await eventually(lambda: visited == list(range(1000)))
