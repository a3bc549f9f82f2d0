"""A cluster with certificates whose nodes run in the test's event loop, and raw connections to it."""

import asyncio
import contextlib
import shutil
import ssl
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import corgi
from corgi.base import levels
from corgi.base.auth.node_names import default_name, invited_name
from corgi.base.errors import CorgiError, error_from_number
from corgi.client.corgi import Connecting
from corgi.core.paxos.catalog import PEER_VERSION
from corgi.core.paxos.node_messages import PeerHello
from corgi.server.assemble import Mode, assemble, open_folder, peer_addresses
from corgi.server.cluster_folder import ClusterFolder
from corgi.server.config import ServerConfig, check
from corgi.server.joining import join, remembered
from corgi.server.machine_files import Site, write_files
from corgi.server.ports import reserve_free
from corgi.server.provisioning import certify_cluster
from corgi.server.runtime.drive import Driver
from corgi.server.runtime.folder import IDENTITY, Folder
from corgi.wire.codec import Codec
from corgi.wire.frame import encode_frame
from corgi.wire.messages import ErrorReply
from corgi.wire.receiver import Receiver, Scratch
from corgi.wire.tls.contexts import dialling_context
from process_cluster import SUSPICION_MS
from waiting import PATIENCE_S, eventually

HOST = "127.0.0.1"
CLUSTER = bytes(range(16))
PORTS = 12


def make_authority(path: Path, nodes: int = 3) -> ClusterFolder:
    """Create a CA with the folders node-1, node-2, … and admin."""
    named = {node: (default_name(node, CLUSTER), HOST) for node in range(1, nodes + 1)}
    certify_cluster(path, Site(cluster=CLUSTER.hex(), servers=f"{HOST}:1"), named)
    return ClusterFolder(path)


class TlsCluster:
    """Each node reads its certificates from a copy of its folder, as a machine would."""

    def __init__(self, path: Path, ports: tuple[int, ...], nodes: int) -> None:
        self.path = path
        self.pki = make_authority(path / "pki", nodes)
        self.ca = str(path / "pki" / "admin" / "ca.crt")
        self.drivers: dict[int, Driver] = {}
        self.configs: dict[int, ServerConfig] = {}
        self._folders: dict[int, Folder] = {}
        self._spare = list(ports)
        self.ports = {node: self._spare.pop() for node in range(1, nodes + 1)}
        members = [{"node": node, "address": f"{HOST}:{port}"} for node, port in self.ports.items()]
        self._values: dict[int, dict[str, Any]] = {}
        for node, port in self.ports.items():
            self.install(node)
            identity = {"node": node, "members": members, "cluster_id": CLUSTER.hex()}
            self._values[node] = self._common(f"node-{node}", port) | identity

    @property
    def servers(self) -> str:
        return ",".join(f"{HOST}:{port}" for port in self.ports.values())

    def free_address(self) -> str:
        return f"{HOST}:{self._spare.pop()}"

    def connect(self) -> Connecting:
        return corgi.connect(self.servers, tls=corgi.TLS(ca=self.ca))

    def install(self, node: int) -> None:
        shutil.copytree(self.pki.path / f"node-{node}", self.path / f"node-{node}", dirs_exist_ok=True)

    def context(self, folder: str | None) -> ssl.SSLContext:
        """Return a client context with the certificate in a folder of the CA, or with none."""
        if folder is None:
            return dialling_context(self.ca, "", "")
        stem = self.pki.path / folder / ("client" if folder == "admin" else "node")
        return dialling_context(self.ca, f"{stem}.crt", f"{stem}.key")

    def invite(self, folder: str) -> dict[str, Any]:
        """Issue a certificate for a new node, and return its configuration."""
        name = invited_name(folder.encode().ljust(8)[:8], CLUSTER)
        files = self.pki.issue_node(folder, name, [HOST])
        for parent in (self.pki.path, self.path):
            write_files(parent / folder, files)
        return self._common(folder, self._spare.pop())

    async def join(self, values: dict[str, Any], token: str) -> int:
        node = await asyncio.to_thread(join, values, self.servers, token)
        self._values[node] = remembered(values)
        self.ports[node] = int(values["listen"].rpartition(":")[2])
        return node

    async def start(self, *nodes: int, **changes: Any) -> None:
        for node in nodes:
            self._values[node] |= changes
            config = self.configs[node] = check(self._values[node])
            mode = Mode.CONTINUE if _holds_node(config) else Mode.BOOTSTRAP
            folder = self._folders[node] = open_folder(config, mode)
            self.drivers[node] = assemble(config, folder, software="corgi")
            await self.drivers[node].start(peer_addresses(config))

    async def stop(self, *nodes: int, timeout_s: float = 2.0) -> None:
        await asyncio.gather(*[self.drivers.pop(node).stop(timeout_s) for node in nodes])
        for node in nodes:
            self._folders.pop(node).close()

    async def linked(self) -> None:
        """Wait until every running node has both links to every other."""

        def links(driver: Driver) -> set[int]:
            return {link.peer for link in driver.peers.statistics() if link.data and link.beat}

        await eventually(lambda: all(links(one) >= self.drivers.keys() - {node} for node, one in self.drivers.items()))

    async def greet_as(self, node: int, at: int, context: ssl.SSLContext | None, purpose: str = "data") -> str:
        """Send a PeerHello that claims to come from ``node``. Return the error code, or "accepted"."""
        config = self.configs[at]
        hello = PeerHello(1, PEER_VERSION, CLUSTER, node, bytes(16), 1, purpose, config.groups, 0)  # type: ignore[arg-type]
        async with self.dial(at, context) as (reader, writer):
            writer.write(encode_frame(hello.TYPE, hello, 0, 0))
            error = await first_error(reader)
        return "accepted" if error is None else error.code

    @contextlib.asynccontextmanager
    async def dial(
        self, node: int, context: ssl.SSLContext | None
    ) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
        reader, writer = await asyncio.open_connection(HOST, self.ports[node], ssl=context)
        try:
            yield reader, writer
        finally:
            writer.transport.abort()

    def _common(self, folder: str, port: int) -> dict[str, Any]:
        files = self.path / folder
        return {
            "data": str(files / "data"),
            "listen": f"{HOST}:{port}",
            "groups": 2,
            "memory_groups": 0,
            "suspicion_ms": SUSPICION_MS,
            "tls_cert": str(files / "node.crt"),
            "tls_key": str(files / "node.key"),
            "tls_ca": str(files / "ca.crt"),
        }


