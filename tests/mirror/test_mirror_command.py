"""``corgi mirror`` as a process."""

import asyncio
import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import httpx
import pytest
from mirror_fixture import false_on_error, two_clusters

from corgi import CorgiError, MirroredTopic, connect
from corgi.cli.copies.mirror import SourceOptions, _overrides, _progress_bars, _rate, run_
from corgi.mirror.freezing import KAFKA
from corgi.server.ports import reserve_free
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


async def test_from_a_dry_run_to_the_promotion() -> None:
    async with two_clusters(native=False) as world:
        await world.source.topics.create("orders", partitions=2, retention_ms=604_800_000)
        await world.source.topics.create("other")
        await world.fill("orders", 3)
        await world.commit("billing", 2, "orders")

        async def corgi(*words: str) -> subprocess.CompletedProcess[str]:
            command = [sys.executable, "-m", "corgi", "mirror", *words, "--cluster", world.target_broker.servers]
            return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=PATIENCE_S)

        run = ("run", "--from", world.address, "--topics", "o.*", "--exclude", "other")
        dry = await corgi(*run, "--dry-run", "--set", "min.insync.replicas=3")
        for text in ("orders", "create", "retention_ms=604800000", "min.insync.replicas=3", "billing"):
            assert text in dry.stdout, dry.stderr
        assert await world.target.topics.list() == []

        reservation = reserve_free(1)
        metrics = f"127.0.0.1:{reservation.ports[0]}"
        running = asyncio.create_task(corgi(*run, "--rate", "1MB", "--metrics", metrics))
        try:
            await world.caught_up("orders")

            async def exported() -> bool:
                async with httpx.AsyncClient(trust_env=False, verify=False) as http:
                    text = (await http.get(f"http://{metrics}/metrics")).text
                return 'lag_messages{topic="orders"} 0.0' in text and "corgi_mirror_messages_total 3.0" in text

            await eventually(partial(false_on_error, exported))
            status = await corgi("status")
            assert status.stdout.splitlines()[1].split()[:3] == ["orders", world.address, "following"]
            promoted = await corgi("promote", "--quiet-for", "1ms", "--output", "json")
            nothing = {"missing": [], "frozen": [], "problems": []}
            assert json.loads(promoted.stdout) == {"topics": ["orders"], **nothing, "warnings": [KAFKA], "notes": []}
            assert (await corgi("compare")).returncode == 0
            await world.fill("orders", 1)
            assert (await corgi("compare")).returncode == 3
        finally:
            reservation.release()
            ended = await running
        assert (ended.returncode, ended.stderr.splitlines()[-1]) == (0, "all topics are promoted")


async def test_users_are_copied_on_request() -> None:
    password = "correct horse battery"
    async with (
        Broker(groups=1, admin_password=password) as source,
        Broker(groups=1, admin_password=password) as target,
        connect(source.servers, user="admin", password=password) as east,
        connect(target.servers, user="admin", password=password) as west,
    ):
        await east.users.add("shop", password=password)
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "corgi", "mirror", "run", "--users", "--cluster", target.servers),
            *("--from", f"corgi://{source.servers}", "--from-user", "admin"),
            env={**os.environ, "CORGI_USER": "admin", "CORGI_PASSWORD": password, "CORGI_FROM_PASSWORD": password},
        )

        async def copied() -> bool:
            assert process.returncode is None
            return "shop" in [user.name for user in await west.users.list()]

        try:
            await eventually(copied)
        finally:
            process.terminate()
            await process.wait()


def test_users_of_kafka_are_refused() -> None:
    with pytest.raises(CorgiError, match="--users cannot copy from the Kafka cluster"):
        run_(from_="127.0.0.1:1", users=True, cluster="127.0.0.1:1")


@pytest.mark.parametrize(("text", "rate"), [(None, 0), ("500", 500), ("50MB", 50_000_000), ("1.5 KiB/s", 1536)])
def test_rates(text: str | None, rate: int) -> None:
    assert _rate(text) == rate


@pytest.mark.parametrize("text", ["", "0", "fast", "-1MB", "1TB"])
def test_an_invalid_rate_is_refused(text: str) -> None:
    with pytest.raises(CorgiError, match="--rate 50MB"):
        _rate(text)


def test_overrides() -> None:
    assert _overrides(["a=1", "b="]) == {"a": "1", "b": ""}
    with pytest.raises(CorgiError, match="KEY=VALUE"):
        _overrides(["=1"])


def test_the_password_comes_from_a_variable_or_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(CorgiError, match="needs a password"):
        SourceOptions(from_user="ada").login()
    monkeypatch.setenv("CORGI_FROM_PASSWORD", "one")
    (tmp_path / "password").write_text("two\n", encoding="utf-8")
    logins = [SourceOptions(from_user="ada", from_password_file=file).login() for file in (None, tmp_path / "password")]
    assert [(login.password, login.tls) for login in logins] == [("one", None), ("two", None)]
    assert SourceOptions(from_ca="ca.pem").login().tls is not None


def test_progress_bars_are_drawn(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    with _progress_bars() as show:
        show([MirroredTopic("orders", "kafka:9092", "following", 1, copied=250, lag=750, lag_s=2)])
    assert "25%" in capsys.readouterr().err
