"""The simulator's CPU time per seed, compared with an older release in the same run.

    python benchmarks/simulator.py corgi_mq-0.2.0-py3-none-any.whl --seeds 40

One process of each release runs the same seeds, in turns. By default each release draws its own workloads, as in a
campaign. ``--common`` leaves out those that differ between the releases: queues, backups and shrunken limits. The
operations, chosen slots and faults show whether both releases did the same amount of work.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import zipfile
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

WORKER = """
import gc, json, sys, time
from corgi.sim.run import Options, run_seed

options = Options(**{name: False for name in sys.argv[1:] if name in Options.__dataclass_fields__})
gc.freeze()
for line in sys.stdin:
    began = time.process_time()
    result = run_seed(int(line), options)
    gc.collect()
    figures = {"CPU, s": time.process_time() - began, "virtual seconds": result.seconds, "events": result.events}
    figures |= {"operations": result.operations, "chosen slots": result.coverage["chosen_slots"]}
    print(json.dumps(figures | {"faults": result.faults, "failed": not result.ok}), flush=True)
"""
DIFFERENT = ("queues", "backups", "shrink")


def run(worker: subprocess.Popen[str], seed: int) -> dict[str, float]:
    assert worker.stdin is not None
    assert worker.stdout is not None
    print(seed, file=worker.stdin, flush=True)
    figures: dict[str, float] = json.loads(worker.stdout.readline() or sys.exit(f"seed {seed} ended its process"))
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=Path, help="the wheel of the old release")
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=40)
    parser.add_argument("--common", action="store_true", help="run only the workloads that are the same in both")
    options = parser.parse_args()
    if not zipfile.is_zipfile(options.old):
        parser.error(f"{options.old} is not a wheel")
    if options.seeds < 1:
        parser.error(f"--seeds {options.seeds}: expected at least 1")
    command = [sys.executable, "-c", WORKER, *(DIFFERENT if options.common else ())]
    totals: list[Counter[str]] = [Counter(), Counter()]
    ratios = []
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="corgi-simulator-"))
        stack.enter_context(zipfile.ZipFile(options.old)).extractall(folder)
        workers = [
            stack.enter_context(
                subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            )
            for environment in ({**os.environ, "PYTHONPATH": folder}, None)
        ]
        for seed in range(options.seed, options.seed + options.seeds):
            runs = [run(worker, seed) for worker in workers]
            ratios.append(runs[0]["CPU, s"] / runs[1]["CPU, s"])
            for total, figures in zip(totals, runs, strict=True):
                total.update(figures)
    old, new = totals
    print(f"{'per seed':<16} {'old':>10} {'new':>10}")
    for name in old:
        print(f"{name:<16} {old[name] / options.seeds:10.2f} {new[name] / options.seeds:10.2f}")
    ratios.sort()
    spread = f"median {ratios[len(ratios) // 2]:.2f}, {ratios[0]:.2f} to {ratios[-1]:.2f}"
    print(f"throughput, new / old: {old['CPU, s'] / new['CPU, s']:.2f} (single seeds: {spread})")


if __name__ == "__main__":
    main()
