"""One node of a local cluster: its files and ports, and monitoring of its process."""

import re
import selectors
import subprocess
import time
from dataclasses import dataclass, field
from pathlib import Path

from corgi.base.cluster.address import LOOPBACK, Address
from corgi.base.errors import BY_CODE, CorgiError
from corgi.server.runtime import platform
from corgi.server.runtime.folder import LOCK

STOP_TIMEOUT_S = 3.0
_ERROR_LINE = re.compile(r"^error: (?P<message>.*) \[(?P<code>[a-z-]+)\]$", re.MULTILINE)


@dataclass(slots=True)
class LocalNode:
    """A node's ports and files and, while it runs, its process."""

    node: int
    port: int
    folder: Path
    config: Path
    log: Path
    host: str = LOOPBACK
    kafka_port: int = 0
    published_kafka_port: int = 0
    process: subprocess.Popen[str] | None = field(default=None, repr=False)
    ended: bool = False  # exited unexpectedly, so it may have been restarted manually

    @property
    def native(self) -> str:
        return str(Address(self.host, self.port))

    @property
    def kafka(self) -> str:
        """The Kafka address, or "" if there is no Kafka listener."""
        return str(Address(self.host, self.kafka_port)) if self.kafka_port else ""

    @property
    def pid(self) -> int:
        """The process id, or 0 if it is not running."""
        return self.process.pid if self.process is not None and self.process.poll() is None else 0

    @property
    def bootstrapped(self) -> bool:
        return (self.folder / "node.json").exists()


def wait_until_ready(node: LocalNode, deadline: float) -> None:
    """Wait for the JSON line that a node prints on stdout once it is listening."""
    process = node.process
    assert process is not None
    assert process.stdout is not None
    with selectors.DefaultSelector() as selector:
        selector.register(process.stdout, selectors.EVENT_READ)
        while not selector.select(max(0.0, deadline - time.monotonic())):
            if time.monotonic() >= deadline:
                raise CorgiError("timeout", f"node {node.node} did not start listening in time", hint=f"see {node.log}")
    if not process.stdout.readline():
        process.wait()
        raise _error_of(node)


def restarted_pid(node: LocalNode) -> int:
    """Return the id of the process that holds the folder lock of a node that exited, or 0."""
    if not node.ended:
        return 0
    try:
        with (node.folder / LOCK).open("rb") as lock:
            try:
                platform.lock(lock.fileno(), shared=True)
            except BlockingIOError:
                return int(lock.read(32))
    except OSError, ValueError:  # the folder is gone, or is just being locked
        pass
    return 0


def close_pipes(process: subprocess.Popen[str]) -> None:
    for pipe in (process.stdin, process.stdout):
        if pipe is not None:
            pipe.close()


def _error_of(node: LocalNode) -> CorgiError:
    """Return the error that a node logged before it exited at startup."""
    text = node.log.read_text(encoding="utf-8", errors="replace")
    matches = list(_ERROR_LINE.finditer(text))
    code = matches[-1]["code"] if matches else "closed"
    message = matches[-1]["message"] if matches else "its process exited without an error message"
    known = BY_CODE[code].code if code in BY_CODE else "closed"
    return CorgiError(known, f"node {node.node}: {message}", hint=f"see {node.log}")
