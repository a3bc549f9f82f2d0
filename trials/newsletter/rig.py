"""The processes of the trial, on free ports and in a temporary folder."""

import contextlib
import os
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

processes = {}


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def start(name, command, **env):
    with Path(f"{name}.log").open("a") as log:
        processes[name] = subprocess.Popen(
            command.split(), env=os.environ | env, stdout=log, stderr=log, process_group=0
        )
    return processes[name]


def kill(name):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(processes[name].pid, signal.SIGKILL)
    processes[name].wait()


def until(condition, seconds=90):
    deadline = time.time() + seconds
    while not condition() and time.time() < deadline:
        time.sleep(0.1)
    return bool(condition())


def start_node(node, options=""):
    start(f"node{node}", f"corgi server --config {node}.toml --suspicion-ms 2000 {options}")


def healthy():
    return subprocess.run(["corgi", "status"], capture_output=True, check=False).returncode == 0


@contextlib.contextmanager
def cluster():
    os.chdir(tempfile.mkdtemp(prefix="news-"))
    print("Logs:", Path.cwd())
    Path("ledger").touch()
    addresses = {node: f"127.0.0.1:{free_port()}" for node in (1, 2, 3)}
    os.environ.update(
        PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        PYTHONPATH=str(Path(__file__).parent),
        DJANGO_SETTINGS_MODULE="news_settings",
        CORGI_CLUSTER=",".join(addresses.values()),
        NEWS_BROKER="corgi://" + ",".join(addresses.values()),
    )
    shared = f'cluster_id = "{secrets.token_hex(16)}"\n'
    shared += "".join(f'[[members]]\nnode = {node}\naddress = "{address}"\n' for node, address in addresses.items())
    try:
        for node, address in addresses.items():
            Path(f"{node}.toml").write_text(f'node = {node}\ndata = "data{node}"\nlisten = "{address}"\n{shared}')
            start_node(node, "--bootstrap")
        if start("migrate", "django-admin migrate").wait() or not until(healthy):
            raise RuntimeError("the database or the cluster is not ready: see the logs")
        yield
    finally:
        for name in processes:
            kill(name)
