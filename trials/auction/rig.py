"""Three nodes with Kafka listeners, on free loopback ports and in a temporary folder."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator
from pathlib import Path


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
    return f"exit {done.returncode}: {done.stdout}{done.stderr}"


class Rig:
    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="auction-"))
        self.native = {number: free_address() for number in (1, 2, 3)}
        self.kafka = {number: free_address() for number in (1, 2, 3)}
        self.cluster = os.environ["CORGI_CLUSTER"] = ",".join(self.native.values())
        self.servers = os.environ["KAFKA_SERVERS"] = ",".join(self.kafka.values())
        self.processes: list[subprocess.Popen] = []
        self.nodes: dict[int, subprocess.Popen] = {}
        identity = uuid.uuid4().hex
        members = "".join(
            f'[[members]]\nnode = {n}\naddress = "{self.native[n]}"\nkafka = "{self.kafka[n]}"\n' for n in self.native
        )
        for n in self.native:
            (self.folder / f"{n}.toml").write_text(
                f'node = {n}\ndata = "{self.folder}/data{n}"\nlisten = "{self.native[n]}"\ncluster_id = "{identity}"\n'
                f'kafka_listen = "{self.kafka[n]}"\ncompaction_min_bytes = 4096\n{members}'
            )

    def spawn(self, log: str, *arguments: str, program: str = sys.executable) -> subprocess.Popen:
        with (self.folder / f"{log}.out").open("a") as output, (self.folder / f"{log}.log").open("a") as errors:
            self.processes.append(subprocess.Popen([program, *arguments], stdout=output, stderr=errors))
        return self.processes[-1]

    def start(self, number: int, *options: str) -> None:
        config = f"--config={self.folder}/{number}.toml"
        self.nodes[number] = self.spawn(f"node{number}", "-m", "corgi", "server", config, *options)

    def restart(self, number: int, how: signal.Signals = signal.SIGTERM, down_s: float = 0) -> None:
        self.nodes[number].send_signal(how)
        self.nodes[number].wait()
        time.sleep(down_s)
        self.start(number)
        self.wait_until_healthy()

    def stall(self, number: int, seconds: float) -> None:
        self.nodes[number].send_signal(signal.SIGSTOP)
        time.sleep(seconds)
        self.nodes[number].send_signal(signal.SIGCONT)

    def wait_until_healthy(self) -> None:
        for _ in range(20):
            if (status := self.corgi("status")).startswith("exit 0"):
                return
            time.sleep(1)
        raise TimeoutError(status)

    def corgi(self, *arguments: str) -> str:
        return run(sys.executable, "-m", "corgi", *arguments, f"--cluster={self.cluster}")


@contextlib.contextmanager
def running() -> Iterator[Rig]:
    rig = Rig()
    print("logs:", rig.folder, rig.cluster, rig.servers, flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        for number in rig.native:
            rig.start(number, "--bootstrap")
        rig.wait_until_healthy()
        yield rig
    finally:
        for process in rig.processes:
            process.kill()
            process.wait()
