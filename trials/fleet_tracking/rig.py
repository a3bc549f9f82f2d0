"""Three nodes with TLS and users from `corgi cluster init`, on free loopback ports and in a temporary folder."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import corgi

PYTHON = [sys.executable, "-u"]
HOSTS = {1: "127.0.0.1", 2: "127.0.0.2", 3: "127.0.0.3"}


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


class Rig:
    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="fleet-"))
        self.processes: list[subprocess.Popen] = []
        self.nodes: dict[int, subprocess.Popen] = {}
        self.passwords: dict[str, str] = {}
        port, kafka = free_port(), free_port()
        self.cluster = ",".join(f"{host}:{port}" for host in HOSTS.values())
        self.kafka = ",".join(f"{host}:{kafka}" for host in HOSTS.values())
        self.files = self.folder / "cluster"
        self.admin = str(self.files / "admin")
        self.ca = f"{self.admin}/ca.crt"
        options = [f"--nodes={self.cluster}", f"--dir={self.files}", f"--kafka-port={kafka}", "--metrics-port=0"]
        subprocess.run([*PYTHON, "-m", "corgi", "cluster", "init", *options], check=True, capture_output=True)
        self.configs = dict(enumerate(sorted(self.files.glob("127*/corgi.toml")), 1))
        for number, path in self.configs.items():
            text = path.read_text().replace("/var/lib/corgi", f"{self.folder}/data{number}")
            path.write_text("suspicion_ms = 2000\ncompaction_min_bytes = 4096\n" + text)

    def spawn(self, name: str, *command: str, user: str = "") -> subprocess.Popen:
        login = {"CORGI_USER": user, "CORGI_PASSWORD": self.passwords[user]} if user else {}
        addresses = {"CORGI_CLUSTER": self.cluster, "KAFKA_SERVERS": self.kafka, "CORGI_CA_FILE": self.ca}
        with (self.folder / f"{name}.out").open("a") as output, (self.folder / f"{name}.log").open("a") as errors:
            environment = os.environ | login | (addresses if user else {})
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=errors, env=environment)
        (self.folder / f"{name}-{len(self.processes)}.pid").write_text(f"{process.pid}\n")
        self.processes.append(process)
        return process

    def start(self, number: int, *options: str) -> None:
        config = f"--config={self.configs[number]}"
        self.nodes[number] = self.spawn(f"node{number}", *PYTHON, "-m", "corgi", "server", config, *options)

    def restart(self, number: int, how: signal.Signals = signal.SIGTERM, down_s: float = 0) -> None:
        self.nodes[number].send_signal(how)
        self.nodes[number].wait()
        time.sleep(down_s)
        self.start(number)
        self.wait_until_healthy()

    def wait_until_healthy(self) -> None:
        for _ in range(20):
            if (status := self.corgi("status")).returncode == 0:
                return
            time.sleep(1)
        raise TimeoutError(status)

    def corgi(self, *arguments: str) -> subprocess.CompletedProcess:
        command = [*PYTHON, "-m", "corgi", *arguments, f"--profile={self.admin}"]
        return subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)

    def add_user(self, name: str, *roles: str) -> None:
        added = self.corgi("user", "add", name, *roles)
        assert added.returncode == 0, added
        self.passwords[name] = added.stdout.strip()

    def connect(self):
        return corgi.connect(profile=self.admin)


@contextlib.contextmanager
def running() -> Iterator[Rig]:
    rig = Rig()
    print("logs:", rig.folder, flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        for number in HOSTS:
            rig.start(number, "--bootstrap")
        rig.wait_until_healthy()
        yield rig
    finally:
        for process in rig.processes:
            process.kill()
            process.wait()
