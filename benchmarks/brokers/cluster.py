"""Base classes for a three-node cluster on the loopback, in its own folder: start, restart and stop."""

import os
import signal
import socket
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import ClassVar, NamedTuple

from benchmarks.brokers.packages import Packages

from corgi.server.ports import reserve_free

NODES = 3
START_S = 240.0  # allows for a busy machine
STOP_S = 15.0
POLL_S = 0.1


class Workload(NamedTuple):
    """A test of ``worker``. A broker is warm when its rounds agree on the figure ``gauge``."""

    gauge: str
    size: int = 100
    length: float = 1.0  # of a turn, as a multiple of --seconds
    weight: float = 1.0  # its share of the time limit
    paced: bool = False  # it has a fixed rate, which the warm-up exceeds
    repeats: bool = True  # it deletes its topics and kills no node, so it can be part of the first warm-up


# In the order of a run. Those that keep their topics come late. A restarted node is cold, so "gap" is the last.
TESTS = {
    "throughput": Workload("published_1024", size=1024, weight=1.6),
    "small": Workload("published_100"),
    "shares": Workload("share_jobs", length=2 / 3, weight=1.2),
    "awaited": Workload("awaited_cpu", size=200, length=5 / 3, weight=1.3, paced=True),
    "steady": Workload("steady_cpu"),
    "latency": Workload("p50_ms", length=0.5, weight=0.5),
    "delivery": Workload("delivery_p50_ms", length=0.5, weight=0.5),
    "jobs": Workload("jobs", length=0.5, weight=2),
    "retries": Workload("single_jobs", length=1 / 3, weight=2, repeats=False),
    "history": Workload("replay_cached", length=2 / 3, weight=2, repeats=False),
    "quiet": Workload("quiet_busy", length=2, weight=3, repeats=False),
    "gap": Workload("gap_ms", weight=2.5, repeats=False),
}
KAFKA_TESTS = ("shares", "awaited", "steady", "retries", "history", "quiet")  # need Kafka's protocol


class PeerError(Exception):
    """A broker cannot be benchmarked. The message gives the reason and the remedy."""


class Way(NamedTuple):
    """One client for a cluster: its name in the report, its module in ``clients``, and its library.

    A ``variant`` is one of Corgi's options, which is compared with the plain SDK instead of with other brokers.
    """

    name: str
    client: str
    library: str
    tests: Sequence[str] = ("throughput", "small", "latency", "jobs", "gap")
    variant: bool = False


class Cluster(ABC):
    """A broker under test. ``synced`` forces a disk sync before each acknowledgement, even if not recommended."""

    ways: ClassVar[Sequence[Way]]
    compiles: ClassVar[bool] = False  # it has a JIT compiler that needs a long warm-up

    def __init__(self, folder: Path, packages: Packages, *, synced: bool) -> None:
        self.folder = folder
        self.packages = packages
        self.synced = synced

    @abstractmethod
    def missing(self) -> str:
        """Return the missing programs with installation instructions, or ""."""

    @abstractmethod
    def version(self) -> str:
        """Return the version that the server reports."""

    @abstractmethod
    def acknowledged(self) -> str:
        """Describe the guarantee of an acknowledgement."""

    @abstractmethod
    def settings(self) -> Sequence[str]:
        """Return the non-default settings, and the defaults that matter."""

    @abstractmethod
    def start(self) -> None:
        """Start the cluster, and return once all three nodes serve."""

    @abstractmethod
    def restart(self) -> None:
        """Restart the killed nodes, and return once all three serve."""

    @abstractmethod
    def stop(self) -> None:
        """Stop all started processes. Safe to call at any time."""

    @abstractmethod
    def addresses(self, way: Way) -> Sequence[str]:
        """Return the host:port addresses to give to the client."""

    @abstractmethod
    def nodes(self, way: Way) -> Mapping[str, int]:
        """Return each node's process id, keyed by the host:port that the client uses."""


class Servers(Cluster):
    """A cluster of third-party server processes."""

    def __init__(self, folder: Path, packages: Packages, *, synced: bool) -> None:
        super().__init__(folder, packages, synced=synced)
        self._reservation = reserve_free(NODES * 2)
        self.ports = self._reservation.ports[:NODES]
        self.inner_ports = self._reservation.ports[NODES:]  # for traffic between the nodes
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    @abstractmethod
    def prepare(self) -> None:
        """Write the configurations and start any auxiliary processes."""

    @abstractmethod
    def command(self, number: int) -> Sequence[str]:
        """Return the command line of node 0, 1 or 2."""

    def host(self, number: int) -> str:
        """Return the address of a node."""
        return "127.0.0.1"

    def environment(self, number: int) -> Mapping[str, str]:
        """Return extra environment variables for a node."""
        return {}

    def wait_whole(self) -> None:
        """Wait until the listening nodes have formed one cluster."""

    def start(self) -> None:
        self.folder.mkdir(parents=True)
        self.prepare()
        self.restart()

    def restart(self) -> None:
        for number in range(NODES):
            self.spawn(f"node-{number}", self.command(number), self.environment(number))
        for number, port in enumerate(self.ports):
            self.wait_listening(f"node-{number}", port, self.host(number))
        self.wait_whole()

    def spawn(self, name: str, command: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        """Start a process unless it is running. Its output goes to ``name``.log."""
        earlier = self._processes.get(name)
        if earlier is not None and earlier.poll() is None:
            return
        with (self.folder / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.folder,
                env={**os.environ, **(environment or {})},
                start_new_session=True,  # Ctrl-C goes only to the parent, which stops them gracefully
            )

    def wait_listening(self, name: str, port: int, host: str = "127.0.0.1") -> None:
        """Wait until the port accepts connections. Raises PeerError with the end of the process's log."""
        deadline = time.monotonic() + START_S
        while time.monotonic() < deadline and self._processes[name].poll() is None:
            try:
                socket.create_connection((host, port), 1).close()
                return
            except OSError:
                time.sleep(POLL_S)
        log = (self.folder / f"{name}.log").read_text(encoding="utf-8", errors="replace")
        raise PeerError(f"{name} does not listen; the end of its log:\n{log[-1000:]}")

    def stop(self) -> None:
        running = [process for process in self._processes.values() if process.poll() is None]
        for process in running:
            process.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + STOP_S
        for process in running:
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self._reservation.release()

    def addresses(self, way: Way) -> Sequence[str]:
        return [f"{self.host(number)}:{port}" for number, port in enumerate(self.ports)]

    def nodes(self, way: Way) -> Mapping[str, int]:
        return {address: self._processes[f"node-{number}"].pid for number, address in enumerate(self.addresses(way))}


def output_of(*command: str) -> str:
    """Run a command, such as a version query, and return its output."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=START_S, check=False)
    return (done.stdout or done.stderr).strip()
