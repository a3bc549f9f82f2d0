"""Schedules one run: for each workload, both clusters warm up and then take turns, so that noise affects both alike."""

import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from typing import Any

from benchmarks.brokers import bounds, warm_up
from benchmarks.brokers.cluster import TESTS, Cluster, PeerError, Way
from benchmarks.brokers.cpu import compiler_s, processor_s

from corgi.base.errors import CorgiError

ROOT = Path(__file__).resolve().parents[2]
SIZES = (100, 1024)
TURN_S = 60.0  # timeout in addition to the measured time
OVERTIME_S = 15.0  # a turn is stopped this long after the time limit
TOLD = 600  # characters of error output to show
SPARE_S = 5.0  # of a workload's time, for recorded rounds that are slower than the warm-up
CALM_CORES = 0.3  # both clusters together, before a turn starts
CALM_POLL_S = 0.2
CALM_POLLS = 8
WARM_UP_ROUNDS_MAX = 5  # for a broker without a JIT compiler. The others may use all the time that there is.

Figures = Mapping[str, float]
Runs = Mapping[str, Sequence[float | None]]
Tell = Callable[[str], None]
Client = tuple[Cluster, Way]


@dataclass(frozen=True, slots=True)
class Plan:
    """``minutes`` is the time limit, counted from the monotonic time ``began``. ``python`` holds installed clients.

    A broker with a JIT compiler first works for ``compile_minutes``, which are added to the limit.
    """

    tests: Sequence[str]
    rounds: int
    seconds: float
    minutes: float
    python: Path
    began: float
    compile_minutes: float = 0.0

    @property
    def deadline(self) -> float:
        return self.began + 60 * (self.minutes + self.compile_minutes)


