"""`make seed-search`, with small programs in place of the simulator and the model."""

import json
import subprocess

import pytest
from tools import seed_search
from tools.lock import ROOT

from waiting import eventually_sync

PASSED = json.dumps({"seed": 7, "ok": True, "violations": []})
FAILED = json.dumps({"seed": 8, "ok": False, "violations": [{"name": "lost-write", "detail": "", "time_s": 1.0}]})
SUMMARY = json.dumps({"seeds": 2, "failed": [8]})


@pytest.fixture
def search(tmp_path, monkeypatch):
    """Return a function that runs the simulator's search on a program, whose time ends once it has printed."""
    printed = tmp_path / "printed"
    wait = subprocess.Popen.wait

    def wait_until_printed(process, timeout=None):
        if timeout is None:
            return wait(process)
        eventually_sync(lambda: printed.exists() or process.poll() is not None)
        raise subprocess.TimeoutExpired(process.args, timeout)

    def run(output, then=f"open({str(printed)!r}, 'w'); import signal; signal.pause()"):
        (tmp_path / "seeds.txt").write_text("1  an earlier failure\n")
        program = ("-c", f"print({output!r}); {then}")
        searches = [seed_search.SEARCHES[0]._replace(arguments=program, seed_list="seeds.txt")]
        code = seed_search.main([], tmp_path, searches)
        return code, (tmp_path / "seeds.txt").read_text().splitlines()[1:]

    monkeypatch.setattr(subprocess.Popen, "wait", wait_until_printed)
    return run


def test_search_without_a_failure_passes(search):
    assert search(PASSED) == (0, [])


def test_failed_seed_joins_the_list(search):
    assert search(f"{PASSED}\n{FAILED}\n{SUMMARY}") == (1, ["8+default  lost-write"])


def test_search_that_cannot_run_fails(search, capsys):
    assert search("", then="import absent_module") == (1, [])
    assert "absent_module" in capsys.readouterr().err


def test_incomplete_last_line_is_ignored():
    assert list(seed_search.simulator_failures(FAILED[:30])) == []


def test_failed_seed_of_the_model_is_listed_with_its_rule():
    output = "The first seed is 5.\nseed 6: a job does not start\n"
    assert list(seed_search.model_failures(output)) == ["6  a job does not start"]


@pytest.mark.parametrize("listed", [search.seed_list for search in seed_search.SEARCHES])
def test_list_ends_with_a_complete_line(listed):
    assert (ROOT / listed).read_text(encoding="utf-8").endswith("\n")
