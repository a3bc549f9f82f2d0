"""`corgi server --processes`: runs several nodes on one machine, one per process, to use all its cores.

They share one configuration and one label. Each has consecutive ports and its own folder under ``data``. In a new
cluster, the first is the configured node and the others join it. A process that dies is restarted while the others keep
running. All of them exit with the parent, however it ends (``child``).
"""

import asyncio
import contextlib
import os
import select
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

import msgspec

from corgi.base.cluster.address import LOOPBACK, NATIVE_PORT, Address, parse_address
from corgi.base.errors import CorgiError
from corgi.client.corgi import connect
from corgi.client.transport.endpoint import TLS
from corgi.server import logs
from corgi.server.assemble import Loss, Mode
from corgi.server.child import ChildSpec, Report
from corgi.server.config import ServerConfig, check
from corgi.server.joining import Entry, check_newcomer, join, own_member
from corgi.server.kafka_listeners import parse_listeners
from corgi.server.notify import Notifier, without_notifications
from corgi.server.recovery import recovery_token
from corgi.server.relocation import relocated
from corgi.server.run import KILL_AFTER_S, Ready
from corgi.server.runtime.folder import holds_node, joined
from corgi.server.signals import STOP, daemon_signals, handling

PROCESSES_MAX = 64
LOOK_S = 0.5
RESTART_S = 1.0  # initial restart delay; doubles each time the process dies again quickly
RESTART_MAX_S = 30.0
_decode_report = msgspec.json.Decoder(Report).decode


class Machine:
    """Derives the configurations of ``count`` processes from one. Raises the errors of ``check``."""

    def __init__(self, values: Mapping[str, Any], count: int, entry: Entry) -> None:
        if not 1 <= count <= PROCESSES_MAX:
            raise CorgiError("invalid-argument", f"--processes {count}: expected 1 to {PROCESSES_MAX}")
        if not values.get("data"):
            raise CorgiError("invalid-argument", "--processes needs a data folder", hint="set one with --data FOLDER")
        self.count, self.entry = count, entry
        self._values, self._data = values, Path(str(values["data"]))
        self._label, self._advertise = entry.label, entry.advertise
        if values.get("members"):
            config = check(values)
            own = next(member for member in config.everyone if member.node == config.node)
            self._label, self._advertise = entry.label or own.label, entry.advertise or own.address
        self._label = self._label or socket.gethostname()
        if holds_node(self._data):
            what = f"the data folder {self._data} belongs to a single node"
            raise CorgiError("invalid-configuration", what, hint=f"move its contents to {self.folder(0)}")

    def folder(self, index: int) -> Path:
        return self._data / f"process-{index + 1}"

    def is_node(self, index: int) -> bool:
        return holds_node(self.folder(index))

    def config(self, index: int) -> ServerConfig:
        """Return a process's configuration. One that has yet to join is configured as the only member."""
        values = self._own(index)
        if joined(self.folder(index)) is not None:
            return check(relocated(values, _shifted(self._advertise, index, "--advertise")))
        if index or (self.entry.seed is not None and not self.is_node(index)):
            return check_newcomer(values, self._label, _shifted(self._advertise, index, "--advertise"))
        node = self._values.get("node", 1)
        members = self._values.get("members") or [own_member(values, node, self._label, self._advertise)]
        labelled = [{**member, "label": self._label} if member["node"] == node else member for member in members]
        return check({**values, "node": node, "members": labelled})

    def join(self, index: int, seed: str, word: str) -> None:
        join(self._own(index), seed, word, self._label, _shifted(self._advertise, index, "--advertise"))

    def _own(self, index: int) -> dict[str, Any]:
        values = {key: value for key, value in self._values.items() if key not in ("node", "members")}
        kafka = parse_listeners(str(values.get("kafka_listen", "")), what="kafka_listen")
        return values | {
            "data": str(self.folder(index)),
            "listen": _shifted(str(values.get("listen", f"{LOOPBACK}:{NATIVE_PORT}")), index, "listen"),
            "metrics_listen": _shifted(str(values.get("metrics_listen", "")), index, "metrics_listen"),
            "kafka_listen": ",".join(f"{name}={Address(at.host, at.port + index)}" for name, at in kafka.items()),
        }


