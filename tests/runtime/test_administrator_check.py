"""A node that requires a login starts only if its cluster has an administrator."""

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from net_world import CLUSTER, HOST, options

import corgi
from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.limits import KIB
from corgi.server.config import check
from corgi.server.runtime import drive
from corgi.server.runtime.disk import DiskOptions
from corgi.server.runtime.drive import Driver
from corgi.server.runtime.folder import Folder
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

MEMBERS = (NodeId(1), NodeId(2), NodeId(3))
SEGMENT_BYTES = 256 * KIB

NewDriver = Callable[[NodeId, str], Driver]


@pytest.fixture
async def new_driver(tmp_path: Path) -> AsyncIterator[NewDriver]:
    """Return a function that creates the next driver of a node, with a value for `authentication`."""
    folders = {
        node: Folder.bootstrap(tmp_path / str(node), CLUSTER, node, 1, segment_bytes=SEGMENT_BYTES) for node in MEMBERS
    }
    drivers: list[Driver] = []

    def create(node: NodeId, authentication: str) -> Driver:
        folder = folders[node]
        identity = {"incarnation": folder.incarnation, "boot": folder.boot + len(drivers), "level": levels.NEWEST}
        security = check({"node": node, "data": "unused", "authentication": authentication}).security
        disk = DiskOptions(segment_bytes=SEGMENT_BYTES)
        drivers.append(Driver(options(node, MEMBERS, groups=1, **identity), folder.path, disk=disk, security=security))
        return drivers[-1]

    yield create
    await asyncio.gather(*[driver.stop(timeout_s=0.1) for driver in drivers])
    for folder in folders.values():
        folder.close()


async def test_node_learns_of_the_administrator_from_its_peers(
    new_driver: NewDriver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drive, "ADMINISTRATOR_S", PATIENCE_S)
    late, *others = drivers = [new_driver(node, "audit" if node > 1 else "required") for node in MEMBERS]
    addresses = {node: (HOST, await driver.bind()) for node, driver in zip(MEMBERS, drivers, strict=True)}
    for driver in others:
        await driver.start(addresses)
    for driver in others:
        await driver.wait_until_founded(PATIENCE_S)
    async with corgi.connect(f"{HOST}:{others[0].port}") as mq:
        await mq.users.add("root", password="a long enough secret", admin=True)
    await late.start(addresses)
    assert "root" in late.node.services.users.copy.directory.users


async def test_node_without_an_administrator_is_refused(new_driver: NewDriver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drive, "ADMINISTRATOR_S", 0.05)
    drivers = [new_driver(node, "required") for node in MEMBERS]
    addresses = {node: (HOST, await driver.bind()) for node, driver in zip(MEMBERS, drivers, strict=True)}
    with pytest.raises(CorgiError, match="no administrator"):
        await drivers[0].start(addresses)
    assert not drivers[0].running
