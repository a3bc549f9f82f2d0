"""`corgi dev` as used by another program: one line of JSON output, a working cluster, and a complete cleanup."""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from corgi import connect_sync
from corgi.base.errors import CorgiError
from corgi.cli.programs import dev_console
from corgi.cli.programs.dev import _start
from corgi.server import local
from corgi.server.local import LocalOptions
from process_exit import wait_until_gone
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


@contextmanager
def dev(*arguments: object) -> Iterator[tuple[subprocess.Popen[str], dict[str, Any]]]:
    """Run `corgi dev`, and yield the process and its parsed first line of output."""
    process = subprocess.Popen(
        [sys.executable, "-m", "corgi", "dev", "--port", "0", "--output", "json", *map(str, arguments)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    assert process.stderr is not None
    try:
        first = process.stdout.readline()
        assert first, process.stderr.read()
        yield process, json.loads(first)
    finally:
        process.kill()
        process.wait()
        process.stdout.close()
        process.stderr.close()


def answers(native: str) -> bool:
    host, _, port = native.rpartition(":")
    try:
        socket.create_connection((host, int(port)), timeout=PATIENCE_S).close()
    except ConnectionRefusedError:
        return False
    return True


def test_three_nodes_serve_and_leave_nothing_behind() -> None:
    with dev() as (process, told):
        assert [node["id"] for node in told["nodes"]] == [1, 2, 3]
        assert told["native"] == ",".join(node["native"] for node in told["nodes"])
        assert len(told["cluster"]) == 32
        assert all(answers(node["native"]) for node in told["nodes"])
        with connect_sync(told["native"]) as mq:
            replies = [(reply.node, reply.counters["process_id"]) for reply in mq.status()]  # nodes connected so far
        assert replies
        assert set(replies) <= {(node["id"], node["pid"]) for node in told["nodes"]}
        folder = Path(told["nodes"][0]["dir"]).parent
        assert (folder / "node-3" / "node.json").exists()
        process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE_S) == 0
        wait_until_gone([node["pid"] for node in told["nodes"]])
        assert not folder.exists()
        assert not any(answers(node["native"]) for node in told["nodes"])


def test_the_nodes_die_with_a_killed_parent_and_a_given_folder_is_continued(tmp_path: Path) -> None:
    with dev("--dir", tmp_path / "c", "--nodes", 1) as (process, told):
        process.kill()
        wait_until_gone([node["pid"] for node in told["nodes"]])
        cluster = told["cluster"]
    with dev("--dir", tmp_path / "c", "--nodes", 1) as (process, told):
        assert told["cluster"] == cluster
        process.send_signal(signal.SIGTERM)
        assert process.wait(PATIENCE_S) == 0
    assert (tmp_path / "c" / "node-1" / "node.json").exists()


def test_a_folder_has_one_cluster_at_a_time_and_a_second_one_changes_nothing(tmp_path: Path) -> None:
    folder = tmp_path / "c"
    with dev("--dir", folder, "--nodes", 1) as (process, told):
        files = {path: path.read_bytes() for path in folder.glob("*") if path.is_file() and path.suffix != ".log"}
        words = [sys.executable, "-m", "corgi", "dev", "--dir", str(folder), "--nodes", "1"]
        second = subprocess.run(words, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
        assert second.returncode == 1
        assert f"the data folder {folder} is in use by process {process.pid} [data-folder-in-use]" in second.stderr
        assert files == {path: path.read_bytes() for path in files}
        assert answers(told["native"])


def test_exited_node_is_reported_and_not_restarted() -> None:
    with dev("--nodes", 1) as (process, told):
        (node,) = told["nodes"]
        os.kill(node["pid"], signal.SIGKILL)
        assert process.wait(PATIENCE_S) == 1
        assert process.stderr is not None
        words = process.stderr.read()
        assert "node 1 ended (signal 9)" in words
        assert "no node is left" in words
        assert "Traceback" not in words


def test_manually_restarted_node_stops_with_the_others() -> None:
    with dev("--nodes", "2") as (process, told):
        killed, other = told["nodes"]
        os.kill(killed["pid"], signal.SIGKILL)
        assert process.stderr is not None
        line = next(line for line in process.stderr if "start it again: " in line)
        words = line.partition("start it again: ")[2].split()
        again = subprocess.Popen(
            [sys.executable, "-m", *words, "-o", "json"], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
        )
        try:
            assert again.stdout is not None
            assert json.loads(again.stdout.readline())["native"] == killed["native"]
            os.kill(other["pid"], signal.SIGKILL)  # one node remains, although it is not a child process
            next(line for line in process.stderr if "node 2 ended" in line)
            process.send_signal(signal.SIGINT)
            assert process.wait(PATIENCE_S) == 0
            assert again.wait(PATIENCE_S) == 0
        finally:
            again.kill()
            again.wait()
            assert again.stdout is not None
            again.stdout.close()
        assert not Path(killed["dir"]).parent.exists()


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("--nodes", "0"), "nodes = 0: expected 1 to 9"),
        (("--nodes", "-1"), "nodes = -1"),
        (("--nodes", str(2**63)), "expected 1 to 9"),
        (("--groups", "0"), "groups = 0"),
        (("--port", "65535"), "port = 65535: expected 1 to 65533"),
        (("--port", str(2**31)), "expected 1 to 65533"),
        (("--suspicion-ms", "0"), "suspicion_ms = 0"),
    ],
)
def test_numbers_out_of_range_are_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], arguments: tuple[str, ...], words: str
) -> None:
    from corgi.cli.main import main

    assert main(["dev", "--dir", str(tmp_path), *arguments]) == 2
    assert words in capsys.readouterr().err


