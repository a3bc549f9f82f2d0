"""The rate of `corgi worker` with two processes against one, for handlers that compute for 100 ms.

    python benchmarks/worker_processes.py
    python benchmarks/worker_processes.py --only plain --rounds 1 --sleep

One node serves all runs, which alternate between one process and two. Each run publishes a backlog once its processes
are ready, and ends with the last job. `mq.run` keeps its defaults. The target is a ratio of 1.7, on two free cores.

The smaller share is the part of the jobs that the less busy of two processes has run. It shows a prefetch that leaves
one idle. With --sleep, the handlers take turns to sleep instead of computing, which tests that on a busy machine.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.brokers.report import aligned

import corgi

ROOT = Path(__file__).resolve().parents[1]
GROUP = "workers"
HANDLER_S = 0.100
SETTLE_S = 0.5  # for a run that has started to attach to its partitions
FUNCTIONS = {"async": "on_event_loop", "plain": "in_threads"}
COLUMNS = ("function", "one process, jobs/s", "two processes", "ratio", "lowest", "highest", "smaller share")
_processor = threading.Lock()


class Measurement(NamedTuple):
    rate: float
    smallest_share: float


def compute(_job: object) -> None:
    if os.environ["BENCHMARK_SLEEPS"]:
        with _processor:
            time.sleep(HANDLER_S)
    else:
        until = time.thread_time() + HANDLER_S
        while time.thread_time() < until:
            sum(range(10_000))
    os.write(sys.stdout.fileno(), b"%d\n" % os.getpid())


async def on_event_loop(mq: corgi.Corgi) -> None:
    await mq.run(compute, os.environ["BENCHMARK_TOPIC"], group=GROUP)


def in_threads(mq: corgi.sync.Corgi) -> None:
    mq.run(compute, os.environ["BENCHMARK_TOPIC"], group=GROUP)


def measure(mq: corgi.sync.Corgi, function: str, processes: int, jobs: int, *, sleeps: bool) -> Measurement:
    topic = mq.topics.create(f"jobs-{time.monotonic_ns()}", kind="jobs").name
    environment = os.environ | {"BENCHMARK_TOPIC": topic, "BENCHMARK_SLEEPS": "1" * sleeps}
    line = [sys.executable, "-m", "corgi", "worker", f"benchmarks.worker_processes:{function}"]
    line += ["--processes", str(processes), "--cluster", mq.servers]
    with subprocess.Popen(line, cwd=ROOT, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as worker:
        try:
            assert worker.stdout is not None
            started = (text for text in worker.stdout if b" run-started " in text)
            for _ in range(processes):
                next(started)
            time.sleep(SETTLE_S)
            began = time.monotonic()
            mq.publish_many(topic, [(f"key-{number}", b"") for number in range(jobs)]).raise_first()
            finished = (text for text in worker.stdout if text.strip().isdigit())
            by_process = Counter(next(finished) for _ in range(jobs))
            rate = jobs / (time.monotonic() - began)
        finally:
            worker.terminate()
            worker.communicate()
    return Measurement(rate, min(by_process.values()) / jobs if len(by_process) == processes else 0.0)


def compare(mq: corgi.sync.Corgi, name: str, arguments: argparse.Namespace) -> list[str]:
    runs: dict[int, list[Measurement]] = {1: [], 2: []}
    for number in range(arguments.rounds):
        for processes in (2, 1) if number % 2 else (1, 2):
            runs[processes].append(measure(mq, FUNCTIONS[name], processes, arguments.jobs, sleeps=arguments.sleep))
    rates = [statistics.median(run.rate for run in runs[processes]) for processes in (1, 2)]
    ratios = [two.rate / one.rate for one, two in zip(runs[1], runs[2], strict=True)]
    figures = (*rates, statistics.median(ratios), min(ratios), max(ratios))
    return [name, *[f"{figure:.2f}" for figure in figures], f"{min(run.smallest_share for run in runs[2]):.0%}"]


def main() -> None:
    from corgi.server.local import LocalCluster, LocalOptions  # the workers import this module too

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=FUNCTIONS, default=list(FUNCTIONS))
    parser.add_argument("--jobs", type=int, default=200, help="the number of jobs in each run")
    parser.add_argument("--rounds", type=int, default=3, help="the number of pairs of runs")
    parser.add_argument("--sleep", action="store_true", help="sleep instead of computing")
    arguments = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        LocalCluster(LocalOptions(Path(folder), nodes=1)) as cluster,
        corgi.connect_sync(cluster.native) as mq,
    ):
        print(aligned([list(COLUMNS), *[compare(mq, name, arguments) for name in arguments.only]]))


if __name__ == "__main__":
    main()
