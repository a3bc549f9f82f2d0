"""Three nodes and their workers, on free loopback ports and in a temporary folder."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path

CORGI = [sys.executable, "-B", "-m", "corgi"]


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


class Rig:
    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="travel-"))
        self.processes: list[subprocess.Popen] = []
        addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        os.environ |= {"CORGI_CLUSTER": ",".join(addresses), "TRAVEL_FOLDER": str(self.folder)}
        members = ",".join(f"{n}={address}" for n, address in enumerate(addresses, 1))
        common = (
            "--groups=3",
            "--suspicion-ms=2000",
            "--bootstrap",
            f"--cluster-id={uuid.uuid4().hex}",
            f"--members={members}",
        )
        self.nodes = [
            self.spawn(f"node{n}", "server", f"--node={n}", f"--data={self.folder}/{n}", f"--listen={address}", *common)
            for n, address in enumerate(addresses, 1)
        ]

    def spawn(self, log: str, *arguments: str, **variables: str) -> subprocess.Popen:
        with (self.folder / f"{log}.log").open("a") as output:
            environment = os.environ | variables
            process = subprocess.Popen(
                [*CORGI, *arguments], stdout=output, stderr=output, env=environment, cwd=Path(__file__).parent
            )
        self.processes.append(process)
        return process

    def worker(self, app: str, version: int = 1) -> subprocess.Popen:
        return self.spawn("workers", "worker", app, "--grace=3s", VERSION=str(version))


def children(process: subprocess.Popen) -> list[int]:
    return [int(pid) for pid in Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()]


@contextlib.contextmanager
def running() -> Iterator[Rig]:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    rig = Rig()
    print("logs:", rig.folder, flush=True)
    try:
        yield rig
    finally:
        for process in rig.processes:
            process.kill()
            process.wait()
