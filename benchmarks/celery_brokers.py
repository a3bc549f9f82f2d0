"""Celery on Corgi, Redis and RabbitMQ: drain rate and `delay()` latency in interleaved rounds, then Corgi's guarantees.

    python benchmarks/celery_brokers.py --install
    python benchmarks/celery_brokers.py --only eta --eta 1000000

Every broker is started on free loopback ports. Workers use the prefork pool with two processes, and store no results.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks import celery_load
from benchmarks.brokers.packages import Packages
from benchmarks.brokers.report import aligned, ratio, shown
from benchmarks.brokers.servers.rabbitmq import RabbitMQ

import corgi
from corgi.contrib import jobs
from corgi.contrib.celery import records
from corgi.server.local import LocalCluster, LocalOptions
from corgi.server.ports import reserve_free

PARTS = ("rates", "failover", "long", "kill", "eta")
MULTIPLIERS = (4, 64)
WAIT_S = 120.0
SINGLE_TASKS = 100
SINGLE_APART_S = 0.01
RABBITMQ = "RabbitMQ, quorum queue"
_numbers = itertools.count()


class Run:
    """A new queue on a broker, its workers, and the log of the tasks that they start."""

    def __init__(self, url: str, folder: Path, session_timeout_s: float = 10.0) -> None:
        self.queue = f"load{next(_numbers)}"
        self.app = celery_load.create(url, self.queue, session_timeout_s)
        self._log = folder / f"{self.queue}.log"
        self._log.touch()
        self._settings = {"URL": url, "QUEUE": self.queue, "LOG": str(self._log), "SESSION_S": str(session_timeout_s)}

    def send(self, number: int, seconds: float = 0.0, task: str = "note") -> None:
        self.app.tasks[task].delay(number, seconds)

    def fill(self, count: int) -> None:
        self.send(0)
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(self.send, range(1, count)))

    def started(self, count: int = 0) -> list[tuple[int, float]]:
        """Wait until this many tasks have started, or for WAIT_S. Return the number and start time of each."""
        deadline = time.monotonic() + WAIT_S
        while self._log.read_bytes().count(b"\n") < count and time.monotonic() < deadline:
            time.sleep(0.1)
        return [(int(number), float(at)) for number, at in map(str.split, self._log.read_text().splitlines())]

    @contextmanager
    def worker(self, multiplier: int = 4) -> Iterator[subprocess.Popen[bytes]]:
        command = [sys.executable, "-m", "celery", "-q", "-A", "celery_load", "worker", "-c", "2", "-l", "error"]
        command += ["--prefetch-multiplier", str(multiplier), "--without-mingle", "-n", f"w{next(_numbers)}@load"]
        settings = {f"LOAD_{name}": value for name, value in self._settings.items()} | {"PYTHONWARNINGS": "ignore"}
        folder = Path(__file__).parent
        with subprocess.Popen(command, cwd=folder, env=os.environ | settings, start_new_session=True) as process:
            try:
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)


def drain(run: Run, multiplier: int, count: int) -> tuple[float, float]:
    """Return the tasks per second of a backlog, and then the idle worker's p50 in ms from `delay()` to the start."""
    run.fill(count)
    with run.worker(multiplier):
        times, sent = sorted(at for _, at in run.started(count)), {}
        for number in range(count, count + SINGLE_TASKS):
            time.sleep(SINGLE_APART_S)
            sent[number] = time.monotonic()
            run.send(number)
        waits = [at - sent[number] for number, at in run.started(count + SINGLE_TASKS) if number in sent]
    return (len(times) - 1) / (times[-1] - times[0]), statistics.median(waits) * 1000


def delay_ms(run: Run, count: int = 300) -> float:
    times = []
    for number in range(count):
        start = time.perf_counter()
        run.send(number)
        times.append(time.perf_counter() - start)
    return statistics.median(times) * 1000


def rates(brokers: dict[str, tuple[str, str]], folder: Path, rounds: int, count: int) -> None:
    found: dict[tuple[str, object], list[float]] = defaultdict(list)
    for _, multiplier, (name, (url, _)) in itertools.product(range(rounds), MULTIPLIERS, brokers.items()):
        found[name, "delay"].append(delay_ms(Run(url, folder)))
        rate, start_ms = drain(Run(url, folder), multiplier, count)
        found[name, multiplier].append(rate)
        found[name, "start"].append(start_ms)
    keys = (*MULTIPLIERS, "delay", "start")
    rows = [["", *(f"tasks/s at {one}" for one in MULTIPLIERS), "delay() p50, ms", "start p50, ms", "a task is"]]
    for name, (_, durability) in brokers.items():
        rows.append([name, *(shown(statistics.median(found[name, key])) for key in keys), durability])
    if RABBITMQ in brokers:
        rows.append(["Corgi / RabbitMQ", *(ratio(found["Corgi", key], found[RABBITMQ, key]) for key in keys), ""])
    print(aligned(rows), flush=True)


