"""Schedules the measurements. Every client runs in each round, so that machine noise affects them all alike."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.brokers import bounds
from benchmarks.brokers.cluster import Cluster, PeerError, Way

from corgi.base.errors import CorgiError

ROOT = Path(__file__).resolve().parents[2]
SIZES = (100, 1024)
LOAD_SHARE = 0.75  # of the time limit, if rounds that kill a node follow
SINGLE_SHARE = 0.5  # of the publishing time, for jobs, and for tests with one message in flight
TURN_S = 60.0  # timeout in addition to the measured time
TOLD = 600  # characters of error output to show

Runs = Mapping[str, Sequence[float | None]]
Tell = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Plan:
    """``minutes`` is the time limit, counted from the monotonic time ``began``. ``python`` holds installed clients."""

    tests: Sequence[str]
    rounds: int
    seconds: float
    minutes: float
    python: Path
    began: float


class Turns:
    """Runs the rounds. ``tell`` receives progress and failures. A failed run only loses its own figures."""

    def __init__(self, clusters: Sequence[Cluster], plan: Plan, tell: Tell) -> None:
        self._clusters = clusters
        self._ways = [(cluster, way) for cluster in clusters for way in cluster.ways]
        self._plan = plan
        self._tell = tell
        self._wounded: set[Cluster] = set()
        self._runs: dict[str, dict[str, list[float | None]]] = defaultdict(lambda: defaultdict(list))

    def take(self) -> Mapping[str, Runs]:
        """Run all rounds. Return each client's figures in round order, with None for a run that failed.

        The rounds that kill a node come last, because a restarted node is cold and leads nothing.
        """
        plan = self._plan
        loads = [test for test in plan.tests if test != "gap"]
        kills = "gap" in plan.tests
        for cluster in self._clusters:
            for number in range(min(cluster.warm_ups, plan.rounds)):
                self._tell(f"warming up: {cluster.ways[0].name}, pass {number + 1}")
                for test in loads:
                    if way := next((way for way in cluster.ways if test in way.tests), None):
                        self._measure(cluster, way, test, warming_up=True)
        limit_s = 60 * plan.minutes
        if loads:
            for number in self._rounds(plan.rounds, plan.began + limit_s * (LOAD_SHARE if kills else 1)):
                self._record(bounds.NAME, number, bounds.measure(SIZES).items())
                for cluster, way in self._in_turn(number):
                    for test in loads:
                        self._turn(number, cluster, way, test)
        if kills:
            for number in self._rounds(plan.rounds, plan.began + limit_s):
                self._gap_round(number)
        return self._runs

    def _rounds(self, count: int, deadline: float) -> Iterator[int]:
        """Yield round numbers, but none after the first that would probably end after ``deadline``."""
        longest_s = 0.0
        for number in range(count):
            began = time.monotonic()
            if number and began + longest_s > deadline:
                self._tell(f"no time for round {number + 1}")
                return
            yield number
            longest_s = max(longest_s, time.monotonic() - began)

    def _in_turn(self, number: int) -> list[tuple[Cluster, Way]]:
        """Return the clients in the order of a round, which is reversed in every second one."""
        return self._ways[:: -1 if number % 2 else 1]

    def _gap_round(self, number: int) -> None:
        for cluster, way in self._in_turn(number):
            if "gap" not in way.tests:
                continue
            if cluster in self._wounded:
                try:
                    cluster.restart()
                except (PeerError, CorgiError, TimeoutError) as error:
                    self._tell(f"{way.name}: did not restart\n{error}")
                    continue
            self._wounded.add(cluster)
            self._turn(number, cluster, way, "gap")

    def _turn(self, number: int, cluster: Cluster, way: Way, test: str) -> None:
        if test in way.tests:
            self._tell(f"round {number + 1}: {way.name}, {test}")
            self._record(way.name, number, self._measure(cluster, way, test))

    def _record(self, client: str, number: int, figures: Iterable[tuple[str, float]]) -> None:
        for name, value in figures:
            values = self._runs[client][name]
            values += [*[None] * (number - len(values)), value]

    def _measure(self, cluster: Cluster, way: Way, test: str, *, warming_up: bool = False) -> list[tuple[str, float]]:
        told: list[tuple[str, float]] = []
        bulk = test == "throughput"
        for size in (SIZES[1:] if way.variant else SIZES) if bulk else SIZES[:1]:
            os.sync()  # or this run would wait for data that the previous broker left unsynced
            task = {
                "client": way.client,
                "test": test,
                "addresses": cluster.addresses(way),
                "nodes": cluster.nodes(way),
                "seconds": self._plan.seconds * (1 if bulk or test in ("history", "steady") else SINGLE_SHARE),
                "size": size,
                "folder": str(cluster.folder),
                "warming_up": warming_up,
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
        timeout=TURN_S + 100 * plan.seconds,
        check=True,
        start_new_session=True,  # this process stops it, also on Ctrl-C
    )
    figures: Mapping[str, float] = json.loads(done.stdout.splitlines()[-1])
    return figures
