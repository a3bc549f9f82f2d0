"""The processes of the contract suite: one cluster, gateway and publisher, and the workers of every framework."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from apps.contract_terms import ATTEMPTS, PACKET_BYTES
from contract_drivers import Driver

import corgi
from corgi.contrib import jobs
from corgi.server.local import LocalOptions
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually_sync

APPS = Path(__file__).parent / "apps"
STEP_S = 2 * PATIENCE_S  # eight workers may be starting at once
LOG_LINES = 15


def pause(seconds: float) -> None:
    """Let time pass, for a fault that must last."""
    time.sleep(max(seconds, 0))


class Fleet:
    """Everything that a scenario acts on. The workers keep running from one scenario to the next.

    ``release`` is the folder of another release's package, which the workers, the publisher and the gateway then use.
    With ``one_address``, they are given only the address of the first leader. ``small_disk`` is a file system for the
    nodes, which then have small log segments.
    """

    def __init__(
        self,
        folder: Path,
        drivers: Sequence[Driver],
        stack: ExitStack,
        release: Path | None,
        *,
        one_address: bool = False,
        small_disk: Path | None = None,
    ) -> None:
        self.folder = folder
        self.failures: dict[str, str] = {}
        self._playing: list[Team] = []
        options = {"program": ("corgi.lab.chaos.node_process",)} if small_disk else {}
        # With one Paxos group, one node leads every queue, so that all frameworks share each fault.
        self.cluster = ProcessCluster((small_disk or folder) / "cluster", groups=1, kafka_port=0, **options)
        stack.callback(lambda: self.cluster.stop(grace_s=0))
        self.cluster.start()
        stack.callback(jobs.close_clients)
        self.configured = [self.cluster.node(self.leader())] if one_address else list(self.cluster.nodes)
        self._servers = ",".join(node.native for node in self.configured)
        path = os.pathsep.join([str(one) for one in (release, APPS, os.environ.get("PYTHONPATH")) if one])
        self.environment = os.environ | {"PYTHONPATH": path, "CONTRACT_URL": f"corgi://{self._servers}"}
        self.environment["CONTRACT_KAFKA"] = ",".join(node.kafka for node in self.configured)
        self._gateway_environment = self.environment if release else None  # None lets the fork server start it
        self._stack = stack
        self._gateway: subprocess.Popen[bytes] | None = None
        if any(driver.uses_gateway for driver in drivers):
            self._start_gateway("127.0.0.1:0")
        channels = [
            [stack.enter_context(end) for end in socket.socketpair(type=socket.SOCK_SEQPACKET)] for _ in drivers
        ]
        self.teams = [Team(self, driver, ours) for driver, (ours, _) in zip(drivers, channels, strict=True)]
        words = [
            word
            for driver, (_, theirs) in zip(drivers, channels, strict=True)
            for word in (str(theirs.fileno()), driver.application or f"contract_{driver.prefix}")
        ]
        descriptors = [theirs.fileno() for _, theirs in channels]
        self._spawn("contract_publisher", *words, env=self.environment, pass_fds=descriptors, stdin=subprocess.PIPE)
        for _, theirs in channels:
            theirs.close()
        for team in self.teams:
            stack.callback(team.kill_workers)

    @classmethod
    @contextmanager
    def running(
        cls, folder: Path, drivers: Sequence[Driver], release: Path | None = None, **options: Any
    ) -> Iterator[Fleet]:
        with ExitStack() as stack:
            yield cls(folder, drivers, stack, release, **options)

    def play(self, scenario: Callable[[Fleet], None]) -> dict[str, str]:
        """Run a scenario, and return a report for each framework that has failed it."""
        self.failures = {}
        self._playing = [team for team in self.teams if scenario.__name__ not in team.driver.exempt]
        for team in self._playing:
            team.begin(scenario.__name__)
        self.each(Team.prepare)
        scenario(self)
        for team in self.teams:
            if team.driver.name in self.failures:
                team.abandon()
        return self.failures

    def check(self, *scenarios: Callable[[Fleet], None]) -> None:
        """Run scenarios, print each framework's verdict, and fail the test if any has failed."""
        reports = []
        for scenario in scenarios:
            name, failures = scenario.__name__, self.play(scenario)
            verdicts = [f"{team.driver.name}={_verdict(team.driver, name, failures)}" for team in self.teams]
            print(f"\n{name:16}", *verdicts, end=" ")  # noqa: T201 - the matrix that make contract shows
            reports += [f"=== {driver} in {name}\n{report}" for driver, report in failures.items()]
        if reports:
            pytest.fail("\n\n".join(reports), pytrace=False)

    def each(self, step: Callable[[Team], object]) -> None:
        """Run a step for all frameworks at once. One that fails skips the rest of the scenario."""

        def attempt(team: Team) -> None:
            try:
                step(team)
            except Exception:  # noqa: BLE001 - the other frameworks continue
                self.failures[team.driver.name] = f"{traceback.format_exc()}\n{team.report()}"

        with ThreadPoolExecutor(len(self.teams)) as pool:
            list(pool.map(attempt, [team for team in self._playing if team.driver.name not in self.failures]))

    def ask(self, question: Callable[[corgi.Corgi], Any]) -> Any:
        """Call a coroutine function with a client of the current cluster."""
        client = jobs.client_for(self.cluster.native)
        return client.wait_for(lambda: client.connection.persist(question, "answer the suite"), PATIENCE_S)

    def leader(self) -> int:
        return self.tenure()[1]

    def tenure(self) -> tuple[int, int]:
        """Return the latest term and its leader."""
        return max((group.term, group.leader) for node in self.ask(corgi.Corgi.status) for group in node.groups)

    def stop_node(self, number: int) -> None:
        process = self.cluster.node(number).process
        process.terminate()
        process.communicate(timeout=PATIENCE_S)

    def start_nodes(self) -> None:
        """Start the nodes that are down, and wait until the client sees them all."""
        self.cluster.start_nodes([node for node in self.cluster.nodes if not node.pid])
        eventually_sync(lambda: len(self.ask(corgi.Corgi.status)) == len(self.cluster.nodes), "a node has not returned")

    def kill_nodes(self) -> None:
        self.signal_nodes(signal.SIGSTOP)  # so that no node sees another one die
        for node in self.cluster.nodes:
            self.cluster.kill_at_once(node.node)

    def signal_nodes(self, number: int) -> None:
        for node in self.cluster.nodes:
            node.process.send_signal(number)

    def found_again(self, *, same_id: bool) -> None:
        """Replace the cluster with an empty one at the same addresses."""
        old = self.cluster
        ports = [(node.port, node.kafka_port, node.published_kafka_port) for node in old.nodes]
        old.stop(grace_s=0)
        shutil.rmtree(old.options.folder)
        self.cluster = _Successor(old.options, ports, old.cluster_id if same_id else None)
        self.cluster.start()
        if self._gateway is not None and not same_id:  # a gateway belongs to one cluster ID
            self._gateway.kill()
            self._gateway.wait()
            self._start_gateway(self.environment["CONTRACT_GATEWAY"].removeprefix("http://"))

    def _start_gateway(self, address: str) -> None:
        words = ("corgi", "gateway", "--listen", address, "--cluster", self._servers)
        self._gateway = self._spawn(*words, env=self._gateway_environment, stdout=subprocess.PIPE)
        self.environment["CONTRACT_GATEWAY"] = self._gateway.stdout.readline().decode().strip().rstrip("/")

    def _spawn(self, *words: str, **options: Any) -> subprocess.Popen[bytes]:
        with (self.folder / f"{words[0]}.log").open("ab") as log:
            process = self._stack.enter_context(subprocess.Popen([sys.executable, "-m", *words], stderr=log, **options))
        self._stack.callback(process.kill)
        return process


