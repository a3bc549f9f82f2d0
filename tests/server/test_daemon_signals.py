"""The node and the gateway as daemons: their answer to each usual signal, also as process 1 of a PID namespace."""

import contextlib
import os
import pty
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from corgi.server.assemble import Mode
from corgi.server.config import check
from corgi.server.ports import reserve_free
from corgi.server.run import run_node
from corgi.server.runtime.drive import Driver
from deploy.pod_sandbox import child_of
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.extended

CORGI = (sys.executable, "-m", "corgi")
PID_NAMESPACE = ("unshare", "--map-root-user", "--pid", "--fork", "--kill-child")
HARMLESS = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGPIPE, signal.SIGWINCH)
DAEMONS = ("node", "processes", "gateway")
as_process_1 = pytest.mark.integration("user-namespaces")

# Takes its standard input as its controlling terminal, and runs its arguments.
IN_TERMINAL = (
    "import fcntl, os, sys, termios; fcntl.ioctl(0, termios.TIOCSCTTY, 0); os.execvp(sys.argv[1], sys.argv[1:])"
)
INIT = "import os, signal, sys; from corgi.client.worker.init_process import fork_command; fork_command()\n"
LEAVES_AN_ORPHAN = """
reading, writing = os.pipe()
if not os.fork():
    if orphan := os.fork():
        os.write(writing, str(orphan).encode())
    os._exit(0)
orphan = int(os.read(reading, 20))
os.wait()
def is_collected():
    try:
        os.kill(orphan, 0)  # it succeeds for a zombie
    except ProcessLookupError:
        return True
from waiting import eventually_sync
eventually_sync(is_collected)
sys.exit(7)
"""
STALLS_IN_AN_IMPORT = """
import runpy, sys
def stall(event, arguments):
    if event == "import" and arguments[0] == "corgi.cli.main":
        print("importing", flush=True)
        sys.stdin.read()
sys.addaudithook(stall)
runpy.run_module("corgi", run_name="__main__")
"""
# Process 1 forwards in the order of the signals' numbers, so a second SIGINT would precede the SIGTERM.
COUNTS_INTERRUPTS = """
awaited = {signal.SIGINT, signal.SIGTERM}
signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
print("ready", flush=True)
signal.sigwait(awaited)
print("interrupted", flush=True)
sys.exit(signal.sigwait(awaited))
"""


@pytest.fixture
def port() -> Iterator[int]:
    with reserve_free(1) as free:
        yield free.ports[0]


def command(daemon: str, folder: Path, port: int) -> list[str]:
    listen = f"--listen=127.0.0.1:{port}"
    if daemon == "gateway":
        return [*CORGI, "gateway", listen, f"--cluster=127.0.0.1:{port}"]  # it connects only for a request
    layout = "--processes=1" if daemon == "processes" else "--node=1"
    return [*CORGI, "server", listen, layout, f"--data={folder / 'data'}", "--bootstrap", "--groups=1", "-o", "json"]


@contextlib.contextmanager
def started(words: Sequence[str], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Yield a process once it has printed its first line."""
    with subprocess.Popen(words, stdout=subprocess.PIPE, start_new_session=True, **options) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline(), "it did not start"
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def in_terminal(words: Sequence[str]) -> Iterator[tuple[subprocess.Popen[bytes], Any]]:
    """Yield a started process and the keyboard of its terminal."""
    ours, theirs = pty.openpty()
    with (
        open(ours, "wb", buffering=0) as keyboard,
        open(theirs, "rb") as terminal,
        started([sys.executable, "-Sc", IN_TERMINAL, *words], stdin=terminal, stderr=terminal) as process,
    ):
        yield process, keyboard


def process_1(unshare: subprocess.Popen[bytes]) -> int:
    """Return the id that a namespace's first process has outside it."""
    return child_of(unshare.pid)


def deliver(pid: int, numbers: Sequence[signal.Signals]) -> None:
    """Send signals, and wait until the process has taken them."""
    for number in numbers:
        os.kill(pid, number)
    eventually_sync(lambda: f"ShdPnd:\t{0:016}" in Path(f"/proc/{pid}/status").read_text())


def accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGINT, signal.SIGQUIT], ids=lambda number: number.name)
@pytest.mark.parametrize("daemon", DAEMONS)
def test_only_a_stop_signal_ends_a_daemon(daemon: str, stop: signal.Signals, tmp_path: Path, port: int) -> None:
    with started(command(daemon, tmp_path, port), stderr=subprocess.DEVNULL) as process:
        deliver(process.pid, HARMLESS)
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.3)
        assert accepts(port)
        process.send_signal(stop)
        assert process.wait(PATIENCE_S) == (130 if (daemon, stop) == ("gateway", signal.SIGINT) else 0)


