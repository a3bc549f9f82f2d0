"""Measuring DBOS on PostgreSQL, and Corgi on one and on three nodes, in turn. All sync to disk before they answer."""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from benchmarks.brokers.cluster import PeerError
from benchmarks.brokers.turns import ROOT
from benchmarks.job_systems import servers
from benchmarks.job_systems.catalog import CORGI, CORGI_THREE

DBOS = "dbos"
START_S = 30
Figures = dict[str, float]


def install(packages: Path) -> None:
    if not (packages / DBOS).is_dir():
        subprocess.run([sys.executable, "-m", "pip", "-q", "install", "--target", packages / DBOS, DBOS], check=True)


def postgres_programs() -> Path | None:
    found = shutil.which("initdb") or max(map(str, Path("/usr/lib/postgresql").glob("*/bin/initdb")), default=None)
    return None if found is None else Path(found).resolve().parent


def title(packages: Path) -> str:
    """Return the peer's name with its version."""
    return "DBOS " + next((packages / DBOS).glob("dbos-*.dist-info")).stem.removeprefix("dbos-")


def take_turns(
    peer: str, measure: Callable[[str], dict[str, Figures]], count: int, report: Callable[[str], None]
) -> dict[str, list[dict[str, Figures]]]:
    """Take ``count`` rounds, each with new servers, and return each system's figures. Raises PeerError."""
    rounds: dict[str, list[dict[str, Figures]]] = {peer: [], CORGI: [], CORGI_THREE: []}
    for number in range(count):
        for name in list(rounds)[:: -1 if number % 2 else 1]:
            rounds[name].append(found := measure(name))
            report(f"{name}, flows/s: {', '.join(f'{key} {one["flows_per_s"]:.0f}' for key, one in found.items())}")
    return rounds


def environment_with(packages: Path | None) -> dict[str, str]:
    """Return the environment of a process that imports the benchmarks, and a peer's packages."""
    paths = [str(packages or ""), str(ROOT), os.environ.get("PYTHONPATH", "")]
    return os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, paths))}


def measure(system: str, seconds: float, packages: Path) -> dict[str, Figures]:
    """Return the figures of one system, for its only workload. Raises PeerError."""
    name = system if system in (CORGI, CORGI_THREE) else DBOS
    environment = environment_with(packages / DBOS if name == DBOS else None)
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corgi-flows-")))
        url = (
            stack.enter_context(_postgres(folder))
            if name == DBOS
            else stack.enter_context(servers.running(name, folder)).url
        )
        words = [sys.executable, "-W", "ignore", "-m", "benchmarks.flow_systems.client", name, url, str(seconds)]
        figures: Figures = servers.next_line(stack.enter_context(servers.process(words, env=environment)))
        return {"three": figures}


@contextlib.contextmanager
def _postgres(folder: Path) -> Iterator[str]:
    """Run PostgreSQL with its defaults, under which each commit is synced. It refuses to run as root."""
    programs, user = postgres_programs(), "nobody" if os.getuid() == 0 else None
    assert programs is not None
    if user is not None:
        shutil.chown(folder, user)
    options = {"user": user, "cwd": folder, "stderr": subprocess.DEVNULL}
    subprocess.run(
        [programs / "initdb", "-D", "data", "-U", "flows", "-A", "trust"],
        stdout=subprocess.DEVNULL,
        check=True,
        **options,
    )
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = ["-h", "127.0.0.1", "-p", str(port := free.getsockname()[1])]
    with servers.process([str(programs / "postgres"), "-D", "data", *address, "-k", "."], signal.SIGQUIT, **options):
        deadline = time.monotonic() + START_S
        while subprocess.run([programs / "pg_isready", "-q", *address], check=False).returncode:
            if time.monotonic() > deadline:
                raise PeerError("PostgreSQL has not started")
            time.sleep(0.1)
        yield f"postgresql://flows:flows@127.0.0.1:{port}/flows"
