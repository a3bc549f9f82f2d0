"""The broker CPU of a job against an older release, and of an idle cluster with 256 Paxos groups against one with 8.

    python benchmarks/fixed_costs.py corgi_mq-0.5.0-py3-none-any.whl

The argument is the old release's wheel, or the folder that contains its ``corgi`` package. Two clusters of three nodes
run at a time, and are measured in turns with the workloads of ``releases.py``. Each row shows the medians, and the
median and range of the rounds' ratios. It takes about two minutes.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.releases import RETURN_S, compare, idle, jobs, trickle, unpacked

from corgi.server.local import LocalCluster, LocalOptions

FEW_GROUPS = 8
MANY_GROUPS = 256
KEYS = 10_000
IDLE_S = 5.0  # the longest period of a node's routine work


def compare_jobs(folder: Path, release: Path, rounds: int, backlog: int) -> None:
    environment = {**os.environ, "PYTHONPATH": str(unpacked(release, folder / "release"))}
    with (
        LocalCluster(LocalOptions(folder / "old", environment=environment)) as old,
        LocalCluster(LocalOptions(folder / "new")) as new,
    ):
        time.sleep(RETURN_S)
        print(f"{'':<30} {'old':>8} {'new':>8}   new / old")
        compare(old, new, partial(trickle, seconds=2.5), rounds)
        compare(old, new, partial(jobs, count=backlog, keys=KEYS, way="run"), rounds)


def compare_idle(folder: Path, rounds: int) -> None:
    with (
        LocalCluster(LocalOptions(folder / "few", groups=FEW_GROUPS)) as few,
        LocalCluster(LocalOptions(folder / "many", groups=MANY_GROUPS)) as many,
    ):
        time.sleep(RETURN_S)
        print(f"{'Paxos groups':<30} {FEW_GROUPS:>8} {MANY_GROUPS:>8}   {MANY_GROUPS} / {FEW_GROUPS}")
        compare(few, many, partial(idle, seconds=IDLE_S), rounds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=Path, help="the wheel or source folder of the old release")
    parser.add_argument("--rounds", type=int, default=5, help="of each workload with jobs")
    parser.add_argument("--idle-rounds", type=int, default=3)
    parser.add_argument("--jobs", type=int, default=60_000, help="in the backlog")
    parser.add_argument("--only", choices=["jobs", "idle"])
    options = parser.parse_args()
    if not options.old.exists():
        parser.error(f"{options.old} does not exist")
    with tempfile.TemporaryDirectory(prefix="corgi-fixed-costs-") as folder:
        if options.only != "idle":
            compare_jobs(Path(folder), options.old.resolve(), options.rounds, options.jobs)
        if options.only != "jobs":
            compare_idle(Path(folder), options.idle_rounds)


if __name__ == "__main__":
    main()