@pytest.mark.parametrize("daemon", DAEMONS)
def test_a_daemon_stops_when_its_terminal_closes(daemon: str, tmp_path: Path, port: int) -> None:
    with in_terminal(command(daemon, tmp_path, port)) as (process, keyboard):
        deliver(process.pid, [signal.SIGHUP])
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.3)
        keyboard.close()
        assert process.wait(PATIENCE_S) == 0


def test_a_second_signal_stops_a_gateway_at_once(tmp_path: Path, port: int) -> None:
    with started(command("gateway", tmp_path, port)) as process:
        for number in (signal.SIGSTOP, signal.SIGTERM, signal.SIGQUIT, signal.SIGCONT):
            process.send_signal(number)
        assert process.wait(PATIENCE_S) in (128 + signal.SIGTERM, 128 + signal.SIGQUIT)


def test_a_gateway_notifies_systemd(tmp_path: Path, port: int) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0corgi-notify-{port}")
        systemd.settimeout(PATIENCE_S)
        environment = os.environ | {"NOTIFY_SOCKET": f"@corgi-notify-{port}", "WATCHDOG_USEC": "3600000000"}
        with started(command("gateway", tmp_path, port), env=environment) as process:
            assert systemd.recv(200).startswith(b"READY=1")
            assert systemd.recv(200) == b"WATCHDOG=1"
            process.terminate()
            eventually_sync(lambda: systemd.recv(200).startswith(b"STOPPING=1"))


def test_a_stop_during_the_start_is_no_failure(tmp_path: Path, port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def read_a_long_log(driver: Driver, _addresses: object) -> None:
        signal.raise_signal(signal.SIGTERM)
        await driver.must_rejoin.wait()

    monkeypatch.setattr(Driver, "_start", read_a_long_log)
    monkeypatch.setattr("corgi.server.logs.configure", lambda *_: None)  # other tests share this process
    config = check({"node": 1, "data": str(tmp_path / "data"), "listen": f"127.0.0.1:{port}"})
    before = signal.getsignal(signal.SIGHUP)
    assert run_node(config, Mode.BOOTSTRAP) == 0
    assert signal.getsignal(signal.SIGHUP) == before


@as_process_1
@pytest.mark.parametrize("daemon", ["node", "gateway"])
def test_process_1_is_a_daemon_too(daemon: str, tmp_path: Path, port: int) -> None:
    with started([*PID_NAMESPACE, *command(daemon, tmp_path, port)]) as container:
        deliver(process_1(container), HARMLESS)
        assert accepts(port)
        os.kill(process_1(container), signal.SIGQUIT)
        assert container.wait(PATIENCE_S) == 0


@as_process_1
def test_process_1_can_be_stopped_before_it_serves(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as seed, reserve_free(1) as free:
        seed.settimeout(PATIENCE_S)
        join = (f"--join=127.0.0.1:{seed.getsockname()[1]}", "--token=any", f"--listen=127.0.0.1:{free.ports[0]}")
        with subprocess.Popen([*PID_NAMESPACE, *CORGI, "server", f"--data={tmp_path}", *join]) as container:
            try:
                with seed.accept()[0]:
                    os.kill(process_1(container), signal.SIGTERM)
                    assert container.wait(PATIENCE_S) == 128 + signal.SIGTERM
            finally:
                container.kill()


@as_process_1
def test_process_1_can_be_stopped_during_its_imports() -> None:
    words = [*PID_NAMESPACE, sys.executable, "-c", STALLS_IN_AN_IMPORT]
    with started(words, stdin=subprocess.PIPE) as container:
        os.kill(process_1(container), signal.SIGTERM)
        assert container.wait(PATIENCE_S) == 128 + signal.SIGTERM


@as_process_1
def test_process_1_collects_orphans_and_returns_the_exit_code() -> None:
    words = [*PID_NAMESPACE, sys.executable, "-c", INIT + LEAVES_AN_ORPHAN]
    assert subprocess.run(words, cwd=Path(__file__).parents[1], check=False).returncode == 7


@as_process_1
def test_process_1_does_not_repeat_ctrl_c() -> None:
    with in_terminal([*PID_NAMESPACE, sys.executable, "-c", INIT + COUNTS_INTERRUPTS]) as (container, keyboard):
        init = process_1(container)
        os.kill(init, signal.SIGSTOP)  # so that a forwarded signal cannot merge with the terminal's
        keyboard.write(b"\x03")
        assert container.stdout is not None
        assert container.stdout.readline() == b"interrupted\n"
        os.kill(init, signal.SIGTERM)
        os.kill(init, signal.SIGCONT)
        assert container.wait(PATIENCE_S) == signal.SIGTERM
