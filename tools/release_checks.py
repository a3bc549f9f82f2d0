"""Run the checks that a release needs (RELEASING.md), and print which have passed.

A result belongs to a hash of the check's commands and of the files that it reads, so it holds for every commit with the
same inputs. Results are recorded in build/release-checks, with a log of each check. The same command continues after an
interruption or a failure. The exit code is 0 only if every selected check has passed on its current inputs.

`--save` copies the current results to a tracked file, so that they also hold in other checkouts.
"""

import argparse
import hashlib
import json
import os
import subprocess
import sys
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum, auto
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

from tools.lock import ROOT

FOLDER = "build/release-checks"
SAVED = "tools/release-checks.jsonl"  # no check reads it
INTERRUPTED = 130
LOG_TAIL_LINES = 20
POLL_S = 1.0
LOW_PRIORITY = ("nice", "-n", "10")

# Patterns of tracked files. A star also matches slashes.
MANUAL = ("docs/*", "*.md", "benchmarks/*.json")  # with the figures
TEST_MODULES = ("tests/test_*.py", "tests/*/test_*.py", "tests/real_kubernetes/*")  # no other test imports them
EVERYTHING = ("*",)
PRODUCT = ("src/*", "pyproject.toml", "requirements*.txt")
GUIDES = ("docs/guides/*", "docs/getting-started/*")


class Lane(Enum):
    """The checks of a lane run one after the other. Those that run alone come first, and then both others begin."""

    ALONE = auto()  # they keep both cores busy, and depend on real time
    WAITING = auto()  # they mostly wait for real processes
    COMPUTING = auto()  # they run in virtual time, so they can have a low priority


class Check(NamedTuple):
    """Shell commands that run at the same time, and must all succeed.

    The variable RESULTS names a folder in which they can resume an interrupted run on the same inputs.

    Attributes:
        minutes: The duration on two cores, if nothing runs beside it.
        lane: Which other checks may run at the same time.
        pages: The files in ``MANUAL`` that the commands read.
        tests: The ``TEST_MODULES`` that they run.
        code: The other files that they read.
        programs: A folder of Python programs that they run, which is not part of the repository.
    """

    name: str
    minutes: int
    commands: tuple[str, ...]
    lane: Lane = Lane.ALONE
    pages: tuple[str, ...] = ()
    tests: tuple[str, ...] = EVERYTHING
    code: tuple[str, ...] = EVERYTHING
    programs: str | None = None

    def reads(self, path: str) -> bool:
        if _matches(path, MANUAL):
            return _matches(path, self.pages)
        if _matches(path, TEST_MODULES):
            return _matches(path, self.tests)
        return path != SAVED and _matches(path, self.code)


class Result(NamedTuple):
    check: str
    inputs: str
    commit: str
    passed: bool
    seconds: int


def _model_seeds(first: int) -> str:
    return f'make model ARGS="--seed {first} --seeds {MODEL_SEEDS} --minutes inf"'


MODEL_SEEDS = 150  # in each of two processes
JOURNAL = "--journal=$RESULTS/journal --keep-passed"  # the folder already identifies the inputs
SIMULATOR = '.venv/bin/corgi sim --seed 1 --seeds 500 --jobs 2 --keep-going --journal "$RESULTS/seeds.jsonl"'
PAST_FAILURES = f'make campaign ARGS="-k formerly_failing_seed tests/sim tests/model {JOURNAL}"'
FAULTS_FOLDER = "../shared/faults"
FAULT_PROGRAMS = "apt-get install --yes --no-install-recommends faketime && .venv/bin/pip install psutil pyuwsgi"
FAULTS = f"{FAULT_PROGRAMS} && .venv/bin/python -m tools.fault_programs {FAULTS_FOLDER}"
FAULTS_CODE = (*PRODUCT, "tools/fault_programs.py")
CAMPAIGN_PROGRAMS = "make clients ARGS=keycloak && .venv/bin/pip install pycurl"
CAMPAIGN = f'{CAMPAIGN_PROGRAMS} && make campaign ARGS="-m campaign {JOURNAL}"'
EAGER = "make eager EAGER_LONG=tests/client"
CONTRACT = f'make contract ARGS="{JOURNAL}"'
CONTRACT_PAGE = "docs/guides/steering-jobs.md"
CONTAINER_PROGRAMS = "buildah podman crun debootstrap systemd-container iproute2"
CONTAINERS = f"apt-get install --yes --no-install-recommends {CONTAINER_PROGRAMS} && make containers"
KUBERNETES = "sh tools/install-kubernetes.sh .programs/kubernetes && make kubernetes"
KUBERNETES_PAGE = "docs/guides/operations/kubernetes.md"
LOWEST_PAGES = (*GUIDES, "docs/internals/protocol.md", "docs/reference/compatibility.md", "docs/reference/status.md")
# The checks "ci" and "kubernetes" install programs that later ones use.
CHECKS = (
    Check("ci", 60, (".ci/run",), pages=EVERYTHING),
    Check("campaign", 30, (CAMPAIGN,), pages=(*GUIDES, "README.md")),
    Check("eager", 10, (EAGER,), tests=("tests/client/*",)),
    Check("faults", 15, (FAULTS,), Lane.WAITING, tests=(), code=FAULTS_CODE, programs=FAULTS_FOLDER),
    Check("contract", 15, (CONTRACT,), Lane.WAITING, pages=(CONTRACT_PAGE,), tests=("tests/contract/*",)),
    Check("lowest", 5, ("make lowest",), Lane.WAITING, pages=LOWEST_PAGES),
    Check("kubernetes", 25, (KUBERNETES,), Lane.WAITING, pages=(KUBERNETES_PAGE,), tests=("tests/real_kubernetes/*",)),
    Check("containers", 15, (CONTAINERS,), Lane.WAITING, pages=GUIDES),
    Check("past-failures", 10, (PAST_FAILURES,), Lane.COMPUTING, tests=("tests/sim/*", "tests/model/*")),
    Check("model", 10, (_model_seeds(1), _model_seeds(1 + MODEL_SEEDS)), Lane.COMPUTING, tests=()),
    Check("simulator", 55, (SIMULATOR,), Lane.COMPUTING, tests=(), code=PRODUCT),
)


