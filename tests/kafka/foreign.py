"""Test programs for Kafka clients in other languages: how to start them and communicate with them.

clients/README.md describes the programs. `make clients` builds those that are not written in Python.
"""

import json
import os
import queue
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

import pytest

from waiting import PATIENCE_S, eventually_sync

CLIENTS = ["kafkajs", "java", "franz-go", "kafka-python"]
STEADY_ONLY = ["sarama", "kafka-go"]  # their programs lack the commands of consumer groups and transactions
SOURCES = Path(__file__).parent / "clients"
BUILT = SOURCES.parents[2] / ".clients"
_FOLDERS = {"kafkajs": "node", "java": "java", "franz-go": "go", "sarama": "go", "kafka-go": "go", "streams": "streams"}
_JVM = ["java", "-Xmx192m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]  # low memory use, fast startup


def needs(*clients: str) -> list[pytest.MarkDecorator]:
    """Return the markers of a test that runs these clients. Those written in Python need none."""
    return [pytest.mark.integration(f"kafka-{_FOLDERS[client]}") for client in clients if client in _FOLDERS]


def each(clients: list[str]) -> list[Any]:
    """Return a test parameter for each client."""
    return [pytest.param(client, marks=needs(client)) for client in clients]


def together(*clients: str) -> Any:
    """Return one test parameter for all these clients."""
    return pytest.param(clients, marks=needs(*clients), id="+".join(dict.fromkeys(clients)))


def command(client: str) -> list[str]:
    """Return the program and its first arguments."""
    if client == "librdkafka":
        return [sys.executable, "-W", "ignore", str(SOURCES / "librdkafka_client.py")]
    if client == "kafka-python":
        return [sys.executable, "-W", "ignore", str(SOURCES / "kafka_python_client.py")]
    folder = BUILT / _FOLDERS[client]
    if client == "kafkajs":
        return ["node", str(SOURCES / "node" / "client.js")]
    if client == "java":
        return [*_JVM, "-classpath", f"{folder}/classes:{folder}/lib/*", "Client"]
    if client == "streams":
        return [*_JVM, "-classpath", f"{folder}/classes:{folder}/lib/*", "Counter"]
    return [str(folder / "client"), client]


def environment(sasl: str = "") -> dict[str, str]:
    """Return the environment for a client: the path where Node.js finds kafkajs, and nothing that causes extra output.

    ``sasl`` holds the login credentials as "MECHANISM USER PASSWORD".
    """
    found = {**os.environ, "NODE_PATH": str(BUILT / "node" / "node_modules")}
    return {**found, "CLIENT_SASL": sasl} if sasl else found


def run(client: str, *words: str, sasl: str = "") -> dict[str, Any]:
    """Run a program that must succeed, and return its last line of output, parsed as JSON."""
    ran = ending(client, *words, sasl=sasl)
    assert ran.returncode == 0, ran.stderr
    found: dict[str, Any] = json.loads(ran.stdout.splitlines()[-1])
    return found


def ending(client: str, *words: str, sasl: str = "") -> subprocess.CompletedProcess[str]:
    """Run a program to completion, whatever its exit code."""
    return subprocess.run(
        [*command(client), *words],
        check=False,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        env=environment(sasl),
    )


class Member:
    """A running consumer group member.

    - ``held``: its assigned partitions.
    - ``read``: (partition, offset) of each record that it has read, in order.
    - ``moves``: (time, partition, whether it was gained) of each assignment change.
    """

    def __init__(self, client: str, servers: str, topic: str, group: str, word: str = "member") -> None:
        self.held: tuple[int, ...] = ()
        self.moves: list[tuple[float, int, bool]] = []
        self.read: list[tuple[int, int]] = []
        self._lines: queue.Queue[str] = queue.Queue()
        self._process = subprocess.Popen(
            [*command(client), word, servers, topic, group],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment(),
        )  # fmt: skip
        self._listening = threading.Thread(target=self._listen, daemon=True)
        self._listening.start()

    def leave(self) -> None:
        """Leave the group gracefully and exit."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        assert self._process.wait(PATIENCE_S) == 0, self._process.stderr.read() if self._process.stderr else ""

    def kill(self) -> None:
        """Kill the member without notifying the group. It then holds no partitions."""
        self._process.kill()
        self._process.wait()
        self._listening.join()
        while not self._lines.empty():
            self.take()
        self.moves += [(time.monotonic(), partition, False) for partition in self.held]
        self.held = ()

    def take(self) -> bool:
        """Process the member's next line of output. Return False if there is none yet."""
        try:
            line = self._lines.get_nowait()
        except queue.Empty:
            return False
        word, *rest = line.split()
        if word == "holds":
            self.held = tuple(map(int, rest))
        elif word == "read":
            self.read.append((int(rest[0]), int(rest[1])))
        elif word in ("gains", "loses"):
            self.moves.append((float(rest[1]), int(rest[0]), word == "gains"))
        return True

    def _listen(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self._lines.put(line)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()
        self._listening.join()
        for pipe in (self._process.stdin, self._process.stdout, self._process.stderr):
            if pipe is not None:
                pipe.close()


def follow(members: list[Member], holds: Callable[[], bool]) -> None:
    """Process the members' output until the condition holds."""

    def progress() -> bool:
        while not holds():
            if not [one for one in members if one.take()]:
                return False
        return True

    eventually_sync(progress, lambda: [one.held for one in members])
