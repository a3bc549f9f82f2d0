"""Short chaos runs with real processes: a clean run, and a run that is stopped early and has lost data."""

import asyncio
import errno
import json
import os
import subprocess
import sys
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any

import pytest

from corgi.cli.exit_codes import Exit
from corgi.cli.main import main
from corgi.client.corgi import connect
from corgi.lab.chaos import conductor, namespaces, switch_process
from corgi.lab.chaos.client_processes import AVAILABLE
from corgi.lab.chaos.cluster import ChaosCluster
from corgi.lab.chaos.conductor import ChaosOptions, run_chaos
from corgi.lab.chaos.drain import Drained, drain
from corgi.lab.chaos.health import wait_healthy
from effort import CAMPAIGN
from process_cluster import caught_up, patient_options
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def allow_for_a_shared_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other tests can stall the disk for seconds, so only a campaign applies the real limit of write gaps."""
    if not CAMPAIGN:
        monkeypatch.setattr(conductor, "PAUSE_MAX_S", PATIENCE_S)


@pytest.mark.extended
def test_run_passes_its_checks_and_writes_a_report(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = tmp_path / "run"
    words = ["chaos", "--seconds", "2", "--seed", "8", "--faults", "kill,scatter", "--partitions", "2"]
    words += ["--network", "proxies", "--rate", "15"]
    code = main([*words, "--dir", str(folder), "--output", "json"])
    out, err = capsys.readouterr()
    told = json.loads(out)
    assert code == Exit.OK, out + err
    assert told["ok"]
    assert told["seed"] == 8
    assert told["network"] == "proxies"
    assert {fault["kind"] for fault in told["faults"]} == {"kill", "scatter"}
    assert told["acknowledged"] > 100
    judged = {check["name"]: check["status"] for check in told["checks"]}
    looked_at = ("lost-write", "poll-skip", "early", "key-order", "exactly-once", "linearizability", "stuck")
    assert {judged[name] for name in looked_at} == {"clean"}
    assert {path.name for path in folder.iterdir()} >= {"history.jsonl", "report.json", "timeline.html"}
    assert not list((folder / "cluster").glob("node-*/wal"))
    page = (folder / "timeline.html").read_text(encoding="utf-8")
    assert "kill" in page
    assert "http" not in page.replace('xmlns="http', "")
    lines = map(json.loads, (folder / "history.jsonl").read_text().splitlines())
    assert any(
        line.get("topic") == AVAILABLE and (line.get("status"), line.get("offset")) == ("ok", -1) for line in lines
    )
    assert main(["check", str(folder / "history.jsonl")]) == Exit.OK
    assert main([*words, "--dir", str(folder)]) == Exit.USAGE
    assert "not an empty folder" in capsys.readouterr().err


@pytest.mark.extended
async def test_stopped_run_heals_and_reports_a_loss(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def forgetful(*arguments: Any) -> AsyncGenerator[Drained]:
        first = True
        async for part in drain(*arguments):
            yield Drained(part.partition, part.records[1:]) if first else part
            first = False

    monkeypatch.setattr(conductor, "drain", forgetful)
    stop = asyncio.Event()

    def told(text: str) -> None:
        if text.startswith("pause"):
            stop.set()

    options = ChaosOptions(tmp_path / "run", seed=1, seconds=60, faults=("pause",), partitions=2, rate=15.0)
    run = await run_chaos(options, told, stop)
    assert run.interrupted
    assert not run.ok
    assert [fault.kind for fault in run.history.faults] == ["pause"]
    found = {verdict.name for verdict in run.verdicts if not verdict.good}
    assert found == {"lost-write", "send-gap", "exactly-once"}


def test_generated_files_need_namespaces(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["chaos", "--cluster-init", "--network", "proxies", "--dir", str(tmp_path / "run")]) == Exit.USAGE
    assert "needs network namespaces" in capsys.readouterr().err
    assert not (tmp_path / "run").exists()


def test_the_spool_of_a_wiped_disk_is_drained_by_the_first_node(tmp_path: Path) -> None:
    async def spool() -> None:
        async with connect(cluster.native, publish_timeout=PATIENCE_S) as mq:
            await mq.topics.create("t", partitions=1, availability="available")
            await mq.publish("t", b"before")
            await wait_healthy(mq, 3, PATIENCE_S)
            await caught_up(mq, 3)  # a node spools only for topics that it knows
            cluster.kill(1)
            cluster.kill(2)
            assert (await mq.publish("t", b"spooled")).spooled_on == 3

    async def stored() -> list[bytes]:
        async with connect(cluster.native) as mq:
            await wait_healthy(mq, 3, PATIENCE_S)
            return [message.value async for message in mq.replay("t")]

    with ChaosCluster(patient_options(tmp_path, groups=1)) as cluster:
        asyncio.run(spool())
        cluster.kill(3)
        cluster.wipe(3)
        cluster.start_nodes(cluster.nodes)
        assert asyncio.run(stored()) == [b"before"]
        cluster.return_spools()
        assert asyncio.run(stored()) == [b"before", b"spooled"]


@pytest.mark.campaign
def test_undersized_quorum_is_detected(tmp_path: Path) -> None:
    """The leader keeps acknowledging writes while it is isolated, and those writes are lost afterwards."""
    here = Path(__file__).parent
    command = [sys.executable, str(here / "mutant_node.py"), "run", str(tmp_path / "run")]
    environment = os.environ | {"PYTHONPATH": str(here)}
    told = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=240, check=True)
    assert set(json.loads(told.stdout)) & {"lost-write", "inconsistent-offsets"}


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["--faults", "fire"], "'fire' is not a kind of fault"),
        (["--seconds", "0"], "seconds = 0"),
        (["--seconds", "5", "--minutes", "5"], "mutually exclusive"),
        (["--nodes", "10"], "nodes = 10"),
        (["--seed", "-1"], "--seed -1"),
        (["--rate", "0"], "rate = 0"),
        (["--network", "proxies", "--faults", "kill,lossy-links"], "lossy-links: proxies cannot lose packets"),
    ],
)
def test_invalid_options_are_refused(words: list[str], told: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["chaos", *words]) == Exit.USAGE
    err = capsys.readouterr().err
    assert told in err
    assert "hint:" in err


def test_without_namespaces_there_are_proxies_unless_namespaces_are_asked_for(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    def refused() -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(switch_process, "unshare", refused)
    assert switch_process.main([json.dumps({"ends": ["10.77.0.1"], "seed": 1})]) == 1
    told = json.loads(capfd.readouterr().out)
    assert "Operation not permitted" in told["error"]

    class Refused:
        greeting = told

        def __init__(self, *_: object) -> None:
            self.close = lambda: None

    monkeypatch.setattr(namespaces, "CommandProcess", Refused)
    with namespaces.chosen("auto", 3) as (network, reason):
        assert network is None
        assert "Operation not permitted" in reason
    with namespaces.chosen("proxies", 3) as (network, reason):
        assert (network, reason) == (None, "")
    assert main(["chaos", "--network", "namespaces"]) == Exit.USAGE
    err = capfd.readouterr().err
    assert "Operation not permitted" in err
    assert "hint: run as root" in err