def _holds_node(config: ServerConfig) -> bool:
    return Path(config.data, IDENTITY).exists()


async def first_error(reader: asyncio.StreamReader) -> CorgiError | None:
    """Read one frame, and return its error if it is an ErrorReply."""
    receiver = Receiver(Scratch())
    async with asyncio.timeout(PATIENCE_S):
        while data := await reader.read(4096):
            for frame in receiver.feed(data):
                if frame.type != ErrorReply.TYPE:
                    return None
                reply = Codec({ErrorReply.TYPE: ErrorReply}).decode(frame)
                return error_from_number(reply.error, reply.message)
    return CorgiError("closed")


@contextlib.asynccontextmanager
async def tls_cluster(path: Path, nodes: int = 3, **changes: Any) -> AsyncIterator[TlsCluster]:
    """Start a cluster, and wait for its feature level. ``changes`` are configuration keys."""
    with reserve_free(PORTS) as reserved:
        cluster = TlsCluster(path, tuple(reserved.ports), nodes)
        try:
            changes = {key: cluster.free_address() if value is ... else value for key, value in changes.items()}
            await cluster.start(*cluster.ports, **changes)
            nodes_started = [driver.node for driver in cluster.drivers.values()]
            await eventually(
                lambda: all(group.reached_level == levels.NEWEST for node in nodes_started for group in node.groups)
            )
            yield cluster
        finally:
            await cluster.stop(*cluster.drivers, timeout_s=0.0)


@contextlib.asynccontextmanager
async def steady_load(mq: corgi.Corgi, topic: str) -> AsyncIterator[Callable[[], Any]]:
    """Publish numbers throughout the block, and then check that each was stored once, in order.

    Yields a coroutine function that waits for further acknowledged messages.
    """
    await mq.topics.create(topic, partitions=1)
    acknowledged, stop = 0, False

    async def publish() -> None:
        nonlocal acknowledged
        while not stop:
            await mq.publish(topic, b"%d" % acknowledged)
            acknowledged += 1

    async def progress() -> None:
        wanted = acknowledged + 3
        await eventually(lambda: acknowledged >= wanted or task.done())

    task = asyncio.create_task(publish())
    try:
        yield progress
        stop = True
        await task
    finally:
        task.cancel()
    last = await mq.publish(topic, b"%d" % acknowledged)
    assert last.offset == acknowledged
    async with asyncio.timeout(PATIENCE_S), mq.subscribe(topic, start="earliest") as messages:
        async for message in messages:
            assert int(message.value) == message.offset
            if message.offset == acknowledged:
                break
