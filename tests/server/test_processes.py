"""`corgi server --processes`, and operator commands on the resulting cluster."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

import corgi
from corgi.base.auth.tokens import RECOVERY_FILE, RECOVERY_PREFIX
from corgi.base.errors import CorgiError
from corgi.cli.main import main
from corgi.server.joining import Entry
from corgi.server.ports import Reservation, reserve_free, reserve_from
from corgi.server.processes import Machine
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long


def ports_in_a_row(count: int) -> Reservation:
    for _ in range(50):
        with reserve_free(1) as first, suppress(CorgiError):
            return reserve_from(first.ports[0], count)
    raise AssertionError("no ports in a row are free")


@contextmanager
def server(log: Path, *flags: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", "corgi", "server", *flags, "--output", "json", "--stop-with-stdin"]
    with (
        log.open("a") as file,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=file, text=True) as process,
    ):
        yield process


def ready(process: subprocess.Popen[str]) -> Any:
    assert process.stdout is not None
    return json.loads(process.stdout.readline())


def test_processes_are_started_again_replaced_and_stopped(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def command(*words: str) -> Any:
        assert main([*words, "--cluster", first, "-o", "json"]) == 0
        return json.loads(capsys.readouterr().out)

    with ports_in_a_row(3) as ports:
        first, second, third = (f"127.0.0.1:{port}" for port in ports.ports)
        log, counts = tmp_path / "log", ("--groups", "1", "--memory-groups", "0")
        own = ("--processes", "2", "--listen", first, "--data", str(tmp_path / "a"), "--label", "rack")
        with server(log, *own, *counts, "--bootstrap") as machine:
            one, two = ready(machine), ready(machine)
            assert (two["node"], two["native"], two["dir"]) == (2, second, str(tmp_path / "a" / "process-2"))
            os.kill(one["pid"], signal.SIGKILL)
            one = ready(machine)
            assert one["node"] == 1
            assert [(n["node"], n["label"]) for n in command("node", "list")] == [(1, "rack"), (2, "rack")]
            assert command("cluster", "replicas", "2") == {"replicas": 2}
            assert command("cluster", "plan", "--drain", "2")["groups"][0]["goal"] == [1]
            eventually_sync(lambda: command("cluster", "plan")["nodes"][1]["groups"])
            assert main(["cluster", "plan", "--drain", "2", "--cluster", first]) == 0
            shown = capsys.readouterr().out
            assert "peak traffic" in shown.lower()
            assert "node 2 is being drained" in shown

            word = command("node", "replace", "2")["token"]
            with server(log, "--join", first, "--token", word, "--listen", third, "--data", str(tmp_path / "b")) as new:
                assert ready(new)["node"] == 3
                eventually_sync(lambda: "node 2 was removed from the cluster" in log.read_text())
                eventually_sync(lambda: not command("cluster", "plan")["moves"])
                told = command("status")
                assert [(n["node"], n["label"]) for n in told["nodes"]] == [(1, "rack"), (3, "rack")]
                assert told["groups"][0]["replicas"] == [1, 3]
                command("node", "drain", "3", "--force")
                command("node", "remove", "3")
                assert new.wait(PATIENCE_S) == 0
            machine.terminate()
            assert machine.wait(PATIENCE_S) == 0
            assert not Path(f"/proc/{one['pid']}").exists()


def test_all_ports_count_up_and_the_first_process_is_the_member(tmp_path: Path) -> None:
    members = [
        {"node": n, "address": f"127.0.0.1:{n}00", "label": f"m{n}", "kafka": f"127.0.0.1:{n}10"} for n in (1, 2)
    ]
    ports = {"listen": "127.0.0.1:200", "kafka_listen": "127.0.0.1:210", "metrics_listen": "127.0.0.1:220"}
    machine = Machine({"node": 2, "data": str(tmp_path), "members": members, **ports}, 3, Entry(bootstrap=True))
    assert (machine.config(0).node, len(machine.config(0).members)) == (2, 2)
    last = machine.config(2)
    assert [getattr(last, key)[-3:] for key in ports] == ["202", "212", "222"]
    assert [(member.address, member.label) for member in last.members] == [("127.0.0.1:202", "m2")]


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (("--processes", "0"), "expected 1 to 64"),
        (("--processes", "2", "--rejoin"), "corgi node replace"),
        (("--processes", "2", "--listen", "127.0.0.1:65535", "--check-config"), "the port must be"),
        (("--join", "{own}", "--token", "w", "--node", "4"), "gets node from the cluster"),
        (("--join", "{own}", "--token", "w", "--log-level", "loud"), "--log-level = 'loud'"),
    ],
)
def test_invalid_setup_is_refused_before_anything_is_created(
    flags: tuple[str, ...], words: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with reserve_free(1) as ports:
        given = [flag.format(own=f"127.0.0.1:{ports.ports[0]}") for flag in flags]
        assert main(["server", "--data", str(tmp_path / "data"), *given]) == 2
    assert words in capsys.readouterr().err
    assert not (tmp_path / "data").exists()


@pytest.mark.campaign
def test_the_processes_of_a_secure_machine_share_its_certificate(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def command(*words: str) -> Any:
        assert main([*words, f"--profile={tmp_path / 'pki' / 'admin'}", "-o", "json"]) == 0
        return json.loads(capsys.readouterr().out)

    async def publish() -> int:
        async with corgi.connect(profile=tmp_path / "pki" / "admin") as mq:
            await mq.topics.create("orders", partitions=1, exist_ok=True)
            return (await mq.publish("orders", b"x")).offset

    async def log_in(password: str) -> str:
        """Use the recovered administrator, also with its password in the wrong field. Return a new token."""
        address, tls = f"127.0.0.1:{ports.ports[0]}", corgi.TLS(ca=tmp_path / "pki" / "admin" / "ca.crt")
        with pytest.raises(CorgiError, match="authentication-failed"):
            await corgi.connect(address, tls=tls, user=password, password="rescue")
        async with corgi.connect(address, tls=tls, user="rescue", password=password) as mq:
            assert (await mq.whoami()).admin
            return (await mq.tokens.create()).secret

    with ports_in_a_row(3) as ports:
        machine = ("--nodes", f"127.0.0.1:{ports.ports[0]}", "--kafka-port=0", "--metrics-port=0")
        assert main(["cluster", "init", *machine, f"--dir={tmp_path / 'pki'}"]) == 0
        capsys.readouterr()
        config = ("--config", str(tmp_path / "pki" / "127.0.0.1" / "corgi.toml"), "--data", str(tmp_path / "data"))
        flags = (*config, "--processes=3", "--groups=1", "--memory-groups=0", "--bootstrap-if-empty")
        for start in range(2):
            with server(tmp_path / "log", *flags) as parent:
                assert {ready(parent)["node"] for _ in range(3)} == {1, 2, 3}
                command("cluster", "replicas", "3")
                eventually_sync(lambda: not command("cluster", "plan")["moves"])
                assert asyncio.run(publish()) == start
                assert command("status")["groups"][0]["replicas"] == [1, 2, 3]
                if start:
                    third = (f"--cluster=127.0.0.1:{ports.ports[2]}", f"--data={tmp_path / 'data' / 'process-3'}")
                    password = command("user", "recover", "rescue", *third)["password"]
                    token = asyncio.run(log_in(password))
    assert not list((tmp_path / "data").rglob(RECOVERY_FILE))
    log = (tmp_path / "log").read_text()
    assert "login-failed" in log
    assert not any(secret in log for secret in (password, token, RECOVERY_PREFIX, "PRIVATE KEY"))
