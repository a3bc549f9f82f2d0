"""A node's longest event loop iteration, with ten times the usual number of topics, partitions, groups and producers.

    python benchmarks/turns.py [--size 10000] [topics] [partitions] [groups] [producers]

It runs a complete node, with its log and snapshots in memory and no sockets. An iteration handles one event (a request,
a disk completion or a timer) and flushes, and blocks all other work until it ends. Figures are the thread's CPU time,
excluding garbage collection.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests"))

from large_worlds import WORLDS
from whole_node import WholeNode


def main() -> None:
    parser = argparse.ArgumentParser(description="The longest iteration of a node's event loop.")
    parser.add_argument("worlds", nargs="*", help=f"any of {', '.join(WORLDS)}; default: all")
    parser.add_argument("--size", type=int, default=10_000)
    chosen = parser.parse_args()
    for name, world in WORLDS.items():
        if chosen.worlds and not any(name.endswith(wanted) for wanted in chosen.worlds):
            continue
        node = WholeNode()
        for step, work in world(node, chosen.size):
            print(f"{name:16} {step:32} {node.measure(work):7.1f} ms", flush=True)


if __name__ == "__main__":
    main()
