"""The tutorial's blocks, run from top to bottom on the cluster that it describes, and then the second tutorial."""

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

import pytest

from process_cluster import ProcessCluster
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

ROOT = Path(__file__).resolve().parents[2]
TUTORIAL = ROOT / "docs/getting-started/tutorial.md"
BLOCK = re.compile(r"^(?P<skip><!-- not run -->\n)?```(?P<language>\w+)\n(?P<code>.*?)^```$", re.MULTILINE | re.DOTALL)
CONNECT = re.compile(r"\b(connect|connect_sync)\(\)")
PATIENT = f"connect_timeout={PATIENCE_S}, request_timeout={PATIENCE_S}, publish_timeout={PATIENCE_S}"
SIMPLE_COMMAND = re.compile(r"corgi [\w\s./%='-]+")
MODULE = re.compile(r"# (\w+\.py)\n")
STOP_JOBS_AT_EXIT = "trap 'kill $(jobs -p) 2> /dev/null || true' EXIT\n"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    with ProcessCluster(tmp_path / "cluster") as running:
        yield running


def blocks() -> list[re.Match[str]]:
    return list(BLOCK.finditer(TUTORIAL.read_text(encoding="utf-8")))


def commands_of(block: re.Match[str]) -> list[list[str]]:
    """Return the commands that run a block. Those that need no shell start faster, from the fork server."""
    if block["language"] == "python":
        return [[sys.executable, "-c", CONNECT.sub(rf"\1({PATIENT})", block["code"])]]
    lines = block["code"].splitlines()
    simple = list(takewhile(SIMPLE_COMMAND.fullmatch, lines))
    commands = [[sys.executable, "-m", *shlex.split(line)] for line in simple]
    if script := "\n".join(lines[len(simple) :]):
        commands.append(["bash", "-e", "-o", "pipefail", "-c", STOP_JOBS_AT_EXIT + script])
    return commands


def test_every_block_does_what_the_tutorial_says(cluster: ProcessCluster, tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    command = tmp_path / "bin" / "corgi"
    command.write_text(f'#!/bin/sh\nexec {sys.executable} -m corgi "$@"\n')
    command.chmod(0o755)
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    environment = {
        **os.environ,
        "PATH": f"{tmp_path / 'bin'}:{os.environ['PATH']}",
        "CORGI_CLUSTER": cluster.native,
    }
    for block in blocks():
        if module := MODULE.match(block["code"]):
            (tmp_path / module[1]).write_text(block["code"], encoding="utf-8")
    output = ""
    commands = [words for block in blocks() if not block["skip"] for words in commands_of(block)]
    for words in commands:
        if words[-1] == "status":  # it precedes the kill, and fails while a node lags
            cluster.wait_for_replication()
        done = subprocess.run(
            words, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False
        )
        assert done.returncode == 0, f"{words}\n{done.stdout}\n{done.stderr}"
        assert done.stderr.count("Traceback") == done.stderr.count("raised an exception in attempt")
        output += done.stdout + done.stderr
    assert [node.node for node in cluster.nodes if not node.pid], "nothing was killed"
    for expected in (
        "2 coffees, ready",
        "the soup took 2 attempts",
        "the unicorn is dead",
        "not on the menu",
        "attempt 1: ConnectionError: the database is restarting",
        "1 tea, ready",
        "the dessert is cancelled",
        "1 birthday cake",
        "published 27004 messages",
        "10000 bills",
        "published 1 message ",
        "degraded, exit code 3",
        "no-quorum (number 11)",
    ):
        assert expected in output
    assert (
        json.loads(next(line for line in output.splitlines() if line.startswith('{"topic": "flights"')))["offset"] == 0
    )

    shop = [sys.executable, "examples/shop/shop.py"]
    done = subprocess.run(
        shop, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=4 * PATIENCE_S, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert "exports: ['May: 100 invoices, 0 failed']" in done.stdout


def test_skipped_blocks_are_few_and_listed() -> None:
    skipped = [block["code"].strip() for block in blocks() if block["skip"]]
    install = "python3 -m venv ~/corgi && . ~/corgi/bin/activate\npip install ."
    assert skipped == [install, "corgi dev", "corgi bench failover --repeat 5"]
