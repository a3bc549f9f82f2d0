"""Measuring Restate, and Corgi on one and on three nodes, in turn. All sync to disk before they answer.

Each runs as it is deployed: a server, a worker process and a caller process.
"""

import contextlib
import json
import platform
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Mapping
from pathlib import Path

from benchmarks.brokers.cluster import PeerError, output_of
from benchmarks.flow_systems.rounds import START_S, Figures, environment_with
from benchmarks.job_systems import servers
from benchmarks.job_systems.catalog import CORGI, CORGI_THREE

RESTATE = "restate"
PYTHON_PACKAGES = ("restate-sdk", "granian", "aiohttp")
SERVER_PACKAGE = f"@restatedev/restate-server-linux-{'arm64' if platform.machine() == 'aarch64' else 'x64'}"
CONFIGURATION = """\
base-dir = "{folder}/data"
disable-telemetry = true
listen-mode = "tcp"
bind-ip = "127.0.0.1"
advertised-host = "127.0.0.1"
bind-port = {fabric}
default-num-partitions = 4
[ingress]
bind-port = {ingress}
[admin]
bind-port = {admin}
"""


def install(packages: Path) -> None:
    """Fetch the SDK with pip and the server with npm, unless they are there. Raises CalledProcessError."""
    if not _python(packages).is_dir():
        pip = [sys.executable, "-m", "pip", "-q", "install", "--target", _python(packages)]
        subprocess.run([*pip, *PYTHON_PACKAGES], check=True)
    if not _server(packages).exists():
        npm = ["npm", "install", "--silent", "--ignore-scripts", "--prefix", packages / RESTATE]
        subprocess.run([*npm, SERVER_PACKAGE], check=True)


def is_installed(packages: Path) -> bool:
    return _python(packages).is_dir() and _server(packages).exists()


def title(packages: Path) -> str:
    """Return the peer's name with its version."""
    return "Restate " + output_of(str(_server(packages)), "--version").split()[-1]


def measure(name: str, seconds: float, packages: Path) -> dict[str, Figures]:
    """Return the figures of one system, by workload. Raises PeerError."""
    is_ours = name in (CORGI, CORGI_THREE)
    environment = environment_with(None if is_ours else _python(packages))
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corgi-flows-")))
        running = _corgi(name, folder, environment) if is_ours else _restate(folder, packages, environment)
        words = [sys.executable, "-m", "benchmarks.flow_systems.caller", stack.enter_context(running), str(seconds)]
        figures: dict[str, Figures] = servers.next_line(stack.enter_context(servers.process(words, env=environment)))
        return figures


def _python(packages: Path) -> Path:
    return packages / RESTATE / "python"


def _server(packages: Path) -> Path:
    return packages / RESTATE / "node_modules" / SERVER_PACKAGE / "bin" / "restate-server"


@contextlib.contextmanager
def _corgi(name: str, folder: Path, environment: Mapping[str, str]) -> Iterator[str]:
    worker = [sys.executable, "-m", "corgi", "worker", "benchmarks.flow_systems.corgi_flows:app"]
    with (
        servers.running(name, folder) as server,
        servers.process(worker, env={**environment, "CORGI_CLUSTER": server.url}, stderr=subprocess.DEVNULL),
    ):
        yield server.url


@contextlib.contextmanager
def _restate(folder: Path, packages: Path, environment: Mapping[str, str]) -> Iterator[str]:
    with contextlib.ExitStack() as stack:
        free = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(4)]
        fabric, ingress, admin, service = [one.getsockname()[1] for one in free]
    path = folder / "restate.toml"
    path.write_text(CONFIGURATION.format(folder=folder, fabric=fabric, ingress=ingress, admin=admin), encoding="utf-8")
    server = [str(_server(packages)), "--no-logo", "--log-filter", "off", "-c", str(path)]  # nothing reads its pipe
    granian = [sys.executable, "-m", "granian", "--no-log", "--interface", "asginl", "--http", "2"]
    worker = [*granian, "--host", "127.0.0.1", "--port", str(service), "benchmarks.flow_systems.restate_flows:app"]
    with servers.process(server), servers.process(worker, env=environment):
        _register(f"http://127.0.0.1:{admin}", f"http://127.0.0.1:{service}")
        yield f"http://127.0.0.1:{ingress}"


def _register(admin: str, service: str) -> None:
    """Tell the server of the worker, once both have started."""
    body = json.dumps({"uri": service}).encode()
    request = urllib.request.Request(f"{admin}/deployments", body, {"Content-Type": "application/json"})
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError), opener.open(request, timeout=START_S):
            return
        time.sleep(0.2)
    raise PeerError("Restate has not started")
