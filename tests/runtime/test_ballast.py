"""A node on a file system whose last byte another program has taken."""

import asyncio
import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from corgi.base.ids import GroupId, NodeId, Slot
from corgi.base.limits import KIB
from corgi.base.ports import SnapshotName
from corgi.server.runtime.folder import Folder
from corgi.server.runtime.snapshots import SnapshotFiles

pytestmark = pytest.mark.integration("root")


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    folder = tmp_path / "disk"
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=12m", "corgi-test", str(folder)], check=True)
    try:
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", str(folder)], check=True)


def take_all_space(disk: Path) -> None:
    with (disk / "other.log").open("ab", buffering=0) as log, contextlib.suppress(OSError):
        while True:
            log.write(bytes(64 * KIB))


async def store(files: SnapshotFiles, name: SnapshotName, content: bytes) -> None:
    done = asyncio.Queue()
    files.write(name, [content], done.put_nowait)
    assert await done.get() is None
    files.commit(name, done.put_nowait)
    assert await done.get() is None


async def test_snapshots_are_replaced_without_free_space(disk: Path) -> None:
    content = b"state" * 300 * KIB
    with contextlib.closing(SnapshotFiles(disk, asyncio.get_running_loop())) as files:
        assert files.names() == []
        for slot in range(1, 6):
            name = SnapshotName(GroupId(0), Slot(slot), 1)
            await store(files, name, content)
            take_all_space(disk)
        assert files.names() == [name]
        assert bytes(files.content(name)) == content


async def test_a_folder_opens_without_free_space(disk: Path) -> None:
    data = disk / "data"
    Folder.bootstrap(data, bytes(16), NodeId(1), 1, segment_bytes=64 * KIB).close()
    with contextlib.closing(SnapshotFiles(data, asyncio.get_running_loop())) as files:
        assert files.names() == []
        await store(files, SnapshotName(GroupId(0), Slot(1), 1), b"state")
    for _ in range(3):
        take_all_space(disk)
        Folder.open(data, node=NodeId(1)).close()
