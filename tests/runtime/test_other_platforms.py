"""Whole programs in interpreters that imitate macOS and Windows by lacking their calls and modules."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from waiting import PATIENCE_S

pytestmark = pytest.mark.long


LIKE_MACOS = """
import fcntl, mmap, os, pathlib, select, signal, socket, sys

for module, names in {
    os: "posix_fallocate posix_fadvise fdatasync pidfd_open eventfd RWF_NOWAIT sched_getaffinity",
    signal: "pidfd_send_signal",
    mmap: "MAP_POPULATE MADV_DONTFORK",
    socket: "TCP_KEEPIDLE",
}.items():
    for name in names.split():
        vars(module).pop(name, None)  # some builds of Python lack it anyway
sys.modules["uvloop"] = sys.modules["corgi.server.runtime.uring"] = None

def no_proc(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc", "/dev/fd")):
        raise FileNotFoundError(2, "No such file or directory")
    if event == "socket.bind" and str(arguments[1]).startswith("\\0"):
        raise FileNotFoundError(2, "No such file or directory")

sys.addaudithook(no_proc)
linux_fcntl, linux_fsync = fcntl.fcntl, os.fsync
fcntl.F_FULLFSYNC = 51
fcntl.fcntl = lambda fd, command, *rest: linux_fsync(fd) if command == 51 else linux_fcntl(fd, command, *rest)
os.fsync = lambda fd: os._exit(99)  # it would not be durable

import corgi.server.runtime.platform
corgi.server.runtime.platform.IS_LINUX = False
"""

LIKE_WINDOWS = """
import asyncio, os, signal, sys

for name in ("uvloop", "fcntl", "resource", "termios", "pwd", "grp"):
    sys.modules[name] = None
for module, names in {os: "fork register_at_fork pwritev preadv fdatasync", signal: "SIGKILL SIGHUP SIGPIPE"}.items():
    for name in names.split():
        delattr(module, name)
asyncio.SelectorEventLoop.add_signal_handler = asyncio.AbstractEventLoop.add_signal_handler
"""

EMBEDDED = """
import asyncio, corgi, sys

async def main():
    for value in (b"first", b"second"):
        async with corgi.embedded(sys.argv[1]) as mq:
            if value == b"first":
                await mq.topics.create("t", partitions=1, queues=True)
            print((await mq.publish("t", value, key="k")).offset)

asyncio.run(main())
"""

CLIENT = """
import sys, corgi
from corgi.cli.main import build, main

build()
with corgi.connect_sync(sys.argv[1]) as mq:
    mq.topics.create("t", partitions=1)
    mq.publish("t", b"hello")
for command in ("pub t", "topic list", "node list", "group list", "sub t --start earliest --count 2"):
    assert main([*command.split(), "--cluster", sys.argv[1]]) == 0, command
assert main(["server", "--node", "1", "--data", sys.argv[2], "--bootstrap"]) == 2
"""


def imitating(folder: Path, customization: str) -> dict[str, str]:
    """Return an environment in which every interpreter, including child processes, first runs ``customization``."""
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(customization)
    return {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))}


def python(environment: dict[str, str], program: str, *arguments: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", program, *map(str, arguments)]
    done = subprocess.run(
        command, env=environment, input="world\n", capture_output=True, text=True, timeout=PATIENCE_S, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "sitecustomize" not in done.stderr
    return done


@pytest.fixture
def macos(tmp_path: Path) -> dict[str, str]:
    return imitating(tmp_path / "macos", LIKE_MACOS)


def test_an_embedded_broker_stores_and_recovers_without_linux_calls(tmp_path: Path, macos: dict[str, str]) -> None:
    assert python(macos, EMBEDDED, tmp_path / "data").stdout.split() == ["0", "1"]


def test_corgi_dev_without_linux_calls_serves_a_client_without_unix(tmp_path: Path, macos: dict[str, str]) -> None:
    command = [sys.executable, "-m", "corgi", "dev", "--port", "0", "--dir", str(tmp_path / "dev"), "--output", "json"]
    with subprocess.Popen(command, env=macos, stdout=subprocess.PIPE, text=True) as dev:
        try:
            assert dev.stdout is not None
            cluster = json.loads(dev.stdout.readline())
            done = python(imitating(tmp_path / "windows", LIKE_WINDOWS), CLIENT, cluster["native"], tmp_path / "node")
            dev.terminate()
            assert dev.wait(PATIENCE_S) == 0
        finally:
            dev.kill()
    assert "hello" in done.stdout
    assert "world" in done.stdout
    assert "but not a node" in done.stderr
    assert "synced with F_FULLFSYNC in a thread" in Path(cluster["nodes"][0]["log"]).read_text()
