"""Measuring the systems in turn. One server, one publisher and one worker are busy at a time."""

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from benchmarks.brokers.cluster import PeerError
from benchmarks.brokers.cpu import processor_s
from benchmarks.brokers.turns import ROOT
from benchmarks.job_systems import servers, tally
from benchmarks.job_systems.catalog import System
from benchmarks.job_systems.servers import Server, next_line

DRAIN_MAX_S = 300
SETTLE_S = 0.3  # for the last results and acknowledgements

Figures = dict[str, float]
Rounds = dict[str, dict[str, list[Figures]]]  # by system and server


def measure_all(
    systems: Sequence[System], count: int, seconds: float, packages: Path, report: Callable[[str], None]
) -> Rounds:
    """Take ``count`` rounds. Each has new servers, which are idle while another one is measured."""
    rounds: Rounds = {system.name: {server: [] for server in system.servers} for system in systems}
    for number in range(count):
        with contextlib.ExitStack() as stack:
            started = {
                name: stack.enter_context(servers.running(name, _new_folder(stack)))
                for name in {name for system in systems for name in system.servers}
            }
            for system in systems:
                for name in system.servers[:: -1 if number % 2 else 1]:
                    figures = measure(system, started[name], seconds, packages, _new_folder(stack))
                    rounds[system.name][name].append(figures)
                    report(f"{system.name} on {name}: {', '.join(f'{key} {one:.4g}' for key, one in figures.items())}")
    return rounds


def measure(system: System, server: Server, seconds: float, packages: Path, folder: Path) -> Figures:
    """Fill a new queue, drain it with one worker, and then call that worker. Raises PeerError."""
    paths = [str(system.folder(packages)), str(ROOT), os.environ.get("PYTHONPATH", "")]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, paths)), "C_FORCE_ROOT": "1"}
    queue = "q" + os.urandom(4).hex()

    def client(role: str) -> contextlib.AbstractContextManager[subprocess.Popen[str]]:
        arguments = [role, system.adapter, server.url, queue, str(seconds), str(folder)]
        words = [sys.executable, "-W", "ignore", "-m", "benchmarks.job_systems.client", *arguments]
        return servers.process(words, env=environment)

    with client("publish") as publisher:
        figures: Figures = next_line(publisher)
        before_s = processor_s(server.processes)
        figures |= next_line(publisher)
        enqueued_s = processor_s(server.processes)
    together = figures.pop("together")
    jobs = figures.pop("alone") + together
    with client("work") as worker:
        drained = _await_drain(folder, jobs, worker)
        cpu_s = (enqueued_s - before_s) / together + (processor_s(server.processes) - enqueued_s) / jobs
        figures |= {"job_rate": jobs / (drained.last_s - drained.first_s), "server_us": 1e6 * cpu_s}
        with client("call") as caller:
            return figures | dict(next_line(caller))


def _await_drain(folder: Path, jobs: float, worker: subprocess.Popen[str]) -> tally.Count:
    deadline = time.monotonic() + DRAIN_MAX_S
    while (handled := tally.total(folder).jobs) < jobs:
        if worker.poll() is not None or time.monotonic() > deadline:
            raise PeerError(f"the worker has handled only {handled} of {jobs:.0f} jobs")
        time.sleep(0.05)
    time.sleep(SETTLE_S)
    return tally.total(folder)


def _new_folder(stack: contextlib.ExitStack) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corgi-jobs-")))