class Record:
    """The results of all runs in a checkout, as lines of JSON, and their meaning for its current commit."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.commit = _git(root, "rev-parse", "--short=8", "HEAD")
        self._tree = _git(root, "ls-tree", "-r", "-z", "HEAD").rstrip("\0").split("\0")  # "MODE TYPE HASH\tPATH"
        self._file = root / FOLDER / "outcomes.jsonl"
        saved, own = _read_results(root / SAVED), _read_results(self._file)
        self._results = [result for result in saved if result not in own] + own

    def inputs(self, check: Check) -> str:
        """Return the hash of a check's commands, and of the names, modes and contents of the files that it reads."""
        files = [entry for entry in self._tree if check.reads(entry.partition("\t")[2])]
        if check.programs is not None:
            programs = sorted((self.root / check.programs).glob("*.py"))
            files += [f"{program.name}\t{program.read_text(encoding='utf-8')}" for program in programs]
        return hashlib.blake2b("\0".join([*check.commands, *files]).encode(), digest_size=6).hexdigest()

    def folder(self, check: Check) -> Path:
        return self.root / FOLDER / f"{check.name}-{self.inputs(check)}"

    def add(self, check: Check, *, passed: bool, seconds: int) -> None:
        self._results.append(Result(check.name, self.inputs(check), self.commit, passed, seconds))
        with self._file.open("a", encoding="utf-8") as file:
            file.write(_line(self._results[-1]))

    def save(self, checks: Sequence[Check]) -> None:
        """Replace the tracked results with those of the current inputs, including failures."""
        lines = [_line(result) for check in checks for result in self._current_results(check)]
        (self.root / SAVED).write_text("".join(lines), encoding="utf-8")

    def has_passed(self, check: Check) -> bool:
        results = self._current_results(check)
        return bool(results) and results[-1].passed

    def describe(self, check: Check) -> str:
        current = self._current_results(check)
        results = current or [result for result in self._results if result.check == check.name]
        if not results:
            return f"not run; it takes about {check.minutes} min"
        result = results[-1]
        outcome = "passed" if result.passed else "FAILED"
        text = f"{outcome} on {result.commit} in {result.seconds / 60:.0f} min"
        if not current:
            text += ", but its inputs have changed"
        elif result.passed and not all(other.passed for other in current):
            text += "; it has also failed on the same inputs"
        return text

    def _current_results(self, check: Check) -> list[Result]:
        inputs = self.inputs(check)
        return [result for result in self._results if result.check == check.name and result.inputs == inputs]


class CheckoutError(Exception):
    """The checkout is not that of the commit for which results are recorded."""