def run_processes(
    machine: Machine,
    *,
    software: str,
    on_ready: Ready | None = None,
    stop_with_stdin: bool = False,
    accept_loss: Loss | None = None,
) -> int:
    """Run the nodes until a signal arrives or all are removed, then return 0. Arguments are as for ``run_node``.

    If a node fails to join or to start for the first time, the others are stopped and its CorgiError is raised.
    """
    first = machine.config(0)
    logs.configure(first.log_level, first.log_format)
    if machine.is_node(machine.count):
        logs.warning("not-started", message=f"{machine.folder(machine.count)} also holds a node: raise --processes")
    notifier = Notifier(os.environ)
    children = _Children(on_ready, notifier, stop_with_stdin=stop_with_stdin)

    def start(index: int, mode: Mode) -> None:
        children.start(ChildSpec(machine.config(index), mode, software, accept_loss))

    with daemon_signals(), handling(STOP, _interrupt), contextlib.suppress(KeyboardInterrupt):
        try:
            _start_all(machine, children, start)
            while children.running:
                children.supervise()
        finally:
            notifier.stopping()
            children.stop(first.stop_timeout_ms / 1000 + KILL_AFTER_S)
            logs.flush()
    return 0


def _start_all(machine: Machine, children: _Children, start: Callable[[int, Mode], None]) -> None:
    """Start existing nodes first, since admitting new ones may need them for a quorum."""
    entry = machine.entry
    new = [index for index in range(machine.count) if not machine.is_node(index)]
    if new and not entry.bootstrap and entry.seed is None:
        hint = (
            "check that its disk is mounted; use --bootstrap for a new cluster, or --join HOST:PORT --token TOKEN for "
            "an existing one, with a token from corgi node replace ID if the folder was lost"
        )
        raise CorgiError("data-folder-empty", f"the data folder {machine.folder(new[0])} holds no node", hint=hint)
    if entry.bootstrap and 0 in new and len(new) < machine.count:
        what = f"{machine.folder(0)} is empty, but the other processes belong to a cluster"
        raise CorgiError("invalid-configuration", what, hint="start with --join; see: corgi node replace")
    for index in range(machine.count):
        if index not in new:
            start(index, Mode.CONTINUE)
    if entry.bootstrap and 0 in new:
        start(new.pop(0), entry.bootstrap)
    while children.starting:
        children.supervise()
    seed, word = entry.seed or "", entry.word
    while entry.bootstrap and new and not seed:
        own = machine.config(0)
        address = next(member.address for member in own.everyone if member.node == own.node)
        try:
            word, seed = asyncio.run(_invite(address, len(new), own, machine.folder(0))), address
        except CorgiError as error:
            if not error.retryable:
                raise
            logs.warning(
                "waiting", message=f"the other processes will join once the cluster is available: {error.message}"
            )
            children.supervise()
    for index in new:
        machine.join(index, seed, word)
        start(index, Mode.CONTINUE)


async def _invite(address: str, count: int, first: ServerConfig, data: Path) -> str:
    """Create a join token. If a login is needed, access to the first node's data folder serves as one."""
    tls = TLS(ca=first.tls.ca) if first.tls.dials else None
    with contextlib.nullcontext() if first.authentication == "off" else recovery_token(data) as token:
        async with connect(address, tls=tls, token=token) as mq:
            return await mq.nodes.invite(count=count)