class Turns:
    """Runs the rounds. ``tell`` receives progress and failures. A failed turn only loses its own figures.

    ``runs`` has each client's figures in round order, with None for a turn that failed. ``warm_ups`` has, by client and
    workload, the figures of the warm-up rounds, after ``compile_minutes``, and whether they settled.
    """

    def __init__(self, clients: Sequence[Client], plan: Plan, tell: Tell) -> None:
        self._clients = clients
        self._plan = plan
        self._tell = tell
        self._wounded: set[Cluster] = set()
        self._turn_s: dict[str, float] = {}  # by client, the duration of its last turn
        self.runs: dict[str, dict[str, list[float | None]]] = defaultdict(lambda: defaultdict(list))
        self.warm_ups: dict[str, dict[str, Any]] = defaultdict(dict)

    def take(self) -> Iterator[str]:
        """Measure the workloads in the order of TESTS, and yield the name of each when its figures are complete.

        Each gets its share of the remaining time, so the time that one does not need goes to the later ones.
        """
        tests = [test for test in TESTS if test in self._plan.tests and len(self._clients_of(test)) > 1]
        self._compile([test for test in tests if TESTS[test].repeats])
        for index, test in enumerate(tests):
            now = time.monotonic()
            share = TESTS[test].weight / sum(TESTS[later].weight for later in tests[index:])
            deadline = now + share * (self._plan.deadline - now)
            if deadline <= now:
                self._tell(f"no time for {test}")
                continue
            self._turn_s.clear()
            if test != "gap":
                for client in self._clients_of(test):
                    self._warm_up(client, test, deadline)
            self._interleave(test)
            yield test

    def _clients_of(self, test: str) -> list[Client]:
        return [(cluster, way) for cluster, way in self._clients if test in way.tests]

    def _compile(self, tests: Sequence[str]) -> None:
        """Let a broker with a JIT compiler run the workloads in turn. Its rates rise for many minutes."""
        until = time.monotonic() + 60 * self._plan.compile_minutes
        turns = [(client, test) for test in tests for client in self._clients_of(test) if client[0].compiles]
        for client, test in cycle(turns):
            if time.monotonic() >= until:
                return
            self._turn(client, test, "warm-up")

    def _warm_up(self, client: Client, test: str, deadline: float) -> None:
        """Repeat a workload until it settles, or until the recorded rounds need the rest of the time."""
        cluster, way = client
        gauge = TESTS[test].gauge
        rounds = [self._turn(client, test, "cold")]
        # Faster warm-up rounds cannot be compared with the cold round, which has the workload's own pace.
        first = int(TESTS[test].paced)
        while not warm_up.settled(rounds[first:], gauge):
            if not cluster.compiles and len(rounds) >= WARM_UP_ROUNDS_MAX:
                break
            turn_s = self._turn_s[way.name]
            round_s = sum(self._turn_s.get(other.name, turn_s) for _, other in self._clients_of(test))
            # Leave each client that warms up later at least as many rounds as this one has had.
            waiting = sum(other.name not in self._turn_s for _, other in self._clients_of(test))
            needed_s = (1 + waiting * (len(rounds) + 1)) * turn_s + self._plan.rounds * round_s
            if time.monotonic() + needed_s + SPARE_S > deadline:
                break
            rounds.append(self._turn(client, test, "warm-up"))
        self.warm_ups[way.name][test] = {"rounds": rounds, "settled": warm_up.settled(rounds[first:], gauge)}

    def _interleave(self, test: str) -> None:
        """Record the rounds, in an order that is reversed in every second one. They may shorten later warm-ups."""
        for number in range(self._plan.rounds):
            needed_s = sum(self._turn_s.values()) if number else 0.0
            if time.monotonic() + needed_s > self._plan.deadline:
                self._tell(f"no time for round {number + 1} of {test}")
                return
            if test == "throughput" and not number:
                self._record(bounds.NAME, number, bounds.measure(SIZES))
            for client in self._clients_of(test)[:: -1 if number % 2 else 1]:
                if test == "gap" and not self._heal():
                    continue
                figures = dict(self._turn(client, test, f"round {number + 1}"))
                for name in figures.keys() & {"neighbour", "compiling", "others"}:
                    figures[f"{test}.{name}"] = figures.pop(name)
                self._record(client[1].name, number, figures)

    def _heal(self) -> bool:
        """Restart the node that the last turn killed. Return whether all nodes serve."""
        for cluster in list(self._wounded):
            try:
                cluster.restart()
            except (PeerError, CorgiError, TimeoutError) as error:
                self._tell(f"{cluster.ways[0].name}: did not restart\n{error}")
                return False
            self._wounded.remove(cluster)
        return True

    def _record(self, client: str, number: int, figures: Figures) -> None:
        for name, value in figures.items():
            values = self.runs[client][name]
            values += [*[None] * (number - len(values)), value]

    def _turn(self, client: Client, test: str, phase: str) -> Figures:
        """Measure once, and report the result. Return no figures if that fails."""
        cluster, way = client
        began = time.monotonic()
        figures: Figures = {}
        try:
            figures = self._measure(client, test, warming_up=phase == "warm-up")
        except subprocess.CalledProcessError as error:
            self._tell(f"{way.name}, {test}: failed\n{error.stderr[-TOLD:]}")
        except subprocess.TimeoutExpired as error:
            self._tell(f"{way.name}, {test}: did not end within {error.timeout:.0f} s")
        except OSError as error:
            self._tell(f"{way.name}, {test}: cannot read the CPU time of a node, which may have ended: {error}")
        if test == "gap":
            self._wounded.add(cluster)
        self._turn_s[way.name] = time.monotonic() - began
        names = [name for name in (TESTS[test].gauge, "compiling", "neighbour") if name in figures]
        self._tell(f"{test}, {phase}: {way.name}: " + ", ".join(f"{name} {figures[name]:,.2f}" for name in names))
        return {name: float(f"{value:.4g}") for name, value in figures.items()}

    def _measure(self, client: Client, test: str, *, warming_up: bool) -> Figures:
        """Return the worker's figures, the cores that the other cluster used, and the JIT compiler's share of CPU."""
        cluster, way = client
        nodes = set(cluster.nodes(way).values())
        neighbours = {pid for other, its_way in self._clients for pid in other.nodes(its_way).values()} - nodes
        task = {
            "client": way.client,
            "test": test,
            "addresses": cluster.addresses(way),
            "nodes": cluster.nodes(way),
            "seconds": self._plan.seconds * TESTS[test].length,
            "size": TESTS[test].size,
            "folder": str(cluster.folder),
            "warming_up": warming_up,
        }
        wait_until_calm(nodes | neighbours)
        began = time.monotonic()
        timeout_s = min(TURN_S + 100 * self._plan.seconds, self._plan.deadline + OVERTIME_S - began)
        if test == "gap":
            return run_worker(task, timeout_s, self._plan.python)
        used_s, compiled_s, neighbours_s = processor_s(nodes), compiler_s(nodes), processor_s(neighbours)
        return {
            **run_worker(task, timeout_s, self._plan.python),
            "neighbour": (processor_s(neighbours) - neighbours_s) / (time.monotonic() - began),
            "compiling": max(0.0, compiler_s(nodes) - compiled_s) / (processor_s(nodes) - used_s),
        }


def wait_until_calm(nodes: set[int]) -> None:
    """Wait briefly for the aftermath of the last turn: unsynced data, the deletion of its topic, and compilation."""
    os.sync()
    for _ in range(CALM_POLLS):
        before = processor_s(nodes)
        time.sleep(CALM_POLL_S)
        if processor_s(nodes) - before < CALM_CORES * CALM_POLL_S:
            return


def run_worker(task: Mapping[str, Any], timeout_s: float, *paths: Path) -> Figures:
    """Run one ``worker.Task`` in a process of its own, which also imports from ``paths``."""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, (ROOT, *paths)))}
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.brokers.worker", json.dumps(task)],
        capture_output=True,
        text=True,
        env=environment,
        timeout=timeout_s,
        check=True,
        start_new_session=True,  # this process stops it, also on Ctrl-C
    )
    figures: Figures = json.loads(done.stdout.splitlines()[-1])
    return figures
