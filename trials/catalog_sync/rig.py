"""Three nodes with Kafka listeners, on free loopback ports. As a program, it keeps them running."""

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


class Rig:
    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="catalog-"))
        native, kafka = ({n: free_address() for n in (1, 2, 3)} for _ in range(2))
        self.cluster = os.environ["CORGI_CLUSTER"] = ",".join(native.values())
        self.servers = os.environ["KAFKA_SERVERS"] = ",".join(kafka.values())
        self.processes: list[subprocess.Popen] = []
        self.nodes: dict[int, subprocess.Popen] = {}
        identity = uuid.uuid4().hex
        members = "".join(f'[[members]]\nnode = {n}\naddress = "{native[n]}"\nkafka = "{kafka[n]}"\n' for n in native)
        for n in native:
            (self.folder / f"{n}.toml").write_text(
                f'node = {n}\ndata = "{self.folder}/data{n}"\nlisten = "{native[n]}"\ncluster_id = "{identity}"\n'
                f'kafka_listen = "{kafka[n]}"\n{members}'
            )

    def spawn(self, log: str, *command: str) -> subprocess.Popen:
        with (self.folder / f"{log}.out").open("a") as output, (self.folder / f"{log}.log").open("a") as errors:
            self.processes.append(subprocess.Popen(command, stdout=output, stderr=errors))
        return self.processes[-1]

    def start(self, n: int, *options: str) -> None:
        config = f"--config={self.folder}/{n}.toml"
        self.nodes[n] = self.spawn(f"node{n}", sys.executable, "-m", "corgi", "server", config, *options)

    def restart(self, *numbers: int, how: signal.Signals = signal.SIGTERM, down_s: float = 0) -> None:
        for n in numbers:
            self.nodes[n].send_signal(how)
            self.nodes[n].wait()
        time.sleep(down_s)
        for n in numbers:
            self.start(n)
        self.wait_until_healthy()

    def wait_until_healthy(self) -> None:
        for _ in range(10):
            if (status := self.corgi("status")).startswith("exit 0"):
                return
            time.sleep(1)
        print("not healthy:", status)

    def corgi(self, *arguments: str) -> str:
        command = (sys.executable, "-m", "corgi", *arguments, f"--cluster={self.cluster}")
        done = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
        return f"exit {done.returncode}: {done.stdout}{done.stderr}"


@contextlib.contextmanager
def running() -> Iterator[Rig]:
    rig = Rig()
    print(f"export LOGS={rig.folder} CORGI_CLUSTER={rig.cluster} KAFKA_SERVERS={rig.servers}", flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        for n in (1, 2, 3):
            rig.start(n, "--bootstrap")
        rig.wait_until_healthy()
        yield rig
    finally:
        for process in rig.processes:
            process.kill()
            process.wait()


if __name__ == "__main__":
    with running(), contextlib.suppress(KeyboardInterrupt):
        signal.pause()