def test_a_folder_with_another_number_of_groups_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    from corgi.cli.main import main

    (tmp_path / "cluster.json").write_text(json.dumps({"cluster": "0" * 32, "nodes": 5, "groups": 4, "made": True}))
    assert main(["dev", "--dir", str(tmp_path), "--port", "0"]) == 2
    assert "holds a cluster with 4 groups" in capsys.readouterr().err
    (tmp_path / "cluster.json").write_text("[]")
    assert main(["dev", "--dir", str(tmp_path), "--port", "0"]) == 2
    assert "does not describe a local cluster" in capsys.readouterr().err


def test_unusable_folder_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    from corgi.cli.main import main

    (tmp_path / "file").touch()
    for folder in (tmp_path / "file", tmp_path / "file" / "below", Path("/proc/corgi")):
        assert main(["dev", "--dir", str(folder), "--port", "0"]) == 2
        told = capsys.readouterr().err
        assert f"the folder {folder} cannot be used: " in told
        assert "hint: use a writable folder" in told


def test_stuck_nodes_only_log(monkeypatch: pytest.MonkeyPatch) -> None:
    from corgi.cli.main import main

    commands = []

    def launch(_cluster: local.LocalCluster, _node: object, arguments: list[str]) -> None:
        commands.append(arguments)
        raise CorgiError("closed")

    monkeypatch.setattr(local.LocalCluster, "launch", launch)
    assert main(["dev", "--port", "0", "--kafka-port", "0"]) != 0
    assert "--no-exit-when-stuck" in commands[0]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_the_start_at_once(
    number: signal.Signals, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from corgi.cli.main import main

    folders: list[Path] = []

    def start(cluster: local.LocalCluster) -> None:
        folders.append(cluster.options.folder)
        assert folders[0].exists()
        signal.raise_signal(number)
        raise AssertionError("it went on")

    monkeypatch.setattr(local.LocalCluster, "start", start)
    assert main(["dev", "--port", "0"]) == 0
    assert capsys.readouterr().err == "starting a cluster …\n"
    assert not folders[0].exists()


def test_port_in_use_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    from corgi.cli.main import main

    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert main(["dev", "--dir", str(tmp_path), "--nodes", "1", "--port", str(port)]) == 1
    assert "[port-in-use]" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("taken", "asked", "given"),
    [
        ((), (None, None), (7450, 9092)),
        ((9092,), (None, None), (7450, 0)),
        ((7450,), (None, None), (0, 9092)),
        ((7450, 9092), (None, None), (0, 0)),
        ((7450,), (None, 9192), (0, 9192)),
        ((7450,), (8450, None), (8450, 0)),
        ((9092,), (None, 9092), None),
    ],
)
def test_only_default_ports_in_use_are_replaced(
    taken: tuple[int, ...],
    asked: tuple[int | None, int | None],
    given: tuple[int, int] | None,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    class Cluster:
        def __init__(self, options: LocalOptions) -> None:
            self.options = options

        def start(self) -> None:
            for port in (self.options.port, self.options.kafka_port):
                if port in taken:
                    raise CorgiError("port-in-use", f"port {port} is taken")

    monkeypatch.setattr("corgi.cli.programs.dev.LocalCluster", Cluster)
    options = LocalOptions(folder=Path("nowhere"), nodes=3, port=asked[0] or 0, kafka_port=asked[1] or 0)
    if given is None:
        with pytest.raises(CorgiError, match="9092"):
            _start(options, *asked)
        return
    started = _start(options, *asked).options
    assert (started.port, started.kafka_port) == given
    told = capsys.readouterr().err
    assert all((f"port {port} is taken" in told) == (port in taken and asked[0] is None) for port in (7450, 9092))


def test_the_console_is_served_on_a_free_port_if_its_port_is_taken() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with dev("--nodes", 1, "--console-port", port) as (process, cluster):
            address = httpx.URL(cluster["console"])
            assert (address.scheme, address.host) == ("http", "127.0.0.1")
            assert address.port not in (None, port)
            assert "Overview" in httpx.get(address, timeout=PATIENCE_S, trust_env=False).raise_for_status().text
            process.terminate()
            assert process.wait(PATIENCE_S) == 0
            assert process.stderr is not None
            assert f"port {port} is not available for the console" in process.stderr.read()


def test_a_failure_of_the_demo_leaves_the_console_running(monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[str] = []
    reported = threading.Event()

    async def fail(_servers: str) -> None:
        raise ExceptionGroup("jobs", [KeyError("total")])

    def say(line: str) -> None:
        lines.append(line)
        reported.set()

    monkeypatch.setattr("corgi.cli.programs.dev_console.run_demo", fail)
    monkeypatch.setattr(dev_console, "say", say)
    monkeypatch.setattr(
        "corgi.cli.programs.dev_console.prepare_process", lambda: None
    )  # other tests share this process
    with dev("--nodes", 1) as (process, cluster):
        with dev_console.console(cluster["native"], 0, demo=True) as address:
            assert reported.wait(PATIENCE_S)
            assert httpx.get(f"{address}/topics", timeout=PATIENCE_S, trust_env=False).status_code == 200
        process.terminate()
        assert process.wait(PATIENCE_S) == 0
    assert "the demo traffic stopped: KeyError('total')" in lines[0]
