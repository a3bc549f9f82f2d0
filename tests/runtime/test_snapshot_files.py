"""Restart of a real node from its snapshots and log tail, and the errors for damage and full disks."""

import asyncio
import errno
import os
import stat
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from net_world import CLUSTER, HOST, options

import corgi
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId, Slot
from corgi.base.limits import KIB
from corgi.base.ports import SnapshotName
from corgi.server.runtime.disk import DiskOptions
from corgi.server.runtime.drive import Driver
from corgi.server.runtime.folder import Folder
from corgi.server.runtime.segments import segment_numbers
from corgi.server.runtime.snapshots import SnapshotFiles
from waiting import eventually

SEGMENT = 256 * KIB
GROUPS = 2


@asynccontextmanager
async def node(path: Path, *, new: bool = False, **changes: int) -> AsyncIterator[Driver]:
    if new:
        folder = Folder.bootstrap(path, CLUSTER, NodeId(1), GROUPS, segment_bytes=SEGMENT)
    else:
        folder = Folder.open(path, NodeId(1), None)
    told = options(1, (1,), incarnation=folder.incarnation, boot=folder.boot, groups=GROUPS, **changes)
    driver = Driver(told, folder.path, disk=DiskOptions(segment_bytes=SEGMENT), recovered=folder.mark_recovered)
    try:
        await driver.start()
        yield driver
    finally:
        await driver.stop()
        folder.close()


async def fill(driver: Driver, first: int = 0) -> int:
    """Publish records of 4 KiB until both groups have a new snapshot. Return the number of the next record."""
    before = list(driver.node.storage.snapshots.durable)
    async with corgi.connect(f"{HOST}:{driver.port}") as mq:
        if not first:
            await mq.topics.create("t", partitions=2)
        number = first
        while any(name == old for name, old in zip(driver.node.storage.snapshots.durable, before, strict=True)):
            await mq.publish("t", number.to_bytes(4, "big") * KIB, key=str(number).encode())
            number += 1
    return number


async def read(driver: Driver, count: int) -> set[int]:
    """Return the numbers of the first ``count`` records."""
    found: list[int] = []
    async with corgi.connect(f"{HOST}:{driver.port}") as mq:
        async for message in mq.subscribe("t", start="earliest"):
            found.append(int.from_bytes(message.value[:4], "big"))
            if len(found) == count:
                break
    return set(found)


async def test_a_node_begins_from_its_snapshots(tmp_path: Path) -> None:
    async with node(tmp_path, new=True) as driver:
        count = await fill(driver)
    names = sorted((tmp_path / "snapshots").glob("*.snap*"))
    assert [path.suffix for path in names] == [".snap"] * GROUPS
    async with node(tmp_path) as driver:
        assert all(name is not None and name.first_segment > 1 for name in driver.node.storage.snapshots.durable)
        assert await read(driver, count) == set(range(count))
        more = await fill(driver, count)
        assert await read(driver, more) == set(range(more))


