"""Three node drivers with real disks and sockets in one process."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from net_world import CLUSTER, HOST, options

import corgi
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId, Position, Slot
from corgi.base.limits import KIB
from corgi.server.runtime.disk import DiskOptions
from corgi.server.runtime.drive import Driver
from corgi.server.runtime.folder import Folder
from waiting import PATIENCE_S, eventually

SEGMENT_BYTES = 256 * KIB
NODES = (1, 2, 3)
G = GroupId(0)


class Trio:
    """Three nodes that are stopped and started together or one by one."""

    def __init__(self, path: Path, **changes: int) -> None:
        self.path = path
        self.changes = {"scrub_bytes_s": 0, **changes}
        self.drivers: dict[int, Driver] = {}
        self.folders: dict[int, Folder] = {}
        self.addresses: dict[NodeId, tuple[str, int]] = {}

    @property
    def servers(self) -> str:
        return ",".join(f"{host}:{port}" for host, port in self.addresses.values())

    def wal(self, node: int) -> Path:
        return self.path / str(node) / "wal"

    async def bootstrap(self) -> None:
        for node in NODES:
            folder = Folder.bootstrap(self.path / str(node), CLUSTER, NodeId(node), 1, segment_bytes=SEGMENT_BYTES)
            self._assemble(node, folder)
        self.addresses = {NodeId(n): (HOST, await driver.bind()) for n, driver in self.drivers.items()}
        for driver in self.drivers.values():
            await driver.start(self.addresses)

    async def start(self, *nodes: int) -> None:
        for node in nodes:
            self._assemble(node, Folder.open(self.path / str(node), NodeId(node), segment_bytes=SEGMENT_BYTES))
        for node in nodes:
            await self.drivers[node].start(self.addresses)

    async def stop(self, *nodes: int) -> None:
        await asyncio.gather(*[self.drivers.pop(node).stop(timeout_s=0.5) for node in nodes])
        for node in nodes:
            self.folders.pop(node).close()

    def _assemble(self, node: int, folder: Folder) -> None:
        self.folders[node] = folder
        told = options(
            node,
            NODES,
            incarnation=folder.incarnation,
            boot=folder.boot,
            groups=1,
            recovering=folder.recovering,
            scrub_pause_s=0.01,
            **self.changes,
        )
        disk = DiskOptions(segment_bytes=SEGMENT_BYTES)
        port = self.addresses[NodeId(node)][1] if self.addresses else 0
        self.drivers[node] = Driver(told, folder.path, port=port, disk=disk, recovered=folder.mark_recovered)

    def positions(self, node: int) -> dict[Slot, tuple[Position, int]]:
        """Return the position and length of each value in the node's log."""
        group = self.drivers[node].node.groups[0]
        slots = [Slot(slot) for slot in range(1, group.replica.prefix + 1)]
        return {s: (group.slots.position(s), group.slots.length(s)) for s in slots if group.slots.position(s) >= 0}

    async def value(self, node: int, slot: Slot) -> bytes:
        """Read a value from the node's own storage, without fetching it from a peer."""
        answer: asyncio.Future[bytes | CorgiError] = asyncio.get_running_loop().create_future()
        found = self.drivers[node].node.values.read_here(G, slot, answer.set_result)
        result = found if found is not None else await asyncio.wait_for(answer, PATIENCE_S)
        assert not isinstance(result, CorgiError), result
        return bytes(result)

    def has_all_values(self, node: int) -> bool:
        """A follower outside the quorum applies a message before its value arrives."""
        slots, stored = self.drivers[node].node.groups[0].slots, self.positions(node)
        return all(slot in stored for slot in map(Slot, range(1, self.applied(node) + 1)) if slots.count(slot))

    def applied(self, node: int) -> int:
        return self.drivers[node].node.groups[0].machine.applied

    def counted(self, node: int, name: str) -> float:
        return self.drivers[node].node.counters.get(name, 0)


@asynccontextmanager
async def trio(path: Path, messages: int, size: int, **changes: int) -> AsyncIterator[Trio]:
    """Yield three nodes that have all applied and stored ``messages`` messages. ``changes`` overrides options."""
    nodes = Trio(path, **changes)
    try:
        await nodes.bootstrap()
        async with corgi.connect(nodes.servers) as mq:
            await mq.topics.create("t", partitions=1)
            for number in range(messages):
                await mq.publish("t", b"%06d" % number + bytes([number % 256]) * size)
        await eventually(lambda: len({nodes.applied(node) for node in NODES}) == 1)
        await eventually(lambda: all(nodes.has_all_values(node) for node in NODES))
        yield nodes
    finally:
        await nodes.stop(*nodes.drivers)
