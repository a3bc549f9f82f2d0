"""Network namespaces with real TCP between them. The tests are skipped, with the reason, if none can be created."""

import contextlib
import itertools
import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from corgi.cli.exit_codes import Exit
from corgi.cli.main import main
from corgi.lab.chaos import conductor
from corgi.lab.chaos.namespace import OWN, standing_in
from corgi.lab.chaos.namespaces import Namespaces, made
from corgi.lab.chaos.network import CLIENTS
from corgi.lab.chaos.schedule import turns
from process_exit import wait_until_gone
from waiting import PATIENCE_S

pytestmark = [pytest.mark.long, pytest.mark.integration("tap-devices")]

PORT = 7450
SIZE = 200_000  # bytes; fits into the kernel's buffers without a reader


@pytest.fixture
def network() -> Iterator[Namespaces]:
    with contextlib.closing(Namespaces(2)) as network:
        yield network


def listening(network: Namespaces, node: int) -> socket.socket:
    with standing_in(network.path(node)):
        return socket.create_server((network.host(node), PORT))


def dialled(network: Namespaces, end: int, node: int) -> socket.socket:
    """Connect to a node from the namespace ``end``. A socket stays in the namespace in which it was created."""
    with standing_in(network.path(end)):
        sock = socket.socket()
    sock.settimeout(PATIENCE_S)
    try:
        sock.connect((network.host(node), PORT))
    except OSError:
        sock.close()
        raise
    return sock


def joined(network: Namespaces, end: int, node: int) -> tuple[socket.socket, socket.socket]:
    with listening(network, node) as listener:
        near = dialled(network, end, node)
        far, _ = listener.accept()
    far.settimeout(PATIENCE_S)
    return near, far


def received(sock: socket.socket, size: int) -> bytes:
    with sock.makefile("rb") as file:
        return file.read(size)


def test_endpoints_reach_only_each_other(network: Namespaces) -> None:
    for end in (CLIENTS, 1):
        near, far = joined(network, end, 2)
        with near, far:
            near.sendall(bytes(SIZE))
            assert received(far, SIZE) == bytes(SIZE)
    with socket.create_server(("127.0.0.1", 0)) as host, standing_in(network.path(1)):
        assert {name for _, name in socket.if_nameindex()} >= {"lo", "corgi0"}
        for outside in (host.getsockname(), ("192.0.2.1", 80)):
            with socket.socket() as sock, pytest.raises(OSError, match=r"refused|unreachable"):
                sock.connect(outside)


def test_host_network_is_unchanged() -> None:
    before = sorted(name for _, name in socket.if_nameindex())
    home = os.readlink(OWN)
    with made(3) as network:
        assert os.readlink(OWN) != home
        path = network.path(1)
    assert os.readlink(OWN) == home
    assert sorted(name for _, name in socket.if_nameindex()) == before
    assert not os.path.exists(path)


def test_held_link_passes_nothing_until_healed(network: Namespaces) -> None:
    near, far = joined(network, 1, 2)
    with near, far:
        network.hold(1, 2)
        near.sendall(b"late")
        far.sendall(b"at once")
        assert received(near, 7) == b"at once"
        far.setblocking(False)
        with pytest.raises(BlockingIOError):
            far.recv(4)
        network.heal()
        far.settimeout(PATIENCE_S)
        assert received(far, 4) == b"late"


def test_connections_break_with_a_reset_and_new_ones_are_made(network: Namespaces) -> None:
    near, far = joined(network, 1, 2)
    with near, far:
        network.reset(1, 2)
        near.sendall(b"a")
        with pytest.raises(ConnectionResetError):
            near.recv(1)
        with pytest.raises(ConnectionResetError):
            far.recv(1)
    near, far = joined(network, 1, 2)
    with near, far:
        network.hold(1, 2)
        near.sendall(b"lost")
        network.heal(reset=True)
        with pytest.raises(ConnectionResetError):
            far.recv(4)


def test_a_refused_link_refuses(network: Namespaces) -> None:
    network.refuse(2, 1)
    with listening(network, 2), pytest.raises(ConnectionRefusedError):
        dialled(network, 1, 2)
    network.heal()
    near, far = joined(network, 1, 2)
    near.close()
    far.close()


def test_slow_and_lossy_links_deliver_in_order(network: Namespaces) -> None:
    near, far = joined(network, 1, 2)
    data = os.urandom(SIZE)
    with near, far:
        network.slow(2, 1, 0.03)
        network.lose(1, 2, loss=0.1, twice=0.1, astray=0.2)
        network.lose(2, 1, loss=0.1, twice=0.1, astray=0.2)
        near.sendall(data)
        assert received(far, SIZE) == data


def test_namespaces_end_with_a_process_that_is_killed() -> None:
    """The switch exits with the process, and the namespaces disappear with the switch."""
    script = (
        "import json, sys\n"
        "from corgi.lab.chaos.namespaces import Namespaces\n"
        "network = Namespaces(1)\n"
        "print(json.dumps([network.path(1), network._process.pid]), flush=True)\n"
        "sys.stdin.read()\n"
    )
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", script], stdin=pipe, stdout=pipe, text=True) as process:
        assert process.stdout is not None
        path, pid = json.loads(process.stdout.readline())
        assert os.path.exists(path)
        process.kill()
    wait_until_gone([pid])
    assert not os.path.exists(path)


@pytest.mark.campaign
def test_generated_nodes_survive_packet_loss_and_a_wipe(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(conductor, "turns", lambda *arguments: itertools.islice(turns(*arguments), 2))
    words = ["chaos", "--seconds", "90", "--seed", "9", "--faults", "lossy-links,wipe", "--cluster-init"]
    words += ["--partitions", "2", "--rate", "15"]
    code = main([*words, "--network", "namespaces", "--dir", str(tmp_path / "run"), "--output", "json"])
    out, err = capsys.readouterr()
    told = json.loads(out)
    assert code == Exit.OK, (told, err)
    assert told["network"] == "namespaces"
    assert told["network_reason"] == ""
    assert {fault["kind"] for fault in told["faults"]} == {"lossy-links", "wipe"}
    logs = "".join(log.read_text() for log in (tmp_path / "run" / "cluster").glob("node-*.log"))
    assert "user 'admin' at 10.77.0.100, by certificate" in logs
    assert told["acknowledged"] > 100
