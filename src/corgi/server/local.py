"""A cluster of node processes on this machine, for `corgi dev`, benchmarks, the demo and tests.

Each node is a `corgi server` with its own configuration, data folder and log file. The nodes exit with their parent,
however it ends, because their stdin is a pipe from it. Nodes are not restarted automatically. A node that was restarted
manually is stopped with the others in a graceful shutdown.
"""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from corgi.base.cluster.address import Address, is_loopback
from corgi.base.errors import CorgiError
from corgi.base.limits import FOUNDERS_MAX, GROUPS_DEFAULT, GROUPS_MAX, SUSPICION_S
from corgi.client.corgi import Corgi, connect
from corgi.server.config import UNSAFE_PHRASE
from corgi.server.example import new_cluster_id
from corgi.server.exposure import Exposure
from corgi.server.joining import join
from corgi.server.local_node import STOP_TIMEOUT_S, LocalNode, close_pipes, restarted_pid, wait_until_ready
from corgi.server.ports import Reservation, reserve_free, reserve_from
from corgi.server.reachability import was_removed
from corgi.server.runtime import platform
from corgi.server.runtime.durable import replace_file
from corgi.server.runtime.folder import lock_folder

IDENTITY_FILE = "cluster.json"
START_TIMEOUT_S = 30.0
LEADERS_TIMEOUT_S = 15.0
MOVES_TIMEOUT_S = 600.0
POLL_S = 0.02
MOVES_POLL_S = 0.2
STOP_TIMEOUT_MS = 500  # per node; when all stop at once, there is no node to hand over to


@dataclass(frozen=True, slots=True)
class LocalOptions:
    """A cluster already in ``folder`` is resumed and resized to ``nodes``. Port 0 selects free ports."""

    folder: Path
    nodes: int = 3
    port: int = 0
    kafka_port: int | None = None  # None: no Kafka listeners
    groups: int = GROUPS_DEFAULT
    suspicion_ms: int = round(SUSPICION_S * 1000)
    clock_hold_ms: int | None = None  # None: the default of a server
    log_level: str = "info"
    configuration: str = ""  # extra TOML for every node's configuration
    environment: dict[str, str] | None = None  # for the node processes; None inherits ours
    program: tuple[str, ...] = ("corgi", "server")  # the module to run as a node, and its first arguments
    replicas: int = 0  # replication factor of a new cluster with more nodes than this; 0 uses all nodes
    exposure: Exposure = field(default_factory=Exposure)


