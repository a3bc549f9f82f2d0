"""Run the simulator and the model with fresh seeds for a fixed time, and add each seed that fails to its list.

The release checks run those lists. The exit code is 1 if a seed has failed, or if a search could not run.
"""

import argparse
import contextlib
import json
import os
import re
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO, NamedTuple

from tools.lock import ROOT

FIRST_SEED_MIN = 1_000_000  # the release checks run the lowest seeds anyway
SEEDS = 1_000_000  # more than any search reaches


class Search(NamedTuple):
    """A command that takes `--seed` and `--seeds`. ``failures`` turns its output into lines of ``seed_list``."""

    name: str
    arguments: tuple[str, ...]  # of Python
    failures: Callable[[str], Iterator[str]]
    seed_list: str


def simulator_failures(output: str) -> Iterator[str]:
    for line in re.findall(r'^\{"seed":.*\}$', output, re.MULTILINE):
        outcome = json.loads(line)
        if not outcome["ok"]:
            yield f"{outcome['seed']}+default  {outcome['violations'][0]['name']}"


def model_failures(output: str) -> Iterator[str]:
    for seed, rule in re.findall(r"^seed (\d+): (.*)$", output, re.MULTILINE):
        yield f"{seed}  {rule}"


SEARCHES = (
    Search(
        "simulator", ("-m", "corgi", "sim", "--keep-going", "-o", "json"), simulator_failures, "tests/sim/seeds.txt"
    ),
    Search("model", ("-m", "model", "--minutes", "inf", "--examples", "0"), model_failures, "tests/model/seeds.txt"),
)


def main(arguments: Sequence[str], root: Path = ROOT, searches: Sequence[Search] = SEARCHES) -> int:
    parser = argparse.ArgumentParser(prog="make seed-search ARGS=", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30.0)
    deadline = time.monotonic() + 60 * parser.parse_args(arguments).minutes
    first = FIRST_SEED_MIN + secrets.randbelow(2**31 - FIRST_SEED_MIN - SEEDS)
    print(f"The first seed is {first}.", flush=True)
    with contextlib.ExitStack() as stack:
        outputs = [stack.enter_context(tempfile.TemporaryFile("w+", errors="replace")) for _ in searches]
        processes = [stack.enter_context(_running(*pair, first, root)) for pair in zip(searches, outputs, strict=True)]
        with contextlib.suppress(subprocess.TimeoutExpired, KeyboardInterrupt):
            for process in processes:
                process.wait(deadline - time.monotonic())
        ended_early = [process.poll() is not None for process in processes]
        passed = [_record(*one, root) for one in zip(searches, outputs, ended_early, strict=True)]
    return 0 if all(passed) else 1


@contextlib.contextmanager
def _running(search: Search, output: IO[str], first: int, root: Path) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, *search.arguments, "--seed", str(first), "--seeds", str(SEEDS)]
    environment = os.environ | {"PYTHONHASHSEED": "1", "PYTHONPATH": str(root / "tests"), "PYTHONUNBUFFERED": "1"}
    with subprocess.Popen(command, env=environment, stdout=output, stderr=output, start_new_session=True) as process:
        try:
            yield process
        finally:
            process.kill()


def _record(search: Search, output: IO[str], ended_early: bool, root: Path) -> bool:
    """Append a search's failures to its list. Return whether it has used all its time without any."""
    text = os.pread(output.fileno(), os.fstat(output.fileno()).st_size, 0).decode(errors="replace")
    failures = list(search.failures(text))
    with (root / search.seed_list).open("a", encoding="utf-8") as file:
        file.writelines(f"{line}\n" for line in failures)
    print(f"{search.name}: {len(failures)} seeds failed, and were added to {search.seed_list}", *failures, sep="\n")
    if ended_early:
        print(f"error: the {search.name} ended before its time:\n{text[-2000:]}", file=sys.stderr)
    return not failures and not ended_early


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
