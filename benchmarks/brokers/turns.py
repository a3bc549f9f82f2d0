"""Schedules the measurements. Every client runs in each round, so that machine noise affects them all alike."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.brokers.cluster import Cluster, Way

ROOT = Path(__file__).resolve().parents[2]
SIZES = (100, 1024)
TURN_S = 120.0  # timeout in addition to the measured time
TOLD = 600  # characters of error output to show

Runs = Mapping[str, Sequence[float]]
Tell = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Plan:
    """``tests`` are throughput, latency and gap. ``minutes`` is the time limit; ``python`` holds installed clients."""

    tests: Sequence[str]
    rounds: int
    seconds: float
    minutes: float
    python: Path


class Turns:
    """Runs the rounds. ``tell`` receives progress and failures. A failed run only loses its own figures."""

    def __init__(self, clusters: Sequence[Cluster], plan: Plan, tell: Tell) -> None:
        self._clusters = clusters
        self._ways = [(cluster, way) for cluster in clusters for way in cluster.ways]
        self._plan = plan
        self._tell = tell
        self._wounded: set[Cluster] = set()
        self._runs: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))

    def take(self) -> Mapping[str, Runs]:
        """Run all rounds. Return each client's figures, in round order."""
        loads = [test for test in self._plan.tests if test != "gap"]
        for cluster, way in self._ways:
            for test in loads:  # warm up JIT compilers and caches
                self._tell(f"warming up: {way.name}, {test}")
                self._measure(cluster, way, test)
        began = time.monotonic()
        for number in range(self._plan.rounds):
            each_s = (time.monotonic() - began) / max(number, 1)
            if each_s * (number + 1) > 60 * self._plan.minutes:
                self._tell(f"no time for round {number + 1}")
                break
            self._round(number, loads)
        return self._runs

    def _round(self, number: int, loads: Sequence[str]) -> None:
        """Run one round. Each round starts with a different client."""
        first = number % len(self._ways)
        ways = [*self._ways[first:], *self._ways[:first]]
        for cluster in self._clusters:
            self._heal(cluster)
        for cluster, way in ways:
            for test in loads:
                self._turn(number, cluster, way, test)
        if "gap" in self._plan.tests:
            for cluster, way in ways:
                self._heal(cluster)
                self._turn(number, cluster, way, "gap")
                self._wounded.add(cluster)

    def _heal(self, cluster: Cluster) -> None:
        if cluster in self._wounded:
            cluster.restart()
            self._wounded.remove(cluster)

    def _turn(self, number: int, cluster: Cluster, way: Way, test: str) -> None:
        self._tell(f"round {number + 1}: {way.name}, {test}")
        for name, value in self._measure(cluster, way, test):
            self._runs[way.name][name].append(value)

    def _measure(self, cluster: Cluster, way: Way, test: str) -> list[tuple[str, float]]:
        told: list[tuple[str, float]] = []
        for size in SIZES if test == "throughput" else SIZES[:1]:
            task = {
                "client": way.client,
                "test": test,
                "addresses": cluster.addresses(way),
                "nodes": cluster.nodes(way),
                "seconds": self._plan.seconds,
                "size": size,
            }
            try:
                told += _run(task, self._plan).items()
            except subprocess.CalledProcessError as error:
                self._tell(f"{way.name}, {test}: failed\n{error.stderr[-TOLD:]}")
            except subprocess.TimeoutExpired as error:
                self._tell(f"{way.name}, {test}: did not end within {error.timeout:.0f} s")
        return told


def _run(task: Mapping[str, Any], plan: Plan) -> Mapping[str, float]:
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), str(plan.python)])}
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.brokers.worker", json.dumps(task)],
        capture_output=True,
        text=True,
        env=environment,
        timeout=TURN_S + 10 * plan.seconds,
        check=True,
        start_new_session=True,  # this process stops it, also on Ctrl-C
    )
    figures: Mapping[str, float] = json.loads(done.stdout.splitlines()[-1])
    return figures
