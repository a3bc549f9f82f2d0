"""A deliberately broken node for ``corgi chaos``, whose quorum is one vote too small.

With the arguments "run FOLDER", it performs a short chaos run on such nodes and prints the names of the failed checks.
"""

import asyncio
import json
import sys
from pathlib import Path

from corgi.lab.chaos.conductor import ChaosOptions, run_chaos
from corgi.lab.chaos.node_process import main
from corgi.lab.sim.mutants import MUTANTS


def run(folder: Path) -> list[str]:
    options = ChaosOptions(folder, 3, seconds=2, faults=("isolate",), partitions=4, patience_s=2, program="mutant_node")
    return [verdict.name for verdict in asyncio.run(run_chaos(options)).verdicts if not verdict.good]


if __name__ == "__main__":
    if sys.argv[1] == "run":
        sys.stdout.write(json.dumps(run(Path(sys.argv[2]))))
    else:
        with MUTANTS["quorum-minus-one"].in_force():
            sys.exit(main(sys.argv[1:]))
