"""A node process as an operator starts it: startup errors, exit codes and shutdown."""

import contextlib
import http.client
import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

import corgi
from corgi.base import levels
from corgi.cli.main import main
from corgi.server.example import new_cluster_id
from corgi.server.metric_catalog import METRICS
from corgi.server.ports import reserve_free
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

CLUSTER = new_cluster_id()
# These need peers, consumers or a certificate.
CONDITIONAL_METRICS = {name for name in METRICS if name.startswith(("peer_", "consumer_", "tls_", "jobs", "identity_"))}
CONDITIONAL_METRICS |= {"topic_max_bytes", "topic_used_bytes", "topic_disk_bytes", "topic_object_bytes"}
CONDITIONAL_METRICS -= {"jobs_unreported_queues"}


@pytest.fixture
def port() -> Iterator[int]:
    with reserve_free(1) as free:
        yield free.ports[0]


def command(*arguments: object) -> list[str]:
    return [sys.executable, "-m", "corgi", "server", *map(str, arguments)]


def refusal(*arguments: object, **environment: str) -> tuple[int, str]:
    """Return the exit code and stderr of a node that cannot start."""
    done = subprocess.run(
        command(*arguments), capture_output=True, text=True, timeout=PATIENCE_S, check=False,
        env={**os.environ, **environment},
    )  # fmt: skip
    assert "Traceback" not in done.stderr
    assert not done.stdout
    assert "hint: " in done.stderr
    return done.returncode, done.stderr


class Running:
    """A standalone node process, from its first line of output until it exits."""

    def __init__(self, folder: Path, port: int, *arguments: object) -> None:
        line = command("--node", 1, "--data", folder, "--listen", f"127.0.0.1:{port}", "--output", "json", *arguments)
        self.log = folder.with_suffix(".log")
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*line, "--stop-with-stdin", "--log-format", "json"],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True,
            )  # fmt: skip
        assert self.process.stdout is not None
        first = self.process.stdout.readline()
        assert first, self.log.read_text()
        self.told = json.loads(first)

    def events(self) -> list[str]:
        return [json.loads(line)["event"] for line in self.log.read_text().splitlines()]

    def end(self, signal_number: int = signal.SIGTERM) -> int:
        self.process.send_signal(signal_number)
        return self.process.wait(PATIENCE_S)

    def __enter__(self) -> Running:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()
        for pipe in (self.process.stdin, self.process.stdout):
            assert pipe is not None
            pipe.close()


def test_node_is_created_restarted_and_stopped(tmp_path: Path, port: int) -> None:
    folder = tmp_path / "node"
    with Running(folder, port, "--bootstrap") as node:
        assert node.told["native"] == f"127.0.0.1:{port}"
        assert node.told["pid"] == node.process.pid
        cluster = node.told["cluster"]
        assert node.end() == 0
    with Running(folder, port) as node:
        assert node.told["cluster"] == cluster
        assert node.end(signal.SIGINT) == 0
        events = node.events()  # the node may log other recent events in between
        assert events[-1] == "stopped"
        assert "stopping" in events


def test_a_node_ends_with_the_process_that_started_it(tmp_path: Path, port: int) -> None:
    with Running(tmp_path / "node", port, "--bootstrap") as node:
        assert node.process.stdin is not None
        node.process.stdin.close()
        assert node.process.wait(PATIENCE_S) == 0


def test_a_folder_serves_one_process_at_a_time(tmp_path: Path, port: int) -> None:
    folder = tmp_path / "node"
    with Running(folder, port, "--bootstrap") as node:
        code, words = refusal("--node", 1, "--data", folder, "--listen", f"127.0.0.1:{port}")
        assert code == 1
        assert f"in use by process {node.process.pid} [data-folder-in-use]" in words
        code, words = refusal("--node", 1, "--data", folder, "--bootstrap")
        assert "[data-folder-in-use]" in words


