"""A failover drill for a job service: python examples/standby/drill.py [--rate 1000] [--seconds 10] [--nodes 1]

Celery and SQS workers run jobs with delays, retries and a schedule, while `corgi mirror` keeps a standby. The whole
primary is killed, the standby is promoted, and the service continues there. It then moves back to a new cluster in a
planned promotion. Every job is accounted for: only those within the reported lag may be missing or repeated.
Install its requirements in the checkout: pip install ".[celery]" boto3
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

import corgi

HERE = Path(__file__).resolve().parent
CORGI = [sys.executable, "-m", "corgi"]
PATIENCE_S = 120.0
ACKNOWLEDGING_S = 5.0  # a worker notes a job as finished up to this long before its acknowledgement is stored
PROBES, TICKS = "probes", "ticks"
PHASE_JOBS = 10**7  # the jobs of each phase have numbers of their own


def wait_until(condition: Callable[[], object], pause_s: float = 0.1) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > deadline:
            sys.exit("The drill is stuck.")
        time.sleep(pause_s)


def kill(process: subprocess.Popen) -> None:
    """Kill a process that has a session of its own, with its children."""
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
    process.communicate()


class Region:
    """A cluster with its gateway, and the processes that use it."""

    def __init__(self, stack: ExitStack, folder: Path, name: str, nodes: int) -> None:
        self._stack = stack
        self._environment = dict(os.environ)
        ports = ["--port", "0", "--kafka-port", "0"]
        self._dev = self._start(*CORGI, "dev", "--dir", str(folder / name), "--nodes", str(nodes), *ports, "-o", "json")
        self.found = json.loads(self._dev.stdout.readline())
        self.address = self.found["native"]
        self.mq = stack.enter_context(corgi.connect_sync(self.address))
        self._environment |= {
            "DRILL_CLUSTER": self.address,
            "DRILL_GATEWAY": self.found["console"],
            "DRILL_JOURNAL": str(folder / "journal"),
        }
        self._workers: list[subprocess.Popen] = []
        self._producer: subprocess.Popen | None = None

    def _start(self, *command: str) -> subprocess.Popen:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        process = subprocess.Popen(command, cwd=HERE, env=self._environment, start_new_session=True, **pipes)
        self._stack.callback(kill, process)
        return process

    def follow(self, primary: Region) -> None:
        self._start(*CORGI, "mirror", "run", "--from", f"corgi://{primary.address}", "--cluster", self.address)

    def is_protecting(self, primary: Region) -> bool:
        following = {topic.name for topic in self.mq.mirrors() if topic.state == "following"}
        return following == {topic.name for topic in primary.mq.topics.list()}

    def promote(self, *options: str) -> bool:
        command = [*CORGI, "mirror", "promote", "--cluster", self.address, *options]
        return subprocess.run(command, check=False, timeout=PATIENCE_S).returncode == 0

    def start_workers(self) -> None:
        celery = ["-m", "celery", "-q", "-A", "service", "worker", "-P", "threads", "-c", "4", "--without-mingle"]
        self._workers = [self._start(sys.executable, *celery), self._start(sys.executable, "service.py", "work")]

    def start_producer(self, phase: int, rate: int) -> None:
        self._producer = self._start(sys.executable, "service.py", "produce", str(phase * PHASE_JOBS), str(rate))

    def stop_service(self) -> None:
        """Stop gracefully: the workers finish the jobs that they have begun."""
        self._workers[0].terminate()
        for process in filter(None, (self._producer, *self._workers)):
            process.communicate(timeout=PATIENCE_S)

    def destroy(self) -> None:
        for node in self.found["nodes"]:
            os.kill(node["pid"], signal.SIGKILL)
        for process in filter(None, (self._dev, self._producer, *self._workers)):
            kill(process)

    def is_idle(self) -> bool:
        groups = [group.name for group in self.mq.groups.list() if group.name != PROBES]
        return not (self.mq.timers.list().next or any(self.mq.groups.describe(name).lag for name in groups))

    def ticks(self) -> int:
        return self.mq.topics.offsets(TICKS)[0]


class Journal:
    """The times at which each job was accepted, and at which it finished."""

    def __init__(self, path: Path) -> None:
        self.accepted: dict[int, float] = {}
        self.finished: dict[int, list[float]] = defaultdict(list)
        for event, job, at in map(str.split, path.read_text(encoding="ascii").split("\n")[:-1]):
            if event == "accepted":
                self.accepted[int(job)] = float(at)
            else:
                self.finished[int(job)].append(float(at))

    def has_both_kinds(self, phase: int) -> bool:
        """Return whether the Celery worker and the SQS worker have each finished a job of this phase."""
        return len({job % PHASE_JOBS % 11 == 10 for job in self.finished if job // PHASE_JOBS == phase}) == 2


def measure_lags(primary: Region, standby: Region, seconds: float) -> tuple[list[float], list[float]]:
    """Publish and acknowledge single jobs. Return the sorted seconds until the standby had each, and its settlement."""
    messages, settlements = [], []

    def has_settled(offset: int) -> bool:
        with suppress(corgi.CorgiError):  # the consumer group has not been copied yet
            return any(unit.checkpoint > offset for unit in standby.mq.groups.describe(PROBES).units)
        return False

    until = time.monotonic() + seconds
    with primary.mq.receiver(PROBES, group=PROBES) as receiver:
        while time.monotonic() < until:
            offset, began = primary.mq.publish(PROBES, b"probe", key="probe").offset, time.monotonic()
            wait_until(lambda offset=offset: standby.mq.topics.offsets(PROBES)[0] > offset, 0.02)
            messages.append(time.monotonic() - began)
            receiver.receive(1, timeout=PATIENCE_S)[0].ack().result()
            began = time.monotonic()
            wait_until(lambda offset=offset: has_settled(offset), 0.02)
            settlements.append(time.monotonic() - began)
    return sorted(messages), sorted(settlements)


def fail_over(east: Region, west: Region, journal: Path, options: argparse.Namespace) -> float:
    """Run the service in the east, and lose it. Return the time up to which the standby reports to be complete."""
    east.mq.topics.create(PROBES, partitions=1, queues=True)
    east.mq.topics.create(TICKS, partitions=1)
    east.mq.schedules.put("tick", TICKS, b"tick", cron="*/10 * * * * *")
    west.follow(east)
    east.start_workers()
    east.start_producer(0, options.rate)
    wait_until(lambda: Journal(journal).has_both_kinds(0) and west.is_protecting(east), 0.5)
    before, began = len(Journal(journal).finished), time.monotonic()
    lags = measure_lags(east, west, options.seconds)
    rate = (len(Journal(journal).finished) - before) / (time.monotonic() - began)
    east.destroy()
    killed_at = time.time()
    print(f"The primary finished {rate:,.0f} jobs a second, and is now killed.")
    for name, its in zip(("messages", "settlements"), lags, strict=True):
        print(f"Lag of {name}: median {its[len(its) // 2]:.2f} s, p99 {its[len(its) * 99 // 100]:.2f} s of {len(its)}")
    time.sleep(4)
    complete_at = time.time() - max(topic.lag_s for topic in west.mq.mirrors())
    print(f"The standby reports to be complete up to {killed_at - complete_at:.1f} s before the loss.", flush=True)
    if not west.promote("--force"):
        sys.exit("The promotion failed.")
    return complete_at


def move_back(west: Region, east: Region, journal: Path, options: argparse.Namespace) -> None:
    """Run the service in the west, move it while jobs are pending, and finish those."""
    ticks = west.ticks()
    east.follow(west)
    west.start_workers()
    west.start_producer(1, options.rate)
    wait_until(lambda: Journal(journal).has_both_kinds(1) and east.is_protecting(west) and west.ticks() > ticks, 0.5)
    west.stop_service()
    if not east.promote():  # it freezes the west, where delayed jobs still become due
        sys.exit("The promotion failed.")
    west.destroy()
    ticks = east.ticks()
    east.start_workers()
    wait_until(lambda: east.is_idle() and east.ticks() > ticks, 0.5)


def account(journal: Journal, complete_at: float) -> bool:
    missing = [job for job in journal.accepted if job not in journal.finished]
    repeated = [job for job, times in journal.finished.items() if len(times) > 1]
    wrong = [job for job in missing if job >= PHASE_JOBS or journal.accepted[job] < complete_at]
    wrong += [job for job in repeated if job >= PHASE_JOBS or journal.finished[job][0] < complete_at - ACKNOWLEDGING_S]
    print(f"Of {len(journal.accepted):,} jobs, {len(missing):,} are missing and {len(repeated):,} ran twice.")
    print(f"{len(wrong)} of them are outside the reported lag. The schedule fired in all three clusters.")
    return not wrong


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rate", type=int, default=1000, help="jobs a second")
    parser.add_argument("--seconds", type=float, default=10.0, help="of load before the primary is killed")
    parser.add_argument("--nodes", type=int, default=1, help="of each cluster")
    options = parser.parse_args()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corgi-drill-")))
        journal = folder / "journal"
        journal.touch()
        east, west = (Region(stack, folder, name, options.nodes) for name in ("east", "west"))
        complete_at = fail_over(east, west, journal, options)
        move_back(west, Region(stack, folder, "new-east", options.nodes), journal, options)
        return 0 if account(Journal(journal), complete_at) else 1


if __name__ == "__main__":
    sys.exit(main())
