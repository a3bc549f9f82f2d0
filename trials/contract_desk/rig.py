"""Three nodes, a PostgreSQL server and workers, on free loopback ports and in a temporary folder."""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


class Rig:
    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="desk-"))
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        self.processes: list[subprocess.Popen] = []
        self.nodes: dict[int, subprocess.Popen] = {}
        self.database_port = free_port()
        os.environ["CORGI_CLUSTER"] = ",".join(self.addresses)
        os.environ["DESK_DATABASE"] = f"postgresql+psycopg://postgres@127.0.0.1:{self.database_port}/postgres"

    def spawn(self, log: str, *arguments: str, **variables: str) -> subprocess.Popen:
        with (self.folder / f"{log}.log").open("a") as output:
            process = subprocess.Popen(
                [sys.executable, "-m", *arguments],
                stdout=output,
                stderr=output,
                env=os.environ | variables,
                cwd=Path(__file__).parent,
            )
        self.processes.append(process)
        return process

    def node(self, number: int, *options: str) -> None:
        members = ",".join(f"{n}={address}" for n, address in enumerate(self.addresses, 1))
        self.nodes[number] = self.spawn(
            f"node{number}",
            *("corgi", "server", f"--node={number}", f"--data={self.folder}/node{number}", f"--members={members}"),
            *(f"--listen={self.addresses[number - 1]}", "--groups=3", "--suspicion-ms=2000", *options),
        )

    def worker(self, version: int = 1, app: str = "desk:app") -> subprocess.Popen:
        return self.spawn("workers", "corgi", "worker", app, "--processes=1", "--grace=5s", VERSION=str(version))

    def postgres(self, program: str, *arguments: str) -> None:
        command = [program, "-D", str(self.folder / "pg" / "data"), *arguments]
        user = "nobody" if os.getuid() == 0 else None
        subprocess.run(command, user=user, cwd="/", stdout=subprocess.DEVNULL, check=True)

    def database(self, action: str) -> None:
        options = f"-p {self.database_port} -h 127.0.0.1 -k ''"
        self.postgres("pg_ctl", "-m", "immediate", "-l", f"{self.folder}/pg/log", "-o", options, action)


@contextlib.contextmanager
def running() -> Iterator[Rig]:
    rig = Rig()
    print("logs:", rig.folder, flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.ExitStack() as stack:
        stack.callback(lambda: [(process.kill(), process.wait()) for process in rig.processes])
        cluster = uuid.uuid4().hex
        for number in (1, 2, 3):
            rig.node(number, "--bootstrap", f"--cluster-id={cluster}")
        rig.folder.chmod(0o755)
        (rig.folder / "pg").mkdir()
        if os.getuid() == 0:
            shutil.chown(rig.folder / "pg", "nobody")
        rig.postgres("initdb", "-U", "postgres", "-A", "trust", "--no-sync")
        rig.database("start")
        stack.callback(rig.database, "stop")
        yield rig
