"""The nodes' CPU time on other Python versions, divided by that on this one, in interleaved rounds.

The arguments are virtual environments with Corgi. The default is those that `make pythons` has created. The clients
always use this interpreter.
"""

from __future__ import annotations

import argparse
import asyncio
import platform
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.brokers.report import aligned, ratio
from benchmarks.brokers.turns import ROOT
from benchmarks.releases import RETURN_S, jobs, publish

from corgi.server.local import LocalCluster, LocalOptions


async def costs(cluster: LocalCluster) -> list[float]:
    figures = await publish(cluster, 400, queues=True) | await jobs(cluster, 20_000, 10_000, "run")
    return [value for name, value in figures.items() if "CPU" in name]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("environments", nargs="*", type=Path, default=sorted(ROOT.glob("build/venv-3.*")))
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    if not options.environments:
        parser.error("name a virtual environment, or run make pythons first")
    pythons = [sys.executable, *(str(folder.absolute() / "bin" / "python") for folder in options.environments)]
    with ExitStack() as stack:
        folder, clusters = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corgi-pythons-"))), []
        for number, python in enumerate(pythons):
            with patch.object(sys, "executable", python):
                clusters.append(stack.enter_context(LocalCluster(LocalOptions(folder / str(number)))))
        time.sleep(RETURN_S)
        rounds = [[asyncio.run(costs(cluster)) for cluster in clusters] for _ in range(options.rounds)]
    rows = [[f"CPU time ÷ that on {platform.python_version()}", "One publish", "A job of a backlog"]]
    for number, python in enumerate(pythons[1:], 1):
        cells = [ratio(*([one[who][what] for one in rounds] for who in (number, 0))) for what in (0, 1)]
        rows.append([subprocess.check_output([python, "--version"], text=True).strip(), *cells])
    print(aligned(rows))


if __name__ == "__main__":
    main()