def main(arguments: Sequence[str], root: Path = ROOT, checks: Sequence[Check] = CHECKS) -> int:
    options = _parse(arguments, [check.name for check in checks])
    record = Record(root)
    selected = [check for check in checks if check.name in options.checks or not options.checks]
    if options.save:
        record.save(checks)
    try:
        if not (options.status or options.save):
            due = [check for check in selected if not record.has_passed(check)]
            run_lanes(due, [Lane.ALONE], record)
            run_lanes(due, [Lane.WAITING, Lane.COMPUTING], record)
    except CheckoutError as error:
        print(f"error: {error}\nhint: commit or remove the changes, and run this command again", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("\nInterrupted. The same command continues.")
        return INTERRUPTED
    finally:
        print(f"\nThe checkout is at {record.commit}.")
        for check in checks:
            print(f"{check.name:14} {record.describe(check)}")
    return 0 if all(map(record.has_passed, selected)) else 1


def run_lanes(checks: Sequence[Check], lanes: Sequence[Lane], record: Record) -> None:
    """Run the checks of these lanes, and record the result of each that ends before an interruption."""
    queues = {lane: deque(check for check in checks if check.lane is lane) for lane in lanes}
    running: dict[Lane, Run] = {}
    try:
        while running or any(queues.values()):
            for lane, queue in queues.items():
                if queue and lane not in running:
                    running[lane] = Run(queue.popleft(), record)
            _pause([process for run in running.values() for process in run.unfinished()])
            for lane in [lane for lane, run in running.items() if not run.unfinished()]:
                running.pop(lane).finish()
    finally:
        for run in running.values():  # Ctrl-C has reached their commands too, which stop their servers
            run.wait()


class Run:
    """The running commands of one check."""

    def __init__(self, check: Check, record: Record) -> None:
        _check_unchanged(record)
        self._check = check
        self._record = record
        self._log = record.folder(check) / "log"
        self._log.parent.mkdir(parents=True, exist_ok=True)
        print(f"{check.name}: about {check.minutes} min, with the log {self._log.relative_to(record.root)}", flush=True)
        self._started_s = time.monotonic()
        self._processes = [self._start(command) for command in check.commands]

    def unfinished(self) -> list[subprocess.Popen[bytes]]:
        return [process for process in self._processes if process.poll() is None]

    def wait(self) -> list[int]:
        return [process.wait() for process in self._processes]

    def finish(self) -> None:
        """Record the result, unless the checkout has changed meanwhile."""
        _check_unchanged(self._record)
        passed = not any(self.wait())
        self._record.add(self._check, passed=passed, seconds=round(time.monotonic() - self._started_s))
        if not passed:
            lines = self._log.read_text(encoding="utf-8", errors="replace").splitlines()
            print(f"{self._check.name} has failed:", *lines[-LOG_TAIL_LINES:], sep="\n", flush=True)

    def _start(self, command: str) -> subprocess.Popen[bytes]:
        environment = os.environ | {"RESULTS": str(self._log.parent)}
        # The variables of the calling make, such as ARGS, would reach every target.
        for name in ("MAKEFLAGS", "MAKEOVERRIDES", "ARGS"):
            environment.pop(name, None)
        words = [*(LOW_PRIORITY if self._check.lane is Lane.COMPUTING else ()), "sh", "-c", command]
        with self._log.open("ab") as output:
            return subprocess.Popen(words, cwd=self._record.root, env=environment, stdout=output, stderr=output)


def _pause(processes: Sequence[subprocess.Popen[bytes]]) -> None:
    """Return when the first process has ended, or after ``POLL_S``, so that the others are polled too."""
    if processes:
        with suppress(subprocess.TimeoutExpired):
            processes[0].wait(POLL_S)


def _check_unchanged(record: Record) -> None:
    if changes := _git(record.root, "status", "--short"):
        raise CheckoutError(f"the checkout has changes:\n{changes}")
    if _git(record.root, "rev-parse", "--short=8", "HEAD") != record.commit:
        raise CheckoutError(f"the checkout has moved on from {record.commit}")


def _read_results(file: Path) -> list[Result]:
    lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
    return [Result(**json.loads(line)) for line in lines]


def _line(result: Result) -> str:
    return json.dumps(result._asdict()) + "\n"


def _matches(path: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(path, pattern) for pattern in patterns)


def _git(root: Path, *arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=True).stdout.rstrip()


def _parse(arguments: Sequence[str], names: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make release-checks ARGS=", description=__doc__)
    parser.add_argument("checks", nargs="*", metavar="CHECK", help=f"only these of {', '.join(names)}")
    parser.add_argument("--status", action="store_true", help="run nothing")
    parser.add_argument("--save", action="store_true", help=f"run nothing, and write the current results to {SAVED}")
    options = parser.parse_args(arguments)
    for name in options.checks:
        if name not in names:
            parser.error(f"there is no check {name!r}; choose from {', '.join(names)}")
    return options


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
