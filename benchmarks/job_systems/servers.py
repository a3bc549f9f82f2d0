"""The servers of the comparison. Both sync to disk before they answer."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.brokers.cluster import PeerError
from benchmarks.job_systems.catalog import CORGI_THREE, REDIS

START_S = 30


class Server(NamedTuple):
    url: str
    processes: Sequence[int]


@contextlib.contextmanager
def process(words: Sequence[str], stop: int = signal.SIGKILL, **options: Any) -> Iterator[subprocess.Popen[str]]:
    """Run a program with its output in a pipe, and end it and its children at the end."""
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True, start_new_session=True, **options) as child:
        try:
            yield child
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, stop)


def next_line(child: subprocess.Popen[str]) -> Any:
    """Return the next line of JSON that a program prints. Raises PeerError if it has ended."""
    assert child.stdout is not None
    if not (line := child.stdout.readline()):
        raise PeerError(f"a process has ended with {child.wait()}: {child.args!r}")
    return json.loads(line)


def running(name: str, folder: Path) -> contextlib.AbstractContextManager[Server]:
    """Start a server with its data in an empty folder."""
    return _redis(folder) if name == REDIS else _corgi(folder, 3 if name == CORGI_THREE else 1)


@contextlib.contextmanager
def _corgi(folder: Path, nodes: int) -> Iterator[Server]:
    options = [f"--nodes={nodes}", f"--dir={folder}", "--port=0", "--kafka-port=0", "--console-port=0", "--output=json"]
    with process([sys.executable, "-m", "corgi", "dev", *options], signal.SIGTERM, stderr=subprocess.DEVNULL) as dev:
        cluster = next_line(dev)
        yield Server(f"corgi://{cluster['native']}", [node["pid"] for node in cluster["nodes"]])


@contextlib.contextmanager
def _redis(folder: Path) -> Iterator[Server]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    place = ["--bind", "127.0.0.1", "--port", str(port), "--dir", str(folder), "--logfile", "log"]
    with process(["redis-server", *place, "--appendonly", "yes", "--appendfsync", "always", "--save", ""]) as redis:
        _await_port(port)
        yield Server(f"redis://127.0.0.1:{port}", [redis.pid])


def _await_port(port: int) -> None:
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline:
        with contextlib.suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
            return
        time.sleep(0.05)
    raise PeerError("Redis has not started")