async def test_damaged_snapshot_is_never_loaded(tmp_path: Path) -> None:
    async with node(tmp_path, new=True) as driver:
        count = await fill(driver)
    first, second = sorted((tmp_path / "snapshots").glob("*.snap*"))
    content = bytearray(first.read_bytes())
    content[len(content) // 2] ^= 1
    first.write_bytes(content)
    second.write_bytes(b"")
    if segment_numbers(tmp_path / "wal")[0] == 1:
        async with node(tmp_path) as driver:
            assert await read(driver, count) == set(range(count))
        return
    with pytest.raises(CorgiError) as caught:
        async with node(tmp_path):
            pass
    assert caught.value.code == "log-damaged"


async def test_commit_deletes_only_the_groups_older_snapshot(tmp_path: Path) -> None:
    loop = asyncio.get_running_loop()
    files = SnapshotFiles(tmp_path, loop)

    async def asked(call: object, *arguments: object) -> object:
        told: asyncio.Future[object] = loop.create_future()
        call(*arguments, told.set_result)  # type: ignore[operator]
        return await told

    name = SnapshotName(GroupId(3), Slot(77), 5)
    newer = SnapshotName(GroupId(3), Slot(78), 6)
    other = SnapshotName(GroupId(2), Slot(1), 1)
    for one in (other, name, newer):
        assert await asked(files.write, one, [b"abc", b"de"]) is None
        assert await asked(files.write, one, [b"f"]) is None
        if one == newer:
            assert files.names() == [other, name], "an unfinished snapshot is not listed, and is removed at startup"
            assert await asked(files.write, one, [b"g"]) is None
            with pytest.raises(FileNotFoundError):
                files._commit(one)
            continue
        assert await asked(files.commit, one) is None
    assert bytes(files.content(name)) == b"abcdef"
    assert await asked(files.read, name, 2, 10) == b"cdef"
    assert await asked(files.anchor, name, 9) is None
    moved = name._replace(first_segment=9)
    assert files.names() == [other, moved]
    gone = await asked(files.read, name, 0, 1)
    assert isinstance(gone, CorgiError)
    assert gone.code == "disk-failed"
    assert await asked(files.write, newer, [b"new"]) is None
    assert await asked(files.commit, newer) is None
    assert files.names() == [other, newer], "only the older snapshot of the same group is deleted"
    files.close()


def files_below(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if path.is_file()]


async def test_snapshot_is_synced_before_and_after_its_rename(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()
    files = SnapshotFiles(tmp_path, loop)
    name = SnapshotName(GroupId(0), Slot(1), 1)
    synced: list[tuple[bool, bool]] = []  # (is a regular file, the final name exists)
    sync = os.fsync

    def watched(fd: int) -> None:
        synced.append((stat.S_ISREG(os.fstat(fd).st_mode), files._path(name).exists()))
        sync(fd)

    written: asyncio.Future[CorgiError | None] = loop.create_future()
    files.write(name, [b"x"], written.set_result)
    assert await written is None
    monkeypatch.setattr("os.fsync", watched)
    committed: asyncio.Future[CorgiError | None] = loop.create_future()
    files.commit(name, committed.set_result)
    assert await committed is None
    assert synced == [(True, False), (False, True)]
    files.close()


async def test_full_disk_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()
    files = SnapshotFiles(tmp_path, loop)

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "no room")

    monkeypatch.setattr("corgi.server.runtime.snapshots.write_fully", full)
    told: asyncio.Future[CorgiError | None] = loop.create_future()
    files.write(SnapshotName(GroupId(0), Slot(1), 1), [b"x"], told.set_result)
    error = await told
    assert error is not None
    assert error.code == "disk-full"
    files.discard(SnapshotName(GroupId(0), Slot(1), 1))
    behind: asyncio.Future[bytes | CorgiError] = loop.create_future()
    files.read(SnapshotName(GroupId(0), Slot(1), 1), 0, 1, behind.set_result)
    assert isinstance(await behind, CorgiError)
    assert [path.name for path in files_below(tmp_path)] == ["ballast"]
    files.close()


@pytest.mark.long
async def test_many_small_values_are_not_left_to_the_next_start(tmp_path: Path) -> None:
    """The values do not fill a segment, but a snapshot is still taken."""
    async with node(tmp_path / "node", new=True, restart_work_max=300) as driver:
        async with corgi.connect(f"{HOST}:{driver.port}") as mq:
            await mq.topics.create("t", partitions=2)
            for number in range(400):
                await mq.publish("t", b"small", key=str(number).encode())
        assert driver.disk.segment == 1
        done = [driver.node.storage.snapshots.work.done(group.id) for group in driver.node.groups]
        assert sum(done) > 1_200
        await eventually(lambda: not driver.node.storage.snapshots.work.due(1, [1] * GROUPS))
        driver.disk.abort()
    async with node(tmp_path / "node", restart_work_max=300) as driver:
        left = [driver.node.storage.snapshots.work.done(group.id) for group in driver.node.groups]
        assert sum(left) <= 400
        assert await read(driver, 400) == {int.from_bytes(b"smal", "big")}
