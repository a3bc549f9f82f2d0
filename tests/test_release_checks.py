"""`make release-checks`, with small commands in place of the checks, and a stand-in for git."""

import re
import subprocess
from pathlib import Path

import pytest
from tools import release_checks
from tools.lock import ROOT
from tools.release_checks import Check

FIRST = "0000000a"
SECOND = "0000000b"


class Checkout:
    """A folder whose files `commit` and `changes` hold the answers of git."""

    def __init__(self, root: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.root = root
        self.output = ""
        self._capsys = capsys
        self.commands = {"one": ["true"], "two": ["true"]}
        self.write("commit", FIRST)
        self.write("changes", "")

    def write(self, name: str, text: str) -> None:
        (self.root / name).write_text(text)

    def git(self, _root: Path, command: str, *_options: str) -> str:
        return (self.root / ("changes" if command == "status" else "commit")).read_text().rstrip()

    def run(self, *arguments: str) -> tuple[int, list[str]]:
        """Return the exit code, and the checks whose commands ran."""
        self.write("ran", "")
        checks = [
            Check(name, 1, tuple(f"echo {name} >> ran; {command}" for command in commands))
            for name, commands in self.commands.items()
        ]
        code = release_checks.main(arguments, self.root, checks)
        self.output = "".join(self._capsys.readouterr())
        return code, (self.root / "ran").read_text().split()


@pytest.fixture
def checkout(tmp_path, capsys, monkeypatch):
    checkout = Checkout(tmp_path, capsys)
    monkeypatch.setattr(release_checks, "_git", checkout.git)
    return checkout


def test_second_run_repeats_only_failed_check(checkout):
    checkout.commands["one"] = ["echo the reason; false"]
    assert checkout.run() == (1, ["one", "two"])
    assert "the reason" in checkout.output
    assert re.search(f"one +FAILED on {FIRST}", checkout.output)
    assert re.search(f"two +passed on {FIRST}", checkout.output)

    checkout.commands["one"] = ["true"]
    assert checkout.run() == (0, ["one"])
    assert "it has also failed on that commit" in checkout.output
    assert checkout.run() == (0, [])


@pytest.mark.parametrize("commands", [["true", "false"], ["false", "true"]])
def test_every_command_of_a_check_must_succeed(checkout, commands):
    checkout.commands = {"one": commands}
    assert checkout.run() == (1, ["one", "one"])


def test_new_commit_needs_every_check_again(checkout):
    checkout.run()
    checkout.write("commit", SECOND)
    assert checkout.run("--status") == (1, [])
    assert f"passed on {FIRST} in 0 min, which is not this commit" in checkout.output
    assert checkout.run() == (0, ["one", "two"])


def test_keep_passed_repeats_only_failures_of_other_commits(checkout):
    checkout.commands["two"] = ['test "$KEEP_PASSED" = --keep-passed']
    assert checkout.run() == (1, ["one", "two"])
    checkout.write("commit", SECOND)
    assert checkout.run("--keep-passed") == (0, ["two"])
    assert re.search(f"one +passed on {FIRST}", checkout.output)


def test_keep_passed_does_not_hide_a_later_failure(checkout):
    checkout.run()
    checkout.write("commit", SECOND)
    checkout.commands["one"] = ["false"]
    checkout.run("one")
    assert checkout.run("--keep-passed", "--status") == (1, [])


def test_selected_checks_decide_the_exit_code(checkout):
    assert checkout.run("two") == (0, ["two"])
    assert re.search("one +not run", checkout.output)


def test_unknown_check_is_refused(checkout):
    with pytest.raises(SystemExit):
        checkout.run("three")


def test_uncommitted_changes_are_refused(checkout):
    checkout.write("changes", " M README.md")
    assert checkout.run() == (1, [])
    assert "README.md" in checkout.output


@pytest.mark.parametrize("change", ["echo M README.md > changes", f"echo {SECOND} > commit"])
def test_change_during_a_check_records_nothing(checkout, change):
    checkout.commands["one"] = [change]
    assert checkout.run() == (1, ["one"])
    assert re.search("one +not run", checkout.output)


def test_interrupted_check_runs_again(checkout, monkeypatch):
    wait = subprocess.Popen.wait
    waits = []

    def interrupt_second_wait(process):
        waits.append(process)
        if len(set(waits)) == 2 and waits.count(process) == 1:
            raise KeyboardInterrupt
        return wait(process)

    with monkeypatch.context() as patch:
        patch.setattr(subprocess.Popen, "wait", interrupt_second_wait)
        assert checkout.run() == (release_checks.INTERRUPTED, ["one", "two"])
    assert re.search(f"one +passed on {FIRST}", checkout.output)
    assert checkout.run() == (0, ["two"])


def test_commands_get_a_seed_and_no_arguments_of_make(checkout, monkeypatch):
    monkeypatch.setenv("ARGS", "--status")
    monkeypatch.setenv("MAKEFLAGS", "-- ARGS=--status")
    checkout.commands = {"one": ['test "$SEED,$ARGS,$MAKEFLAGS" = 10,, && test -d "$RESULTS"']}
    assert checkout.run() == (0, ["one"])


def test_checks_fit_in_four_hours():
    assert sum(check.minutes for check in release_checks.CHECKS) <= 4 * 60


def test_checks_name_existing_targets():
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    commands = " ".join(command for check in release_checks.CHECKS for command in check.commands)
    assert set(re.findall(r"make ([a-z-]+)", commands)) <= set(targets)
