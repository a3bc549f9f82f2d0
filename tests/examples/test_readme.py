"""The README's job queue runs with its commands, and does what the text below it says."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from corgi.testing.plugin import RunningBroker
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
PROGRAM, COMMANDS = re.findall(r"^```\w+\n(.*?)^```$", README.partition("## Run a job queue")[2], re.M | re.S)[:2]


@pytest.mark.smoke("readme")
def test_readme_example_runs_twice_and_keeps_its_traces(corgi_embedded: RunningBroker, tmp_path: Path) -> None:
    (tmp_path / "kitchen.py").write_text(PROGRAM, encoding="utf-8")
    work, submit = (shlex.split(line, comments=True) for line in COMMANDS.splitlines())
    options = {"cwd": tmp_path, "env": {**os.environ, "CORGI_CLUSTER": corgi_embedded.servers}}
    with subprocess.Popen([sys.executable, "-m", *work], **options) as worker:
        try:
            for _ in range(2):
                output = subprocess.check_output([sys.executable, *submit[1:]], timeout=PATIENCE_S, **options)
                assert output == b"2 coffees, ready\n"
        finally:
            worker.terminate()
    assert worker.returncode == 0
    with corgi_embedded.connect_sync() as mq:
        assert len(mq.trace("kitchen.prepare")) == 2
        assert mq.topics.describe("kitchen.prepare").config["min_compaction_lag_ms"] == "3600000"


def test_example_is_short_and_the_tutorial_has_it() -> None:
    tutorial = (ROOT / "docs/getting-started/tutorial.md").read_text(encoding="utf-8")
    assert len(PROGRAM.splitlines()) <= 15
    lines = PROGRAM.partition("if __name__")[0].splitlines()
    assert [line for line in lines if line not in tutorial] == []