def test_port_in_use_is_reported(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        code, words = refusal("--node", 1, "--data", tmp_path / "node", "--listen", address, "--bootstrap")
    assert code == 1
    assert "[port-in-use]" in words


def test_garbage_on_the_port_harms_nobody(tmp_path: Path, port: int) -> None:
    with Running(tmp_path / "node", port, "--bootstrap") as node:
        for garbage in (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", b"\xff" * 4096, b"\x00" * 64, b"\x00\x00\x00\x0c" * 8):
            with socket.create_connection(("127.0.0.1", port), timeout=PATIENCE_S) as stranger:
                stranger.sendall(garbage)
                stranger.shutdown(socket.SHUT_WR)
                while stranger.recv(4096):
                    pass
        assert node.end() == 0
    assert "net" in node.events(), "a refused connection is logged"


@pytest.mark.parametrize("made", [False, True])
def test_an_empty_folder_does_not_become_a_node(tmp_path: Path, made: bool) -> None:
    folder = tmp_path / "node"
    if made:
        folder.mkdir()
    code, words = refusal("--node", 1, "--data", folder)
    assert code == 1
    assert "[data-folder-empty]" in words
    assert "--bootstrap" in words
    assert "--rejoin" in words
    assert folder.exists() == made, "a failed start leaves nothing behind"


def test_a_folder_belongs_to_its_cluster_and_node(tmp_path: Path, port: int) -> None:
    folder = tmp_path / "node"
    with Running(folder, port, "--bootstrap", "--cluster-id", CLUSTER, "--groups", 2) as node:
        assert node.told["cluster"] == CLUSTER
        assert node.end() == 0
    for arguments, words in (
        (("--node", 1, "--cluster-id", new_cluster_id()), f"belongs to cluster {CLUSTER}"),
        (("--node", 2), "belongs to node 1"),
        (("--node", 1, "--groups", 3), "the cluster was bootstrapped with 2"),
        (("--node", 1, "--memory-groups", 0), "memory_groups = 0: the cluster was bootstrapped with 2"),
        (("--node", 1, "--bootstrap"), "already holds node 1"),
        (("--node", 1, "--rejoin", "--cluster-id", CLUSTER), "already holds node 1"),
    ):
        code, told = refusal("--data", folder, "--listen", f"127.0.0.1:{port}", *arguments)
        assert code in (1, 2)
        assert words in told


@pytest.mark.parametrize(
    ("arguments", "exit_code", "words"),
    [
        (("--listen", "0.0.0.0:7450"), 4, "[unsafe-listener]"),
        (("--listen", "nonsense"), 2, "listen = 'nonsense'"),
        (("--bootstrap", "--rejoin"), 2, "mutually exclusive"),
        (("--config", "nowhere.toml"), 2, "nowhere.toml"),
        (("--members", "2=127.0.0.1:7451"), 2, "not among the members"),
    ],
)
def test_invalid_setup_is_refused_with_a_message(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], arguments: tuple[str, ...], exit_code: int, words: str
) -> None:
    assert main(["server", "--node", "1", "--data", str(tmp_path / "node"), "--check-config", *arguments]) == exit_code
    assert words in capsys.readouterr().err
    assert not (tmp_path / "node").exists()


@pytest.mark.parametrize("act", ["--bootstrap", "--rejoin"])
def test_cluster_id_is_never_generated_implicitly(tmp_path: Path, act: str) -> None:
    members = "1=127.0.0.1:7450,2=127.0.0.1:7451"
    code, words = refusal("--node", 1, "--data", tmp_path / "node", act, "--members", members)
    assert code == 2
    assert f"{act} needs the cluster's id" in words


def test_the_example_can_be_checked_and_a_typo_is_found(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["server", "--example-config"]) == 0
    example = capsys.readouterr().out
    path = tmp_path / "node-1.toml"
    with reserve_free(3) as free:  # the check connects to the other members
        path.write_text(
            re.sub(r"127\.0\.0\.1:745(\d)", lambda found: f"127.0.0.1:{free.ports[int(found[1])]}", example)
        )
        assert main(["server", "--config", str(path), "--check-config"]) == 0
    assert "node 1 is valid" in capsys.readouterr().out
    path.write_text(example.replace("suspicion_ms", "suspicon_ms"))
    assert main(["server", "--config", str(path), "--check-config"]) == 2
    assert "did you mean 'suspicion_ms'?" in capsys.readouterr().err


def test_isolated_node_logs_a_warning(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    with reserve_free(2) as free:
        own, other = free.ports
        members = f"1=127.0.0.1:{own},2=127.0.0.1:{other}"
        told = f"none of the other nodes can be reached: node 2 at 127.0.0.1:{other}: refused"
        here = ("--node", "1", "--data", str(tmp_path / "n"), "--listen", f"127.0.0.1:{own}", "--members", members)
        assert main(["server", *here, "--check-config"]) == 0
        assert told.replace("reached", "reached now") in capfd.readouterr().err
        line = command(*here, "--bootstrap", "--cluster-id", CLUSTER, "--stop-with-stdin")
        with subprocess.Popen(line, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
            assert process.stderr is not None
            assert any(told in text for text in process.stderr)
            process.communicate(timeout=PATIENCE_S)


def test_metrics_can_be_scraped(tmp_path: Path, port: int) -> None:
    with reserve_free(2) as free, Running(
        tmp_path / "node", port, "--bootstrap",
        "--metrics-listen", f"127.0.0.1:{free.ports[0]}", "--kafka-listen", f"127.0.0.1:{free.ports[1]}",
    ) as node:  # fmt: skip
        with socket.create_connection(("127.0.0.1", free.ports[0]), timeout=PATIENCE_S) as scrape:
            scrape.sendall(b"GET /metrics HTTP/1.1\r\n\r\n")
            answer = b"".join(iter(lambda: scrape.recv(65536), b""))
        families = list(text_string_to_metric_families(answer.decode().partition("\r\n\r\n")[2]))
        scraped = {
            family.name.removeprefix("corgi_"): (family.documentation, tuple(sample.labels), family.type == "counter")
            for family in families
            for sample in family.samples
        }
        assert scraped == {name: info for name, info in METRICS.items() if name not in CONDITIONAL_METRICS}
        assert node.end() == 0


def test_a_new_node_is_ready_for_systemd_and_probes_with_all_features(
    tmp_path: Path, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def get(path: str) -> tuple[int, str]:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", probes.ports[0], timeout=PATIENCE_S)) as client:
            client.request("GET", path)
            response = client.getresponse()
            return response.status, response.read().decode()

    def notified(state: str) -> None:
        while state not in systemd.recv(1024).decode().splitlines():
            pass

    name = f"corgi-test-{os.getpid()}"
    monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}")
    monkeypatch.setenv("WATCHDOG_USEC", "400000")
    with reserve_free(1) as probes, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{name}")
        systemd.settimeout(PATIENCE_S)
        flags = ("--bootstrap-if-empty", "--metrics-listen", f"127.0.0.1:{probes.ports[0]}")
        for _ in ("bootstrap", "restart"):
            with Running(tmp_path / "node", port, *flags) as node:
                with corgi.connect_sync(f"127.0.0.1:{port}") as mq:
                    assert mq.status()[0].counters["feature_level"] == levels.NEWEST
                    assert "only 0 of 1 replicas" in mq.nodes.safe_to_stop(1).reasons[0]
                notified("READY=1")
                notified("WATCHDOG=1")
                assert get("/livez") == get("/readyz") == (200, "ok\n")
                assert get("/safe-to-stop")[0] == 503
                assert main(["node", "safe-to-stop", "1", "-c", f"127.0.0.1:{port}"]) == 3
                assert main(["node", "safe-to-stop", "2", "-c", f"127.0.0.1:{port}"]) == 2
                node.process.terminate()
                notified("STOPPING=1")
                assert node.process.wait(PATIENCE_S) == 0
