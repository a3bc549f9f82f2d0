"""The choice of the suites that CI runs for a commit."""

import os
import subprocess
from pathlib import Path

import pytest
from tools.rotation import RECENT_S, ROOT, TEST_SUITES, History, choose, read_history, release_suites

from server.release_sources import RELEASES

START_S = 1_700_000_000


def running(history: History | None) -> list[str]:
    return [choice.suite.name for choice in choose(TEST_SUITES, history) if choice.runs]


def git(checkout: Path, *arguments: str, time_s: int = START_S) -> None:
    environment = os.environ | {"GIT_COMMITTER_DATE": f"{time_s} +0000", "GIT_CONFIG_GLOBAL": os.devnull}
    command = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com", *arguments]
    subprocess.run(command, cwd=checkout, env=environment, capture_output=True, check=True)


def commit(checkout: Path, name: str, time_s: int) -> None:
    (checkout / name).write_text(name)
    git(checkout, "add", name)
    git(checkout, "commit", "-m", name, time_s=time_s)


def test_consecutive_commits_run_each_suite_once() -> None:
    turns = [running(History(commits, frozenset())) for commits in range(len(TEST_SUITES))]
    assert turns == [[suite.name] for suite in TEST_SUITES]


@pytest.mark.parametrize("path", ["src/corgi/sim/run.py", "tests/sim/test_mutants.py"])
def test_changed_suite_runs_out_of_turn(path: str) -> None:
    assert running(History(0, frozenset({path, "src/corgi/client/corgi.py"}))) == ["benchmarks", "mutants"]


def test_everything_runs_without_a_history() -> None:
    assert running(None) == [suite.name for suite in TEST_SUITES]


def test_suites_name_existing_paths() -> None:
    paths = [path for suite in (*TEST_SUITES, *release_suites()) for path in (*suite.tests, *suite.subjects)]
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_first_and_latest_release_never_rotate() -> None:
    commits = [commit for commit, _ in RELEASES.values()]
    assert set(commits) - {suite.name for suite in release_suites()} == {commits[0], commits[-1]}


@pytest.mark.integration("git")
def test_changes_are_read_from_git(tmp_path: Path) -> None:
    git(tmp_path, "init")
    commit(tmp_path, "first", START_S)
    assert read_history(tmp_path, base=None) is None  # no commit is old enough to compare with

    commit(tmp_path, "old", START_S + 1)
    commit(tmp_path, "recent", START_S + RECENT_S)
    commit(tmp_path, "head", START_S + RECENT_S + 2)
    assert read_history(tmp_path, base=None) == History(4, frozenset({"recent", "head"}))
    assert read_history(tmp_path, base="HEAD~3") == History(4, frozenset({"old", "recent", "head"}))
    assert read_history(tmp_path, base="unknown") is None

    (tmp_path / "first").write_text("edited")
    (tmp_path / "new").touch()
    assert read_history(tmp_path, base="HEAD") == History(4, frozenset({"first", "new"}))