class LocalCluster:
    """Starts, kills, restarts and stops the node processes. As a context manager, it stops them on exit."""

    leaders_timeout_s = LEADERS_TIMEOUT_S

    def __init__(self, options: LocalOptions) -> None:
        if not 1 <= options.nodes <= FOUNDERS_MAX:
            raise CorgiError("invalid-argument", f"nodes = {options.nodes}: expected 1 to {FOUNDERS_MAX}")
        if not 1 <= options.groups <= GROUPS_MAX:
            raise CorgiError("invalid-argument", f"groups = {options.groups}: expected 1 to {GROUPS_MAX}")
        self.options = options
        self.cluster_id = ""
        self.nodes: list[LocalNode] = []
        self._reserved: list[Reservation] = []
        self._spare: list[tuple[int, int, int]] = []  # native, Kafka and published Kafka ports for future nodes
        self._lock = -1  # locks the folder, so that no other process rewrites the nodes' configurations
        self._made = False  # bootstrap is complete, so an empty node folder means a lost disk

    @property
    def native(self) -> str:
        """The addresses of all nodes, for ``corgi.connect`` and --cluster."""
        return ",".join(node.native for node in self.nodes)

    @property
    def kafka(self) -> str:
        """The addresses of all nodes, for a Kafka client's bootstrap.servers."""
        return ",".join(node.kafka for node in self.nodes if node.kafka_port)

    def describe(self) -> dict[str, Any]:
        """Return the document that `corgi dev --output json` prints."""
        nodes = [
            {
                "id": node.node,
                "pid": node.pid,
                "native": node.native,
                "kafka": node.kafka,
                "dir": str(node.folder),
                "log": str(node.log),
            }
            for node in self.nodes
        ]
        return {"native": self.native, "kafka": self.kafka, "cluster": self.cluster_id, "nodes": nodes}

    def start(self) -> None:
        """Start all nodes, and return once they listen and every group has a leader and, if new, all features.

        Raises the error of the first node that fails, or "data-folder-in-use". This blocks, and must not be called from
        a thread that runs an event loop.
        """
        try:
            numbers = self._take_folder()
            self._reserve_ports(max(len(numbers), self.options.nodes))
            self.nodes = [self._new_node(number) for number in numbers]
            self.ports_known()
            self._write_files()
            self.start_nodes(self.nodes)
            asyncio.run(_wait_until_led(self.native, new=not self._made, timeout_s=self.leaders_timeout_s))
            if self._made:
                self._ask(self._wait_until_known)
            self._note_made()
            self._resize()
        except BaseException:
            self.stop(grace_s=0.0)
            raise

    def grow(self, count: int = 1, *, wait: bool = True) -> list[LocalNode]:
        """Add ``count`` nodes. With ``wait``, wait until they host their share. Blocks, like ``start``."""
        word = self._ask(lambda mq: mq.nodes.invite(count=count))
        self._reserve_ports(count)
        new = [self._join(word) for _ in range(count)]
        self.start_nodes(new)
        if wait:
            self.await_moves()
        return new

    def shrink(self, *numbers: int, force: bool = False) -> None:
        """Drain and remove these nodes, and delete the folders of those that were running with an empty spool.

        ``force`` is passed to ``mq.nodes.drain``.
        """

        async def leave(mq: Corgi) -> None:
            for number in numbers:
                await mq.nodes.drain(number, force=force)
            await wait_for_moves(mq, MOVES_TIMEOUT_S)
            for node in nodes:
                spooled = await mq.nodes.remove(node.node)
                self._drop(node)
                if spooled == 0:
                    shutil.rmtree(node.folder)

        nodes = [self.node(number) for number in numbers]
        self._ask(leave)

    def drop_if_removed(self, node: LocalNode) -> bool:
        """Drop a node that was removed from the cluster externally. Its folder is kept, since it may hold a spool."""
        others = [Address(other.host, other.port) for other in self.nodes if other is not node and other.pid]
        removed = bool(others) and asyncio.run(was_removed(node.node, bytes.fromhex(self.cluster_id), others))
        if removed:
            self._drop(node)
        return removed

    def await_moves(self, timeout_s: float = MOVES_TIMEOUT_S) -> None:
        """Wait until all replica moves are complete. Raises "timeout", or "invalid-argument" if moves are paused."""
        self._ask(lambda mq: wait_for_moves(mq, timeout_s))

    def _ask[T](self, call: Callable[[Corgi], Awaitable[T]]) -> T:
        async def ask() -> T:
            async with connect(self.native) as mq:
                return await call(mq)

        return asyncio.run(ask())

    async def _wait_until_known(self, mq: Corgi) -> None:
        """Wait until the cluster advertises the current ports instead of those of an earlier run."""
        addresses = {node.node: self.client_address(node) for node in self.nodes}
        deadline = time.monotonic() + self.leaders_timeout_s
        while not addresses.items() <= await _advertised_addresses(mq):
            if time.monotonic() > deadline:
                return  # the cluster is serving; `corgi status` shows any stale nodes
            await asyncio.sleep(POLL_S)

    def _resize(self) -> None:
        wanted = self.options.nodes
        if wanted > len(self.nodes):
            self.grow(wanted - len(self.nodes), wait=False)
        elif wanted < len(self.nodes):
            self.shrink(*(node.node for node in self.nodes[wanted:]), force=True)

    def _join(self, word: str) -> LocalNode:
        """Join a new node in a temporary folder, which is renamed once the node id is known."""
        folder = self.options.folder / "joining"
        port, kafka_port, _ = self._spare[0]
        host = self.options.exposure.local_host
        kafka = str(Address(host, kafka_port)) if kafka_port else ""
        values = {"data": str(folder), "listen": str(Address(host, port)), "kafka_listen": kafka}
        if not is_loopback(host):
            values["listen_without_authentication"] = UNSAFE_PHRASE
        node = self._new_node(join(values, self.native, word))
        folder.rename(node.folder)
        self.nodes.append(node)
        self._write_files()
        return node

    def _drop(self, node: LocalNode) -> None:
        if node.process is not None:
            node.process.kill()
            node.process.wait()
            close_pipes(node.process)
        self.nodes.remove(node)
        self._write_files()
        node.config.unlink()

    def _take_folder(self) -> list[int]:
        """Lock the cluster's folder and return its node ids."""
        folder = self.options.folder
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._lock = lock_folder(folder)
            return self._choose_identity()
        except OSError as error:
            message = f"the folder {folder} cannot be used: {error.strerror or error}"
            raise CorgiError("invalid-configuration", message, hint="use a writable folder") from None

    def host(self, number: int) -> str:
        """Return the host at which this machine reaches a node."""
        return self.options.exposure.local_host

    def program(self, node: LocalNode) -> tuple[str, ...]:
        """Return the module to run as the node, and its first arguments."""
        return self.options.program

    def _reserve_ports(self, count: int) -> None:
        """Ensure that spare ports are reserved for ``count`` nodes."""
        lacking = count - len(self._spare)
        if lacking <= 0:
            return
        first, columns = not self.nodes, []
        for base in (self.options.port, self.options.kafka_port, self.options.exposure.published_kafka_port):
            if base is not None:
                self._reserved.append(reserve_from(base, lacking) if base and first else reserve_free(lacking))
            columns.append((0,) * lacking if base is None else self._reserved[-1].ports)
        self._spare.extend(zip(*columns, strict=True))

    def _new_node(self, number: int) -> LocalNode:
        port, kafka_port, published_kafka_port = self._spare.pop(0)
        place = self.options.folder / f"node-{number}"
        files = (place, place.with_suffix(".toml"), place.with_suffix(".log"))
        return LocalNode(number, port, *files, self.host(number), kafka_port, published_kafka_port)

    def ports_known(self) -> None:
        """Hook called by ``start`` after it chooses the ports and before it writes the configurations."""

    def peer_address(self, member: LocalNode, *, dialled_by: LocalNode) -> str:
        """Return the host:port at which ``dialled_by`` reaches ``member``."""
        return member.native

    def client_address(self, member: LocalNode) -> str:
        """Return the host:port at which clients reach a node."""
        return self.options.exposure.advertised(member, member.port)

    def start_nodes(self, nodes: Sequence[LocalNode], *, timeout_s: float = START_TIMEOUT_S) -> None:
        """Start these nodes in parallel, and wait until each reports that it is listening."""
        deadline = time.monotonic() + timeout_s
        for node in nodes:
            self._spawn(node)
        for node in nodes:
            wait_until_ready(node, deadline)

    def node(self, number: int) -> LocalNode:
        """Return the node with this id."""
        for node in self.nodes:
            if node.node == number:
                return node
        raise CorgiError("invalid-argument", f"there is no node {number}")

    def kill(self, number: int) -> float:
        """Send SIGKILL to a node, and return the monotonic time just before the signal."""
        process = self._running(number)
        at = time.monotonic()
        process.send_signal(signal.SIGKILL)
        process.wait()
        close_pipes(process)
        return at

    def ended(self) -> list[tuple[LocalNode, int]]:
        """Return the nodes that exited unexpectedly, with their exit codes (negative for a signal)."""
        out = []
        for node in self.nodes:
            code = node.process.poll() if node.process is not None else None
            if code is not None and node.process is not None:
                close_pipes(node.process)
                node.process = None
                node.ended = True
                out.append((node, code))
        return out

    def runs(self) -> bool:
        """Return whether any node is running, including one that was restarted manually."""
        return any(node.pid or restarted_pid(node) for node in self.nodes)

    def stop(self, *, grace_s: float = STOP_TIMEOUT_S) -> None:
        """Send SIGTERM to all nodes, and SIGKILL after ``grace_s``. Safe to call twice.

        Nodes that were restarted manually, as `corgi dev` suggests, are stopped too. Alone, they would only hold the
        ports.
        """
        running = [node.process for node in self.nodes if node.process is not None]
        others = [pid for node in self.nodes if (pid := restarted_pid(node))]
        for pid in others:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        for process in running:
            process.send_signal(signal.SIGTERM if grace_s > 0 else signal.SIGKILL)
        deadline = time.monotonic() + grace_s
        for process in running:
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            close_pipes(process)
        for pid in others:
            platform.wait_or_kill(pid, STOP_TIMEOUT_S)
        for node in self.nodes:
            node.process = None
        for ports in self._reserved:
            ports.release()
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _running(self, number: int) -> subprocess.Popen[str]:
        process = self.node(number).process
        if process is None or process.poll() is not None:
            raise CorgiError("invalid-argument", f"node {number} is not running")
        return process

    def _choose_identity(self) -> list[int]:
        """Load the folder's cluster identity or create a new one. Return its node ids."""
        options = self.options
        existing = stored(options.folder)
        if existing is None:
            if foreign := sorted(options.folder.glob("node-[0-9]*.toml")):
                what = f"the folder {options.folder} has no local cluster, and {foreign[0].name} would be overwritten"
                raise CorgiError("invalid-configuration", what, hint="use an empty folder")
            self.cluster_id = new_cluster_id()
            return list(range(1, options.nodes + 1))
        if existing.groups != options.groups:
            what = f"the folder {options.folder} holds a cluster with {existing.groups} groups"
            raise CorgiError("invalid-configuration", what, hint="use the same number of groups, or another folder")
        self.cluster_id, self._made = existing.cluster, existing.made
        return existing.members

    def _note_made(self) -> None:
        if self._made:
            return
        if 0 < self.options.replicas < len(self.nodes):
            self._ask(lambda mq: mq.nodes.set_replicas(self.options.replicas))
            self.await_moves()
        self._made = True
        self._write_identity()

    def _write_files(self) -> None:
        self._write_identity()
        for node in self.nodes:
            replace_file(node.config, self._config_of(node).encode())

    def _write_identity(self) -> None:
        identity = {
            "cluster": self.cluster_id,
            "nodes": len(self.nodes),
            "members": [node.node for node in self.nodes],
            "groups": self.options.groups,
            "made": self._made,
        }
        replace_file(self.options.folder / IDENTITY_FILE, (json.dumps(identity) + "\n").encode())

    def _config_of(self, node: LocalNode) -> str:
        options = self.options
        exposure = options.exposure
        lines = [
            f"node = {node.node}",
            f"data = {json.dumps(str(node.folder.resolve()))}",
            f'listen = "{exposure.bound(node, node.port)}"',
            f'cluster_id = "{self.cluster_id}"',
            'cluster_name = "local"',
            f"groups = {options.groups}",
            f"suspicion_ms = {options.suspicion_ms}",
            f"stop_timeout_ms = {STOP_TIMEOUT_MS}",
            f'log_level = "{options.log_level}"',
            'log_format = "json"',
            f'kafka_listen = "{exposure.kafka_listen(node)}"',
        ]
        if exposure.is_open or not is_loopback(node.host):
            lines.append(f"listen_without_authentication = {json.dumps(UNSAFE_PHRASE)}")
        if options.clock_hold_ms is not None:
            lines.append(f"clock_hold_ms = {options.clock_hold_ms}")
        lines.append(options.configuration)
        for position, member in enumerate(self.nodes):
            label = f"host-{member.node}"
            lines += [
                "",
                "[[members]]",
                f"node = {member.node}",
                f'address = "{self.peer_address(member, dialled_by=node)}"',
                f'advertised = "{self.client_address(member)}"',
                f'label = "{label}"',
                f'kafka = "{exposure.kafka_advertised(member, position)}"',
            ]
        return "\n".join(lines) + "\n"

    def _spawn(self, node: LocalNode) -> None:
        arguments = [*self.program(node), "--config", str(node.config), "--output", "json", "--stop-with-stdin"]
        if not node.bootstrapped:
            arguments.append("--rejoin" if self._made else "--bootstrap")
        node.ended = False
        node.process = self.launch(node, arguments)

    def launch(self, node: LocalNode, arguments: Sequence[str]) -> subprocess.Popen[str]:
        """Start the node's process, running a module with its arguments."""
        environment = dict(os.environ if self.options.environment is None else self.options.environment)
        environment.pop("CORGI_DATA", None)  # the image sets it, and it would give all nodes one folder
        with node.log.open("ab") as log:
            return subprocess.Popen(
                [sys.executable, "-m", *arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,  # Ctrl-C goes only to the parent, which stops its nodes gracefully
                env=environment,
            )


@dataclass(frozen=True, slots=True)
class Stored:
    """The local cluster stored in a folder. ``made`` means that all its initial nodes were bootstrapped."""

    cluster: str
    members: list[int]
    groups: int
    made: bool


def stored(folder: Path) -> Stored | None:
    """Return the cluster that an earlier run left in ``folder``, or None. Raises "invalid-configuration"."""
    path = folder / IDENTITY_FILE
    try:
        existing = json.loads(path.read_text(encoding="utf-8"))
        founders = range(1, min(int(existing["nodes"]), FOUNDERS_MAX) + 1)
        members = [int(node) for node in existing.get("members", founders)]
        return Stored(str(existing["cluster"]), members, int(existing["groups"]), bool(existing["made"]))
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError, ValueError, KeyError, TypeError:
        raise CorgiError("invalid-configuration", f"{path} does not describe a local cluster") from None


async def wait_for_moves(mq: Corgi, timeout_s: float) -> None:
    """Wait until all replica moves are complete. Raises "timeout", or "invalid-argument" if moves are paused."""
    deadline = time.monotonic() + timeout_s
    while (plan := await mq.nodes.plan()).moves:
        if plan.paused:
            raise CorgiError("invalid-argument", "moves are paused", hint="corgi cluster resume")
        if time.monotonic() > deadline:
            raise CorgiError("timeout", f"{len(plan.moves)} replicas have yet to move", hint="see: corgi cluster plan")
        await asyncio.sleep(MOVES_POLL_S)


async def _advertised_addresses(mq: Corgi) -> set[tuple[int, str]]:
    return {(one.node, str(Address(one.host, one.port))) for one in await mq.topics.nodes()}


async def _wait_until_led(native: str, *, new: bool, timeout_s: float) -> None:
    """Wait until each group has a leader and, in a ``new`` cluster, the feature level is active."""
    try:
        async with asyncio.timeout(timeout_s), connect(native) as mq:
            while True:
                replies = await mq.status()
                groups = {group.group for reply in replies for group in reply.groups}
                led = {group.group for reply in replies for group in reply.groups if group.leader == reply.node}
                counters = [reply.counters for reply in replies]
                rising = any(one.get("feature_level", 0) < one.get("feature_level_noted", 0) for one in counters)
                if groups and led == groups and not (new and rising):
                    return
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        raise CorgiError("timeout", "the nodes are running, but did not elect leaders in time") from None
