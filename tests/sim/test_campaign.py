"""Simulation campaigns: reporting, journaling, resuming, parallel processes, and failure reports."""

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from corgi.base.errors import CorgiError
from corgi.cli.main import main
from corgi.lab.sim import campaign as module
from corgi.lab.sim.campaign import Campaign, SeedOutcome, Task
from corgi.lab.sim.mutants import MUTANTS
from corgi.lab.sim.report import explain
from corgi.lab.sim.run import Options, Result, run_seed
from corgi.lab.sim.world import World

pytestmark = pytest.mark.long

TASK = Task(Options())
SMALL = ("--nodes", "1", "--short", "--no-groups", "--no-transactions", "--no-classic", "--no-queues", "--no-sets")


def outcome_of(task: Task, seed: int) -> SeedOutcome:
    """Return a stub outcome without running the seed."""
    judged, excused = {name: 2 for name in task.checks if name != "early"}, {"early": {"wrong clocks": 1}}
    return SeedOutcome(
        seed, f"hash {seed}", 30.0, 1000, 3, {"takeovers": 2}, f"seed {seed}: ok", judged=judged, excused=excused
    )


@pytest.fixture
def runs(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Replace simulation runs with a stub, and record which seeds were run."""
    ran: list[int] = []

    def run(task: Task, seed: int) -> SeedOutcome:
        ran.append(seed)
        return outcome_of(task, seed)

    monkeypatch.setattr(module, "run_one", run)
    return ran


def seeds_of(journal: Path, seeds: range, task: Task = TASK) -> list[int]:
    with Campaign(task, journal=journal) as campaign:
        return [outcome.seed for outcome in campaign.outcomes(seeds)]


def test_interrupted_campaign_resumes(tmp_path: Path, runs: list[int]) -> None:
    journal = tmp_path / "night.jsonl"
    with Campaign(TASK, journal=journal) as campaign:
        for outcome in campaign.outcomes(range(10, 20)):
            if outcome.seed == 13:
                break
    assert seeds_of(journal, range(10, 20)) == list(range(10, 20))
    assert runs == list(range(10, 20)), "no seed runs twice"


def test_a_torn_last_line_is_cut_and_its_seed_runs_again(tmp_path: Path, runs: list[int]) -> None:
    journal = tmp_path / "night.jsonl"
    seeds_of(journal, range(5))
    journal.write_bytes(journal.read_bytes()[:-7])
    assert seeds_of(journal, range(6)) == [0, 1, 2, 3, 4, 5]
    assert runs == [0, 1, 2, 3, 4, 4, 5]
    assert len(journal.read_text().splitlines()) == 7


def test_a_file_of_other_options_or_other_code_is_refused(
    tmp_path: Path, runs: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = tmp_path / "night.jsonl"
    seeds_of(journal, range(2))
    with pytest.raises(CorgiError, match="other options"):
        seeds_of(journal, range(2), Task(Options(nodes=5)))
    monkeypatch.setattr(module, "code_fingerprint", lambda: "something else")
    with pytest.raises(CorgiError, match="other code"):
        seeds_of(journal, range(2))
    for text in ("what is this\n", "one line without an end", "two\nlines"):
        journal.write_text(text)
        with pytest.raises(CorgiError, match="not a campaign journal"):
            seeds_of(journal, range(2))
        assert journal.read_text() == text


def test_summary_adds_up_cases_from_the_journal(
    tmp_path: Path, runs: list[int], capsys: pytest.CaptureFixture[str]
) -> None:
    for seeds in ("2", "3"):
        assert main(["sim", "--seed", "1", "--seeds", seeds, "--journal", str(tmp_path / "j"), "-o", "json"]) == 0
    summary = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert summary["checks"]["agreement"] == {"judged": 6, "excused": 0, "exemptions": {}}
    assert summary["checks"]["early"] == {"judged": 0, "excused": 3, "exemptions": {"wrong clocks": 3}}
    assert summary["unjudged"] == []


def test_campaign_fails_if_a_check_judged_nothing(runs: list[int], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sim", "--seed", "1", "--seeds", str(module.CAMPAIGN_SEEDS_MIN)]) == 1
    words = capsys.readouterr()
    assert words.err.endswith("judged no case: early\n")
    assert ["early", "0", "500", "wrong", "clocks:", "500"] in [line.split() for line in words.out.splitlines()]


@pytest.mark.parametrize("flags", ["--seeds 499", "--short", "--no-queues", "--focus users", "--faults kill"])
def test_narrowed_run_may_leave_checks_idle(runs: list[int], flags: str) -> None:
    seeds = [] if "--seeds" in flags else ["--seeds", str(module.CAMPAIGN_SEEDS_MIN)]
    assert main(["sim", "--seed", "1", *seeds, *flags.split()]) == 0


@pytest.mark.extended
def test_parallel_seeds_give_the_same_results(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    words = ["sim", "--seed", "6", "--seeds", "2", *SMALL, "-o", "json"]
    assert main([*words, "--jobs", "2", "--journal", str(tmp_path / "j")]) == 0
    spread = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert main(words) == 0
    *alone, summary = (json.loads(line) for line in capsys.readouterr().out.splitlines())
    assert summary["coverage"] == spread["coverage"]
    kept = [msgspec.json.decode(line, type=SeedOutcome) for line in (tmp_path / "j").read_bytes().splitlines()[1:]]
    assert {one.seed: one.trace_hash for one in kept} == {one["seed"]: one["trace_hash"] for one in alone}


def test_processes_that_run_seeds_end_with_their_parent() -> None:
    words = [sys.executable, "-m", "corgi", "sim", "--seed", "1", "--seeds", "1000", "--jobs", "2", *SMALL]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen(words, env=environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as parent:
        assert parent.stdout is not None
        assert parent.stdout.readline().startswith(b"seed ")
        parent.kill()
        parent.stdout.read()  # returns when every process has closed the pipe


def test_hanging_run_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    def hang(task: Task, seed: int) -> SeedOutcome:
        while True:
            pass

    monkeypatch.setattr(module, "run_one", hang)
    monkeypatch.setattr(module, "SEED_WALL_S", 1)
    outcome = module._bounded(TASK, 7)
    assert [found.name for found in outcome.violations] == ["runaway"]
    assert "in hang" in outcome.report


def test_livelock_is_halted() -> None:
    world = World(1)

    def again() -> None:
        world.after(0.0, again)

    again()
    assert world.run(1.0, 1_000)
    assert world.now == 0.0


@pytest.fixture(scope="module")
def failed() -> Result:
    """A run that fails because its quorums are too small."""
    mutant = MUTANTS["quorum-minus-one"]
    with mutant.in_force():
        runs = (run_seed(seed, replace(mutant.options, nodes=5)) for seed in range(1, mutant.seeds + 1))
        return next(run for run in runs if [one.name for one in run.violations[:1]] == ["chosen-without-quorum"])


def test_failure_report_has_the_rule_the_slot_and_the_command(failed: Result) -> None:
    with MUTANTS["quorum-minus-one"].in_force():
        report = explain(failed, "quorum-minus-one")
    lines = report.splitlines()
    assert lines[0].startswith(f"seed {failed.seed}: chosen-without-quorum at ")
    assert (
        lines[-1] == f"repeat: corgi sim --seed {failed.seed}{failed.options.flags()} --mutant quorum-minus-one --trace"
    )
    titles = [line for line in lines if line.startswith("-- ")]
    assert titles[0] == "-- faults and restarts"
    assert titles[1].startswith("-- messages about group ")
    assert titles[-1] == "-- final state of the replicas"
    assert len(lines) < 200
    said = lines[lines.index(titles[1]) + 1 : lines.index(titles[2])]
    assert said
    assert all(f"group={failed.focus.group}, " in line for line in said)


def test_the_command_repeats_a_failure_and_traces_it(failed: Result, capsys: pytest.CaptureFixture[str]) -> None:
    flags = ["--seed", str(failed.seed), *failed.options.flags().split(), "--mutant", "quorum-minus-one", "--trace"]
    assert main(["sim", *flags]) == 1
    words = capsys.readouterr()
    assert f"seed {failed.seed}: chosen-without-quorum at " in words.out
    assert "enabled " in words.out.splitlines()[0], "the full transcript is printed first"
    assert words.err.endswith(f"failed: {failed.seed}\n")


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        (["--jobs", "0"], "--jobs 0"),
        (["--mutant", "no-such"], "quorum-minus-one"),
        (["--faults", "no-such"], "use one of kill"),
        (["--journal", "/nonexistent/file"], "--journal"),
    ],
)
def test_invalid_option_is_reported(words: list[str], hint: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sim", "--seed", "1", *words]) == 2
    assert hint in capsys.readouterr().err