def failover(run: Run, cluster: LocalCluster, count: int = 10_000) -> str:
    run.send(0, task="note_late")
    with corgi.connect_sync(cluster.native) as mq:
        leader = mq.topics.describe(f"celery.{run.queue}").partitions[0].leader
    with run.worker(), ThreadPoolExecutor(4) as pool:
        run.started(1)
        calls = [pool.submit(run.send, number, 0.0, "note_late") for number in range(1, count)]
        run.started(count // 4)
        cluster.kill(leader)
        raised = sum(call.exception() is not None for call in calls)
        run.started(count - raised)
        time.sleep(4)  # longer than a redelivery would take
        runs = Counter(number for number, _ in run.started())
    cluster.start_nodes([cluster.node(leader)])
    twice = sum(times > 1 for times in runs.values())
    return f"leader killed during {count:,} tasks: {count - len(runs)} lost, {twice} run twice, {raised} calls raised"


def long_task(run: Run, seconds: float = 8.0) -> str:
    run.send(0, seconds, "note_late")
    with run.worker(), run.worker():
        run.started(1)
        time.sleep(seconds + 1)
        timeout = celery_load.SESSION_TIMEOUT_S
        return f"a task of {seconds:g} s with a session timeout of {timeout:g} s: started {len(run.started())} time(s)"


def killed_worker(run: Run) -> str:
    run.send(0, WAIT_S, "note_late")
    with run.worker() as first:
        run.started(1)
        with run.worker():
            while len(run.app.control.ping(timeout=1, limit=2)) < 2:
                pass
            killed_at = time.monotonic()
            first.kill()
            return f"a worker killed with -9: its task restarted after {run.started(2)[1][1] - killed_at:.1f} s"


def eta_tasks(run: Run, cluster: LocalCluster, count: int) -> str:
    """Publish the tasks as the transport does, but concurrently, which `apply_async` cannot."""

    def resident_mib(pid: int) -> float:
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20

    async def publish() -> int:
        due, topic = datetime.now(UTC) + timedelta(days=1), f"celery.{run.queue}"

        async def some(first: int) -> None:
            for number in range(first, count, 500):
                headers = {"task": "note", "id": str(number), "eta": due.isoformat()}
                task = records.Envelope(b"[[%d],{},{}]" % number, "application/json", "utf-8", headers, {})
                await mq.publish(topic, task.body, headers=records.encode(task), deliver_at=due)

        async with corgi.connect(cluster.native) as mq:
            await asyncio.gather(*map(some, range(500)))
            return (await mq.timers.list(topic, limit=1)).total

    run.send(0)
    with run.worker() as worker:
        run.started(1)
        before = resident_mib(worker.pid)
        waiting = asyncio.run(publish())
        run.send(1)
        run.started(2)
        return (
            f"{waiting:,} ETA tasks: the worker had {before:.1f} MiB before, {resident_mib(worker.pid):.1f} MiB after"
        )


def start_redis(stack: ExitStack, folder: Path, *settings: str) -> str:
    folder.mkdir()
    reservation = reserve_free(1)
    stack.callback(reservation.release)
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(reservation.ports[0]), "--dir", str(folder)]
    process = stack.enter_context(subprocess.Popen([*command, *settings], stdout=subprocess.DEVNULL))
    stack.callback(process.kill)
    return f"redis://127.0.0.1:{reservation.ports[0]}"


def start_peers(stack: ExitStack, folder: Path, names: list[str], *, install: bool) -> dict[str, tuple[str, str]]:
    """Start the other brokers. Return the URL and the durability of each."""
    packages, found = Packages(folder / "packages"), {}
    if "redis" in names:
        if install:
            packages.install(["redis"])
            sys.path.append(str(packages.python))
            os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), sys.path[-1]]))
        if shutil.which("redis-server") is None or packages.missing_client("redis"):
            print("Redis is skipped: it needs redis-server, and --install for its client", file=sys.stderr)
        else:
            found["Redis, defaults"] = start_redis(stack, folder / "redis"), "in the memory of 1 node"
            url = start_redis(stack, folder / "redis-synced", "--appendonly", "yes", "--appendfsync", "always")
            found["Redis, appendfsync always"] = url, "synced on the disk of 1 node"
    if "rabbitmq" in names:
        if shutil.which("rabbitmq-server") is None:
            print("RabbitMQ is skipped: it needs rabbitmq-server", file=sys.stderr)
        else:
            rabbit = RabbitMQ(folder / "rabbitmq", packages, synced=True)
            stack.callback(rabbit.stop)
            rabbit.start()
            found[RABBITMQ] = f"amqp://127.0.0.1:{rabbit.ports[0]}", rabbit.acknowledged()
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--peers", nargs="*", choices=("redis", "rabbitmq"), default=["redis", "rabbitmq"])
    parser.add_argument("--install", action="store_true", help="fetch the Redis client into a temporary folder")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--tasks", type=int, default=2_000, help="the backlog of each drain")
    parser.add_argument("--eta", type=int, default=100_000, help="the number of delayed tasks")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="corgi-celery-") as name, ExitStack() as stack:
        folder = Path(name)
        cluster = LocalCluster(LocalOptions(folder / "corgi", log_level="error"))
        stack.callback(cluster.stop)
        cluster.start()
        stack.callback(jobs.close_clients)
        url = f"corgi://{cluster.native}"
        if "rates" in options.only:
            with ExitStack() as peers:
                others = start_peers(peers, folder, options.peers, install=options.install)
                rates(
                    {"Corgi": (url, "synced on the disks of 2 of 3"), **others}, folder, options.rounds, options.tasks
                )
        checks: dict[str, Callable[[], str]] = {
            "long": lambda: long_task(Run(url, folder, celery_load.SESSION_TIMEOUT_S)),
            "kill": lambda: killed_worker(Run(url, folder)),
            "failover": lambda: failover(Run(url, folder), cluster),
            "eta": lambda: eta_tasks(Run(url, folder), cluster, options.eta),
        }
        for part, check in checks.items():
            if part in options.only:
                print(check(), flush=True)


if __name__ == "__main__":
    main()
