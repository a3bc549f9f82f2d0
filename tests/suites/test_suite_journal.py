"""A campaign in parts, on a sample suite."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from suites.journal import Journal, fingerprint

pytestmark = pytest.mark.long

TESTS = Path(__file__).resolve().parents[1]
SAMPLE = """
import os, pytest

@pytest.fixture
def resource():
    yield
    assert "BROKEN" not in os.environ

@pytest.mark.parametrize("number", range(3))
def test_plain(number): pass

def test_teardown(resource): pass

def test_program():
    if "BROKEN" in os.environ:
        pytest.skip("needs a program")
"""


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    (tmp_path / "pytest.ini").write_text("[pytest]\n")
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    return tmp_path


def run(checkout: Path, *arguments: str, **variables: str) -> tuple[int, str]:
    """Return the exit status and the output of one part."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
    environment = inherited | variables | {"PYTHONPATH": str(TESTS), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "suites.journal", "--journal=build/campaign", *arguments]
    done = subprocess.run(command, cwd=checkout, env=environment, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


def test_parts_continue_until_all_tests_have_passed(checkout: Path) -> None:
    status, output = run(checkout, "--minutes=0")
    assert status == pytest.ExitCode.INTERRUPTED
    assert "4 remain (4 not run)" in output

    status, output = run(checkout, BROKEN="1")
    assert status == pytest.ExitCode.TESTS_FAILED
    assert "2 remain (1 failed, 1 skipped)" in output

    status, output = run(checkout, "-k", "not teardown", BROKEN="1")
    assert status == pytest.ExitCode.INTERRUPTED
    assert "1 remain (1 skipped)" in output

    status, output = run(checkout)
    assert status == pytest.ExitCode.OK
    assert "2 passed, 3 deselected" in output
    assert "passed only after failing on the same code: test_sample.py::test_teardown" in output

    assert run(checkout)[0] == pytest.ExitCode.OK
    assert run(checkout, "-k", "misspelled")[0] == pytest.ExitCode.NO_TESTS_COLLECTED
    (checkout / "test_broken.py").write_text("import absent")
    assert run(checkout, "--keep-passed")[0] == pytest.ExitCode.INTERRUPTED


@pytest.mark.extended
def test_parallel_workers_stop_and_continue(checkout: Path) -> None:
    parallel = ("-p", "xdist", "-n", "2", "--dist", "worksteal")
    status, output = run(checkout, *parallel, "--minutes=0")
    assert status == pytest.ExitCode.INTERRUPTED
    assert re.search(r"[34] remain \([34] not run\)", output)
    for _ in range(2):
        status, output = run(checkout, *parallel)
        assert status == pytest.ExitCode.OK
        assert "5 of 5 selected tests have passed" in output
    assert len((checkout / "build/campaign/outcomes.jsonl").read_text().splitlines()) == 5


def test_journal_of_other_code_counts_only_on_request(checkout: Path) -> None:
    Journal(checkout / "build/campaign", "other", keep=False).add("test_sample.py::test_program", "passed", 0.0)
    _, output = run(checkout, "--keep-passed")
    assert "4 passed, 1 deselected" in output
    assert "1 of them passed on other code" in output

    _, output = run(checkout)
    assert "it is from other code" in output
    assert "5 passed" in output
    assert (checkout / "build/campaign.previous/outcomes.jsonl").exists()


def test_fingerprint_covers_sources_but_not_results(checkout: Path) -> None:
    before = fingerprint(checkout)
    for name in ("build", ".venv", "__pycache__"):
        (checkout / name).mkdir()
        (checkout / name / "result").write_text("")
    assert fingerprint(checkout) == before
    (checkout / "test_sample.py").write_text(SAMPLE.replace("3", "4"))
    assert fingerprint(checkout) != before


def test_incomplete_last_line_is_dropped(tmp_path: Path) -> None:
    journal = Journal(tmp_path, "code", keep=False)
    journal.add("first", "passed", 0.0)
    journal.file.write_text(journal.file.read_text() + '{"test": "sec')
    Journal(tmp_path, "code", keep=False).add("third", "passed", 0.0)
    assert list(Journal(tmp_path, "code", keep=False).passed()) == ["first", "third"]


OVERLAPS = """
import pathlib, time, pytest

@pytest.mark.parametrize("name", ["a", "b", pytest.param("alone", marks=pytest.mark.alone), "c", "d", "e"])
def test_overlap(name):
    own = pathlib.Path("build", f"{name}.runs")
    own.touch()
    time.sleep(0.3)
    running = {path.stem for path in own.parent.glob("*.runs")}
    own.unlink()
    assert "alone" not in running or running == {"alone"}
"""


def test_no_test_runs_beside_one_that_must_be_alone(checkout: Path) -> None:
    (checkout / "test_sample.py").write_text(OVERLAPS)
    status, output = run(checkout, "-p", "suites.alone", "-p", "xdist.plugin", "-n2")
    assert status == 0, output