def _verdict(driver: Driver, scenario: str, failures: dict[str, str]) -> str:
    if scenario in driver.exempt:
        return f"exempt ({driver.exempt[scenario]})"
    return "FAILED" if driver.name in failures else "ok"


class _Successor(ProcessCluster):
    """A new cluster on given ports, and optionally with a given ID."""

    def __init__(self, options: LocalOptions, ports: Sequence[tuple[int, int, int]], cluster_id: str | None) -> None:
        super().__init__(options.folder, groups=options.groups)
        self._spare = list(ports)
        self._given_id = cluster_id

    def ports_known(self) -> None:
        self.cluster_id = self._given_id or self.cluster_id


class Team:
    """The queue, the workers and the journal of one framework. Task names are local to the current scenario."""

    def __init__(self, fleet: Fleet, driver: Driver, publisher: socket.socket) -> None:
        self.driver = driver
        self.workers: dict[str, subprocess.Popen[bytes]] = {}
        self.sent: list[str] = []
        self.supervised = False  # whether a worker that exits is replaced
        self._fleet = fleet
        self._sqs = driver.prefix == "sqs"
        self._group = "sqs" if self._sqs else jobs.GROUP
        self._publisher = publisher
        self._publisher.settimeout(STEP_S)
        self._scenario = ""
        self._queues = self._started = self._requests = 0
        self._dead_before = 0
        self._next_queue()

    # Between scenarios

    def begin(self, scenario: str) -> None:
        self._scenario, self.sent, self.supervised = scenario, [], False

    def prepare(self) -> None:
        """Ensure that the queue has exactly one worker."""
        self.create_topic()
        for name in list(self.workers)[1:]:
            self.stop_worker(name)
        if not self.workers:
            self.start_worker()
        self._dead_before = self.stats().dead

    def abandon(self) -> None:
        """Continue with a new queue, so that a failure does not affect the next scenario."""
        self.kill_workers()
        self._next_queue()

    def forget_cluster(self) -> None:
        """Expect nothing more of the tasks and dead letters of a cluster that was replaced."""
        self.sent, self._dead_before = [], 0

    def create_topic(self) -> None:
        async def create_sqs_queue(mq: corgi.Corgi) -> None:
            settings = {
                "queues": True,
                "keyless": True,
                "cleanup": "settled",
                "cleanup_groups": "sqs",
                "exist_ok": True,
            }
            dead = await mq.topics.create(f"{self.topic}-dead", **settings)
            await mq.topics.create(self.topic, redrive_topic=dead.name, redrive_attempts=ATTEMPTS, **settings)

        more = {"results": "1h"} if self.driver.results else {}
        self._fleet.ask(create_sqs_queue if self._sqs else lambda mq: jobs.ensure_queue(mq, self.topic, **more))

    # Workers

    def start_worker(self) -> str:
        self._started += 1
        name = f"worker{self._started}"
        environment = self._fleet.environment | {
            "CONTRACT_QUEUE": self._queue,
            "CONTRACT_FOLDER": str(self._folder),
            "CONTRACT_WORKER": name,
            # An expired lease always counts as an attempt, so tasks that expire together must get to finish.
            "CONTRACT_CRASH_AFTER_S": "2" if self.driver.timed_leases else "0",
        }
        command = self.driver.command.format(queue=self._queue, worker=name, url=environment["CONTRACT_URL"])
        words = [sys.executable, "-m", *command.split()]
        with (self._folder / f"{name}.log").open("wb") as log:
            self.workers[name] = subprocess.Popen(
                words, env=environment, cwd=self._folder, stdout=log, stderr=log, start_new_session=True
            )
        return name

    def stop_worker(self, name: str) -> None:
        self.workers[name].terminate()
        self.await_exit(name)

    def await_exit(self, name: str) -> None:
        assert self.workers[name].wait(PATIENCE_S) == 0, f"{name} has not stopped gracefully"
        self._kill(name)

    def kill_workers(self) -> None:
        for name in list(self.workers):
            self._kill(name)

    # Tasks

    def send(self, *names: str, **options: Any) -> None:
        for name in names:
            reply = self.try_to_send(name, **options)
            assert not reply, f"{name} was not sent: {reply['error']}"
            self.sent.append(name)

    def try_to_send(self, name: str, **options: Any) -> dict[str, Any]:
        """Return nothing, or the ``error`` and whether it is the framework's ``own``."""
        return self._request("send", name, **options)

    def outcome(self, name: str) -> str | None:
        """Return "done", "failed", or None while the task has no result."""
        reply = self._request("outcome", name)
        assert "error" not in reply, reply["error"]
        return "done" if reply["outcome"] == self._full(name) else reply["outcome"]

    def identity(self, name: str) -> tuple[str, str]:
        """Return the task's ID and name in its framework."""
        task_id, task_name = self._request("identity", name)["identity"]
        return task_id, task_name

    def release(self, *names: str) -> None:
        """Let held tasks finish."""
        for name in names:
            (self._folder / self._full(name)).touch()

    def starts(self, worker: str | None = None) -> Counter[str]:
        return self._count("start", worker)

    def finishes(self) -> Counter[str]:
        return self._count("finish", None)

    def endings(self) -> list[str]:
        """Return the ended tasks that the framework's hook for failures has seen, in that order."""
        return [name for event, name, _ in self._journal() if event == "ended"]

    def restart_database(self) -> None:
        """Break the connections of the running workers' result backend. It works once for each queue."""
        (self._folder / "restarted").touch()

    def stats(self) -> corgi.QueueStats:
        return self._fleet.ask(lambda mq: mq.queues.stats(self.topic, group=self._group))

    def control(self, method: str, **options: Any) -> Any:
        """Call a method of ``mq.queues`` for the queue, as an operator would."""
        return self._fleet.ask(lambda mq: getattr(mq.queues, method)(self.topic, group=self._group, **options))

    def discard(self, *names: str) -> dict[str, Collection[int]]:
        """Expect no result of these tasks. Return the numbers of starts that they may have."""
        self.sent = [name for name in self.sent if name not in names]
        return dict.fromkeys(names, (0,))

    def charged(self, count: int) -> set[str]:
        """Return the tasks that have used an attempt, of the ``count`` that wait. This reserves and returns them."""

        async def reserve(mq: corgi.Corgi) -> list[corgi.Received[bytes]]:
            async with mq.receiver(self.topic, group=self._group, prefetch=count, reserve=True) as receiver:
                return [(await receiver.receive())[0] for _ in range(count)]

        bodies = [message.value for message in self._fleet.ask(reserve) if message.attempt > 1]
        return {name for name in self.sent if any(self._full(name).encode() in body for body in bodies)}

    def dead_letters(self) -> int:
        return self.stats().dead - self._dead_before

    def until(self, what: str, condition: Callable[[], object], timeout_s: float = STEP_S) -> None:
        """Wait for a condition. A worker that exits meanwhile is a failure, unless the team is supervised."""

        def holds() -> bool:
            if condition():
                return True
            for name in [name for name, process in self.workers.items() if process.poll() is not None]:
                assert self.supervised, f"{name} exited with {self.workers[name].returncode} before {what}"
                self._kill(name)
                self.start_worker()
            return False

        eventually_sync(holds, f"expected that {what}", timeout_s=timeout_s)

    def report(self) -> str:
        parts = [f"journal: {[' '.join(entry) for entry in self._journal()]}"]
        for path in sorted(self._folder.glob("*.log"), key=os.path.getmtime)[-2:]:
            parts += [f"--- {path}", *path.read_text(errors="replace").splitlines()[-LOG_LINES:]]
        return "\n".join(parts)

    # Internals

    def _next_queue(self) -> None:
        self._queues += 1
        self._queue = f"{self.driver.name}{self._queues}"
        self.topic = f"sqs-{self._queue}" if self._sqs else f"{self.driver.prefix}.{self._queue}"
        self._folder = self._fleet.folder / self._queue
        self._folder.mkdir()
        (self._folder / "journal").touch()

    def _full(self, name: str) -> str:
        return f"{self._scenario}.{name}"

    def _kill(self, name: str) -> None:
        process = self.workers.pop(name)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def _request(self, action: str, name: str, **options: Any) -> dict[str, Any]:
        self._requests += 1
        self._publisher.send(json.dumps([self._requests, action, self._queue, self._full(name), options]).encode())
        while True:
            number, reply = json.loads(self._publisher.recv(PACKET_BYTES))
            if number == self._requests:  # and not one that has timed out
                return reply

    def _journal(self) -> list[tuple[str, str, str]]:
        lines, prefix = (self._folder / "journal").read_text().split("\n")[:-1], self._full("")
        entries = map(str.split, lines)
        return [(event, name.removeprefix(prefix), by) for event, name, by in entries if name.startswith(prefix)]

    def _count(self, event: str, worker: str | None) -> Counter[str]:
        return Counter(name for kind, name, by in self._journal() if kind == event and worker in (None, by))