class _Child:
    """One child node. ``process`` is None while it awaits a restart."""

    def __init__(self, order: ChildSpec) -> None:
        self.order = order
        self.process: subprocess.Popen[bytes] | None = None
        self.listened = False
        self.start_at = 0.0
        self._pause_s = 0.0

    def spawn(self) -> None:
        self.start_at = time.monotonic()
        self.process = subprocess.Popen(
            [sys.executable, "-m", "corgi.server.child"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            env=without_notifications(os.environ),
            start_new_session=True,  # Ctrl-C goes only to the parent, which forwards it once
        )
        assert self.process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # its exit is detected in the usual way
            self.process.stdin.write(msgspec.json.encode(self.order) + b"\n")

    def reap(self) -> int:
        """Collect the process and return its exit code (negative for a signal)."""
        process, self.process = self.process, None
        assert process is not None
        process.communicate()
        return process.returncode

    def start_later(self) -> float:
        """Schedule a restart and return its delay in seconds."""
        now = time.monotonic()
        lasted = now - self.start_at > RESTART_MAX_S
        self._pause_s = RESTART_S if lasted else min(max(2 * self._pause_s, RESTART_S), RESTART_MAX_S)
        self.start_at = now + self._pause_s
        self.order = msgspec.structs.replace(self.order, mode=Mode.CONTINUE, accept_loss=None)  # first start only
        return self._pause_s


class _Children:
    def __init__(self, on_ready: Ready | None, notifier: Notifier, *, stop_with_stdin: bool) -> None:
        self._notifier = notifier
        self._on_ready = on_ready
        self._stdin = [sys.stdin.buffer] if stop_with_stdin else []
        self.running: list[_Child] = []

    @property
    def starting(self) -> bool:
        return not all(child.listened for child in self.running)

    def start(self, order: ChildSpec) -> None:
        self.running.append(_Child(order))
        self.running[-1].spawn()

    def supervise(self) -> None:
        """Restart due children and briefly poll for their reports. Raises KeyboardInterrupt when stdin closes."""
        self._notifier.tick()
        for child in self.running:
            if child.process is None and time.monotonic() >= child.start_at:
                child.spawn()
        pipes = {child.process.stdout: child for child in self.running if child.process and child.process.stdout}
        for pipe in select.select([*pipes, *self._stdin], [], [], LOOK_S)[0]:
            line = pipe.readline()
            if pipe in pipes and line:
                self._reported(pipes[pipe], _decode_report(line))
            elif pipe in pipes:
                self._ended(pipes[pipe])
            elif not line:
                raise KeyboardInterrupt

    def stop(self, patience_s: float) -> None:
        """Send SIGTERM, then SIGKILL after ``patience_s`` or on another signal."""
        alive = [child for child in self.running if child.process is not None]
        processes = [child.process for child in alive if child.process is not None]
        try:
            _terminate(processes, time.monotonic() + patience_s)
        finally:
            for process in processes:
                process.kill()
            for child in alive:
                child.reap()

    def _reported(self, child: _Child, report: Report) -> None:
        node = child.order.config.node
        if report.ready is not None:
            child.listened = True
            if not self.starting:  # processes that have yet to join would make systemd wait for other machines
                self._notifier.ready(f"{len(self.running)} node processes are listening")
            if self._on_ready is not None:
                self._on_ready(report.ready)
        elif child.listened:
            logs.error("failed", node=node, code=report.code, message=report.message)
        else:
            raise CorgiError(report.code, f"node {node}: {report.message}", hint=report.hint)

    def _ended(self, child: _Child) -> None:
        node, code = child.order.config.node, child.reap()
        how = f"signal {-code}" if code < 0 else f"exit code {code}"
        if not child.listened:
            raise CorgiError(
                "closed", f"node {node} exited before it started listening ({how})", hint="see the log above"
            )
        if code:
            logs.error("ended", node=node, message=f"by {how}; restarting in {child.start_later():.0f} s")
        else:
            self.running.remove(child)  # it was removed from the cluster, or stopped deliberately


def _terminate(processes: Sequence[subprocess.Popen[bytes]], deadline: float) -> None:
    for process in processes:
        process.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        for process in processes:
            process.wait(max(0.0, deadline - time.monotonic()))


def _interrupt(_number: int, _frame: object) -> NoReturn:
    raise KeyboardInterrupt


def _shifted(address: str, by: int, what: str) -> str:
    """Add ``by`` to the port of an address. An empty address stays empty."""
    if not address:
        return ""
    host, port = parse_address(address, what=what)
    return str(Address(host, port + by))
