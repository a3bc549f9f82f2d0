"""`make release-checks`, with small commands in place of the checks, and a stand-in for git."""

import re
import shutil
from pathlib import Path

import pytest
from tools import lowest, release_checks
from tools.lock import ROOT
from tools.release_checks import Check, Lane

from waiting import PATIENCE_S

FIRST = "0000000a"
SECOND = "0000000b"
ANSWERS = {"status": "changes", "rev-parse": "commit", "ls-tree": "tree"}


class Checkout:
    """A folder whose files `commit`, `changes` and `tree` hold the answers of git."""

    def __init__(self, root: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.root = root
        self.output = ""
        self._capsys = capsys
        self.commands = {"one": ["true"], "two": ["true"]}
        self.reads = {"one": {}, "two": {"pages": ("docs/*",)}}
        self.files = {"src/node.py": "a", "tests/test_node.py": "a", "docs/guide.md": "a", "README.md": "a"}
        self.commit(FIRST)
        self.write("changes", "")

    def commit(self, name: str, changed: dict[str, str] | None = None) -> None:
        self.files |= changed or {}
        self.write("commit", name)
        self.write("tree", "".join(f"100644 blob {content}\t{path}\0" for path, content in self.files.items()))

    def write(self, name: str, text: str) -> None:
        (self.root / name).write_text(text)

    def git(self, _root: Path, command: str, *_options: str) -> str:
        return (self.root / ANSWERS[command]).read_text().rstrip()

    def run(self, *arguments: str) -> tuple[int, list[str]]:
        """Return the exit code, and the checks whose commands ran."""
        self.write("ran", "")
        checks = [
            Check(name, 1, tuple(f"echo {name} >> ran; {command}" for command in commands), **self.reads[name])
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
    checkout.commands["one"] = ["echo the reason; test -e repaired"]
    assert checkout.run() == (1, ["one", "two"])
    assert "the reason" in checkout.output
    assert re.search(f"one +FAILED on {FIRST}", checkout.output)
    assert re.search(f"two +passed on {FIRST}", checkout.output)

    checkout.write("repaired", "")
    assert checkout.run() == (0, ["one"])
    assert "it has also failed on the same inputs" in checkout.output
    assert checkout.run() == (0, [])


@pytest.mark.parametrize("commands", [["true", "false"], ["false", "true"]])
def test_every_command_of_a_check_must_succeed(checkout, commands):
    checkout.commands = {"one": commands}
    assert checkout.run() == (1, ["one", "one"])


@pytest.mark.parametrize(
    ("changed", "repeated"),
    [
        ("src/node.py", ["one", "two"]),
        ("src/new.py", ["one", "two"]),
        ("tests/test_node.py", ["one", "two"]),
        ("docs/guide.md", ["two"]),
        ("README.md", []),
        ("benchmarks/results.json", []),
    ],
)
def test_commit_repeats_only_the_checks_that_read_its_changes(checkout, changed, repeated):
    checkout.run()
    checkout.commit(SECOND, {changed: "b"})
    assert checkout.run("--status") == (1 if repeated else 0, [])
    assert checkout.output.count("but its inputs have changed") == len(repeated)
    assert checkout.run() == (0, repeated)


def test_check_of_the_product_outlives_a_changed_test(checkout):
    checkout.reads["one"] = {"code": release_checks.PRODUCT, "tests": ()}
    checkout.run()
    checkout.commit(SECOND, {"tests/test_node.py": "b"})
    assert checkout.run() == (0, ["two"])


@pytest.mark.parametrize(
    ("changed", "repeated"),
    [
        ("tests/sim/test_seeds.py", ["one", "two"]),
        ("tests/client/support.py", ["one", "two"]),
        ("tests/client/consume/test_groups.py", ["two"]),
    ],
)
def test_check_reads_its_own_test_modules_and_all_helpers(checkout, changed, repeated):
    checkout.reads["one"] = {"tests": ("tests/sim/*",)}
    checkout.run()
    checkout.commit(SECOND, {changed: "b"})
    assert checkout.run() == (0, repeated)


def test_saved_results_hold_in_another_checkout(checkout):
    (checkout.root / "tools").mkdir()
    checkout.commands["two"] = ["test -e repaired"]
    checkout.run()
    assert checkout.run("--save") == (1, [])
    checkout.commit(SECOND, {release_checks.SAVED: "a"})
    shutil.rmtree(checkout.root / release_checks.FOLDER)
    checkout.write("repaired", "")
    assert checkout.run() == (0, ["two"])
    assert "it has also failed on the same inputs" in checkout.output


def test_saving_drops_the_results_of_earlier_inputs(checkout):
    (checkout.root / "tools").mkdir()
    checkout.run()
    checkout.commit(SECOND, {"docs/guide.md": "b"})
    for _ in range(2):
        checkout.run("--save")
    [line] = (checkout.root / release_checks.SAVED).read_text().splitlines()
    assert '"one"' in line


def test_changed_command_runs_again(checkout):
    checkout.run()
    checkout.commands["one"] = [": other seeds"]
    assert checkout.run() == (0, ["one"])


@pytest.mark.parametrize("changed", ["first.py", "added.py"])
def test_changed_outside_program_runs_again(checkout, changed):
    checkout.reads["one"] = {"programs": "outside"}
    (checkout.root / "outside").mkdir()
    checkout.write("outside/first.py", "print(1)")
    checkout.run()
    assert checkout.run() == (0, [])
    checkout.write(f"outside/{changed}", "print(2)")
    assert checkout.run() == (0, ["one"])


def test_reverted_change_has_its_earlier_result(checkout):
    checkout.commands["one"] = [f"grep -q {FIRST} commit"]
    checkout.run()
    checkout.commit(SECOND, {"src/node.py": "b"})
    assert checkout.run() == (1, ["one", "two"])
    checkout.commit("0000000c", {"src/node.py": "a"})
    assert checkout.run() == (0, [])


def test_folder_for_resuming_belongs_to_the_inputs(checkout):
    checkout.commands = {"one": ['test -e "$RESULTS/half" || { touch "$RESULTS/half"; false; }']}
    assert checkout.run() == (1, ["one"])
    checkout.commit(SECOND, {"README.md": "b"})
    assert checkout.run() == (0, ["one"])
    checkout.commit("0000000c", {"src/node.py": "b"})
    assert checkout.run() == (1, ["one"])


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
    pause = release_checks._pause
    monkeypatch.setattr(release_checks, "POLL_S", 0.01)
    checkout.commands["two"] = ["touch begun; until test -e interrupted; do sleep 0.01; done"]

    def interrupt_second_check(processes):
        if not (checkout.root / "begun").exists():
            return pause(processes)
        checkout.write("interrupted", "")
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(release_checks, "_pause", interrupt_second_check)
        assert checkout.run() == (release_checks.INTERRUPTED, ["one", "two"])
    assert re.search(f"one +passed on {FIRST}", checkout.output)
    assert checkout.run() == (0, ["two"])


def test_waiting_and_computing_checks_overlap_after_the_others(checkout):
    def meeting(own, other):
        return [f"nice > {own}; timeout {PATIENCE_S} sh -c 'until test -s {other}; do sleep 0.01; done'"]

    checkout.commands = {"one": meeting("waits", "computes"), "two": meeting("computes", "waits"), "three": ["true"]}
    checkout.reads = {"one": {"lane": Lane.WAITING}, "two": {"lane": Lane.COMPUTING}, "three": {}}
    code, ran = checkout.run()
    assert (code, ran[0]) == (0, "three")
    waits, computes = [int((checkout.root / name).read_text()) for name in ("waits", "computes")]
    assert computes == min(waits + 10, 19)


def test_commands_get_no_arguments_of_make(checkout, monkeypatch):
    monkeypatch.setenv("ARGS", "--status")
    monkeypatch.setenv("MAKEFLAGS", "-- ARGS=--status")
    checkout.commands = {"one": ['test "$ARGS,$MAKEFLAGS" = , && test -d "$RESULTS"']}
    assert checkout.run() == (0, ["one"])


def test_checks_fit_in_three_hours():
    minutes = {lane: sum(check.minutes for check in release_checks.CHECKS if check.lane is lane) for lane in Lane}
    assert minutes[Lane.ALONE] + max(minutes[Lane.WAITING], minutes[Lane.COMPUTING]) <= 3 * 60


def test_checks_name_existing_targets():
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    commands = " ".join(command for check in release_checks.CHECKS for command in check.commands)
    assert set(re.findall(r"make ([a-z-]+)", commands)) <= set(targets)


def _test_modules(*paths: str) -> list[Path]:
    return [file for path in paths for file in ([ROOT / path] if path.endswith(".py") else (ROOT / path).rglob("*.py"))]


def _campaign_modules() -> list[Path]:
    marked = [path for path in _test_modules("tests") if "mark.campaign" in path.read_text(encoding="utf-8")]
    return [path for path in marked if path != Path(__file__)] + _test_modules("tests/installs")


@pytest.mark.parametrize(
    ("name", "modules"),
    [
        ("campaign", _campaign_modules),
        ("contract", lambda: _test_modules("tests/contract")),
        ("kubernetes", lambda: _test_modules("tests/real_kubernetes")),
        ("lowest", lambda: _test_modules(*lowest.TESTS)),
        ("model", lambda: _test_modules("tests/model")),
        ("past-failures", lambda: _test_modules("tests/sim/test_seeds.py")),
    ],
)
def test_check_declares_the_pages_that_its_tests_name(name, modules):
    [check] = [check for check in release_checks.CHECKS if check.name == name]
    sources = [path.read_text(encoding="utf-8").replace('" / "', "/") for path in modules()]
    pages = {page for source in sources for page in re.findall(r'"((?:docs/[\w/-]+|[A-Z]+)\.md)"', source)}
    assert not [page for page in pages if not check.reads(page)]
