"""Finds a seed that detects each simulator mutant, and records it for `tests/sim/test_mutants.py` to try first.

    python tools/mutant_seeds.py              # all mutants
    python tools/mutant_seeds.py job timer    # those whose name contains one of these words

Run it when a change to timing has altered the course of all seeds. A stale seed only makes the test slower. The tool
also checks that the seed passes without the mutant, and exits with 1 if it fails or if no seed detects the mutant.
"""

import json
import sys
from collections.abc import Sequence
from pathlib import Path

from corgi.lab.sim.mutants import MUTANTS, Mutant
from corgi.lab.sim.run import Result, run_seed

FILE = Path(__file__).resolve().parent.parent / "tests" / "sim" / "mutant_seeds.json"


def recorded() -> dict[str, int]:
    seeds: dict[str, int] = json.loads(FILE.read_text(encoding="utf-8"))
    return seeds


def caught_by(mutant: Mutant, first: int = 1) -> Result | None:
    """Return the first run that detects the mutant, trying the seed ``first`` before the others."""
    with mutant.in_force():
        for seed in dict.fromkeys((first, *range(1, mutant.seeds + 1))):
            result = run_seed(seed, mutant.options)
            if not result.ok:
                return result
    return None


def problem_of(mutant: Mutant, result: Result) -> str:
    """Return why the failed run does not prove that the mutant is detected, or ""."""
    if result.violations[0].name not in mutant.names:
        return f"an unexpected check reports it: {result.violations[0]}"
    control = run_seed(result.seed, mutant.options)
    return "" if control.ok else f"the seed also fails without the mutant: {control.violations[0]}"


def main(words: Sequence[str]) -> int:
    names = [name for name in MUTANTS if not words or any(word in name for word in words)]
    if not names:
        sys.exit(f"no mutant's name contains {' or '.join(words)}")
    failed = False
    for name in names:
        mutant = MUTANTS[name]
        result = caught_by(mutant, recorded().get(name, 1))
        if result is None:
            print(f"{name}: NOT DETECTED in {mutant.seeds} seeds", flush=True)
            failed = True
        elif problem := problem_of(mutant, result):
            print(f"{name}: seed {result.seed}, but {problem}", flush=True)
            failed = True
        else:
            print(f"{name}: seed {result.seed}", flush=True)
            seeds = {
                one: seed for one, seed in (recorded() | {name: result.seed}).items() if one in MUTANTS and seed > 1
            }
            FILE.write_text(json.dumps(seeds, indent=2, sort_keys=True) + "\n", encoding="utf-8")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
