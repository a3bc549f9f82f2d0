"""The processes of a trial: three nodes with users or one Redis, and the site's services, all on free ports."""

import contextlib
import os
import re
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


class Rig:
    def __init__(self, broker: str, results: str, acks: str) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="photos-"))
        self.on_corgi = broker == "corgi"
        self.processes: dict[str, subprocess.Popen] = {}
        self.commands: dict[str, str] = {}
        self.ports = {node: free_port() for node in ((1, 2, 3) if self.on_corgi else (1,))}
        url = "corgi://" if self.on_corgi else f"redis://127.0.0.1:{self.ports[1]}"
        self.env = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(self.folder),
            "PYTHONPATH": str(Path(__file__).resolve().parent),
            "PYTHONDONTWRITEBYTECODE": "1",
            "DJANGO_SETTINGS_MODULE": "site_settings",
            "FLOWER_UNAUTHENTICATED_API": "true",
            "CORGI_PROFILE": str(self.folder / "site.toml"),
            "SITE_FOLDER": str(self.folder),
            "SITE_BROKER": url,
            "SITE_RESULTS": url if results == "broker" else results,
            "SITE_ACKS": acks,
        }

    def start(self, name: str, command: str = "") -> None:
        self.commands[name] = command or self.commands[name]
        with (self.folder / f"{name}.log").open("a") as log:
            self.processes[name] = subprocess.Popen(
                self.commands[name].split(), env=self.env, cwd=self.folder, stdout=log, stderr=log, process_group=0
            )

    def run(self, command: str, typed: str = "") -> str:
        done = subprocess.run(
            command.split(),
            env=self.env,
            cwd=self.folder,
            input=typed,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        return done.stdout + done.stderr

    def admin(self, command: str, typed: str = "") -> str:
        return self.run(f"corgi {command} --profile ./admin.toml", typed)

    def signal(self, name: str, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.processes[name].pid, number)

    def write_profiles(self) -> None:
        servers = ",".join(f"127.0.0.1:{port}" for port in self.ports.values())
        for user in ("admin", "site"):
            text = f'servers = "{servers}"\nuser = "{user}"\npassword_file = "{user}.password"\n'
            (self.folder / f"{user}.toml").write_text(text)

    def save_password(self, output: str) -> None:
        (self.folder / "site.password").write_text(max(re.findall(r"[\w-]+", output), key=len) + "\n")

    def start_node(self, node: int, config: str, first_options: str) -> None:
        (self.folder / f"{node}.toml").write_text(
            f'data = "data{node}"\nlisten = "127.0.0.1:{self.ports[node]}"\nauthentication = "required"\n{config}'
        )
        command = f"corgi server --config {node}.toml --suspicion-ms 2000"
        self.start(f"node{node}", f"{command} {first_options}")
        self.commands[f"node{node}"] = command

    def start_broker(self) -> None:
        if not self.on_corgi:
            self.start("node1", f"redis-server --bind 127.0.0.1 --port {self.ports[1]} --appendonly yes")
            return
        (self.folder / "admin.password").write_text(secrets.token_hex())
        self.write_profiles()
        shared = f'cluster_id = "{secrets.token_hex(16)}"\nfirst_admin = "admin"\n'
        shared += 'first_admin_password_file = "admin.password"\n'
        for node, port in self.ports.items():
            shared += f'[[members]]\nnode = {node}\naddress = "127.0.0.1:{port}"\n'
        for node in self.ports:
            self.start_node(node, f"node = {node}\n{shared}", "--bootstrap")
        if not any("is healthy" in self.admin("status") for _ in range(20)):
            raise TimeoutError(f"the cluster has not started: see {self.folder}")
        patterns = [name + end for name in ("celery", "dramatiq", "django") for end in (".*", "-*")]
        rules = " ".join(f"--publish {pattern} --consume {pattern}" for pattern in patterns)
        output = self.admin(f"user add site {rules} --group workers")
        self.save_password(output)

    def replace_node(self, old: int) -> None:
        token = max(self.admin(f"node replace {old}").split(), key=len)
        del self.ports[old]
        self.ports[old + 3] = free_port()
        self.start_node(old + 3, "", f"--join 127.0.0.1:{next(iter(self.ports.values()))} --token {token}")
        self.write_profiles()
        self.processes[f"node{old}"].wait(90)

    def close(self) -> None:
        for name, process in self.processes.items():
            self.signal(name, signal.SIGKILL)
            process.wait()
