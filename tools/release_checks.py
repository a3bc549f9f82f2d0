"""Run the checks that a release needs (RELEASING.md), and print which have passed on which commit.

Outcomes are recorded in build/release-checks, with a log of each check. The same command continues after an
interruption or a failure. The exit code is 0 only if every selected check has passed.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from tools.lock import ROOT

FOLDER = "build/release-checks"
INTERRUPTED = 130
LOG_TAIL_LINES = 20


class Check(NamedTuple):
    """Shell commands that run at the same time, and must all succeed.

    They get three variables. SEED is a number that depends on the commit, and RESULTS is the commit's folder.
    KEEP_PASSED is that option or empty, for a command with a journal of its own.
    """

    name: str
    minutes: int  # on two cores
    commands: tuple[str, ...]


class Result(NamedTuple):
    check: str
    commit: str
    passed: bool
    seconds: int


def _other_python(version: str) -> Check:
    find = f"python=$(sh tools/find-python.sh {version})"
    return Check(f"python{version}", 4, (f'{find} && make pythons PYTHONS="$python"',))


MODEL = 'make model ARGS="--minutes 30"'
SIMULATOR = '.venv/bin/corgi sim --seed "$SEED" --seeds 500 --jobs 2 --keep-going --journal "$RESULTS/seeds.jsonl"'
CAMPAIGN_PROGRAMS = "make clients ARGS=keycloak && .venv/bin/pip install pycurl"
CAMPAIGN = f'{CAMPAIGN_PROGRAMS} && make campaign ARGS="-m campaign $KEEP_PASSED"'
CONTRACT = 'make contract ARGS="--journal=build/contract $KEEP_PASSED"'
CONTAINERS = "apt-get install --yes --no-install-recommends systemd-container && make containers"
KUBERNETES = "sh tools/install-kubernetes.sh .programs/kubernetes && make kubernetes"
# The checks "ci" and "kubernetes" install programs that later ones use.
CHECKS = (
    Check("ci", 45, (".ci/run",)),
    Check("model", 31, (MODEL, MODEL)),
    Check("simulator", 60, (SIMULATOR,)),
    Check("campaign", 30, (CAMPAIGN,)),
    Check("contract", 15, (CONTRACT,)),
    Check("lowest", 5, ("make lowest",)),
    *map(_other_python, ("3.12", "3.13", "3.14", "3.15")),
    Check("kubernetes", 25, (KUBERNETES,)),
    Check("containers", 10, (CONTAINERS,)),
)


class Record:
    """The results of all runs in a checkout, as lines of JSON, and their meaning for its current commit."""

    def __init__(self, root: Path, *, keep_passed: bool) -> None:
        self.root = root
        self.keep_passed = keep_passed
        self.commit = _git(root, "rev-parse", "--short=8", "HEAD")
        self.folder = root / FOLDER / self.commit
        self._file = root / FOLDER / "results.jsonl"
        lines = self._file.read_text(encoding="utf-8").splitlines() if self._file.exists() else []
        self._results = [Result(**json.loads(line)) for line in lines]

    def add(self, result: Result) -> None:
        self._results.append(result)
        with self._file.open("a", encoding="utf-8") as file:
            print(json.dumps(result._asdict()), file=file)

    def has_passed(self, check: Check) -> bool:
        result = self._latest(check)
        if result is None or not result.passed:
            return False
        return self.keep_passed or result.commit == self.commit

    def describe(self, check: Check) -> str:
        result = self._latest(check)
        if result is None:
            return f"not run; it takes about {check.minutes} min"
        outcome = "passed" if result.passed else "FAILED"
        text = f"{outcome} on {result.commit} in {result.seconds / 60:.0f} min"
        if result.commit != self.commit:
            text += ", which is not this commit"
        if result.passed and any(not other.passed for other in self._results_of(check, result.commit)):
            text += "; it has also failed on that commit"
        return text

    def _latest(self, check: Check) -> Result | None:
        """Return the last result on the current commit, or else the last one on any."""
        results = self._results_of(check, self.commit)
        results = results or [result for result in self._results if result.check == check.name]
        return results[-1] if results else None

    def _results_of(self, check: Check, commit: str) -> list[Result]:
        return [result for result in self._results if result.check == check.name and result.commit == commit]


class CheckoutError(Exception):
    """The checkout is not that of the commit for which results are recorded."""


def main(arguments: Sequence[str], root: Path = ROOT, checks: Sequence[Check] = CHECKS) -> int:
    options = _parse(arguments, [check.name for check in checks])
    record = Record(root, keep_passed=options.keep_passed)
    selected = [check for check in checks if check.name in options.checks or not options.checks]
    try:
        for check in selected:
            if not options.status and not record.has_passed(check):
                run(check, record)
    except CheckoutError as error:
        print(f"error: {error}\nhint: commit or remove the changes, and run this command again", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("\nInterrupted. The same command continues.")
        return INTERRUPTED
    finally:
        print(f"\nThe checkout is at {record.commit}.")
        for check in checks:
            print(f"{check.name:12} {record.describe(check)}")
    return 0 if all(map(record.has_passed, selected)) else 1


def run(check: Check, record: Record) -> None:
    """Run a check and record its result, unless it is interrupted or the checkout changes meanwhile."""
    _check_unchanged(record)
    record.folder.mkdir(parents=True, exist_ok=True)
    log = record.folder / f"{check.name}.log"
    print(f"{check.name}: about {check.minutes} min, with the log {log.relative_to(record.root)}", flush=True)
    started_s = time.monotonic()
    passed = _run_commands(check.commands, record, log)
    _check_unchanged(record)
    record.add(Result(check.name, record.commit, passed, round(time.monotonic() - started_s)))
    if not passed:
        lines = log.read_text(encoding="utf-8", errors="replace").splitlines()
        print(*lines[-LOG_TAIL_LINES:], sep="\n", flush=True)


def _run_commands(commands: Sequence[str], record: Record, log: Path) -> bool:
    environment = os.environ | {
        "SEED": str(int(record.commit[:8], 16)),
        "RESULTS": str(record.folder),
        "KEEP_PASSED": "--keep-passed" if record.keep_passed else "",
    }
    # The variables of the calling make, such as ARGS, would reach every target.
    for name in ("MAKEFLAGS", "MAKEOVERRIDES", "ARGS"):
        environment.pop(name, None)
    with log.open("ab") as output:
        processes = [
            subprocess.Popen(["sh", "-c", command], cwd=record.root, env=environment, stdout=output, stderr=output)
            for command in commands
        ]
    try:
        codes = [process.wait() for process in processes]
    finally:
        for process in processes:  # Ctrl-C has reached them too, and they stop their servers
            process.wait()
    return not any(codes)


def _check_unchanged(record: Record) -> None:
    if changes := _git(record.root, "status", "--short"):
        raise CheckoutError(f"the checkout has changes:\n{changes}")
    if _git(record.root, "rev-parse", "--short=8", "HEAD") != record.commit:
        raise CheckoutError(f"the checkout has moved on from {record.commit}")


def _git(root: Path, *arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=True).stdout.rstrip()


def _parse(arguments: Sequence[str], names: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make release-checks ARGS=", description=__doc__)
    parser.add_argument("checks", nargs="*", metavar="CHECK", help=f"only these of {', '.join(names)}")
    parser.add_argument("--keep-passed", action="store_true", help="accept what has passed on another commit")
    parser.add_argument("--status", action="store_true", help="run nothing")
    options = parser.parse_args(arguments)
    for name in options.checks:
        if name not in names:
            parser.error(f"there is no check {name!r}; choose from {', '.join(names)}")
    return options


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
