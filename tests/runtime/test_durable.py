"""Directory syncs: entries that must survive a power loss are synced, even those that a killed process left."""

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from disk_fixture import running

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId, Slot
from corgi.base.ports import SnapshotName
from corgi.server.runtime.durable import replace_file
from corgi.server.runtime.folder import Folder
from corgi.server.runtime.segments import delete_segments, segment_path
from corgi.server.runtime.snapshots import SnapshotFiles

NAME = SnapshotName(GroupId(0), Slot(7), 1)


class Names:
    """Tracks the directories in which an entry was created, renamed or removed since their last sync."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.unsynced: set[Path] = set()
        self._patch = patch
        for call in ("mkdir", "rename", "unlink", "rmdir"):
            self._watch(call)
        sync = os.fsync

        def fsync(fd: int) -> None:
            sync(fd)
            self.unsynced.discard(Path(os.readlink(f"/proc/self/fd/{fd}")))

        patch.setattr(os, "fsync", fsync)

    def _watch(self, call: str) -> None:
        real = getattr(os, call)

        def watched(path: str | Path, *arguments: object, **named: object) -> None:
            real(path, *arguments, **named)
            if not named.get("dir_fd"):
                self.unsynced.add(Path(path).parent.resolve())

        self._patch.setattr(os, call, watched)


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[Names]:
    with monkeypatch.context() as patch:
        yield Names(patch)


async def committed(files: SnapshotFiles) -> None:
    done: asyncio.Future[CorgiError | None] = asyncio.get_running_loop().create_future()
    files.write(NAME, [b"bytes"], lambda error: None)
    files.commit(NAME, done.set_result)
    assert await done is None


def test_new_data_folder_and_its_parents_are_synced(tmp_path: Path, names: Names) -> None:
    Folder.bootstrap(tmp_path / "srv" / "corgi" / "one", b"c" * 16, NodeId(1), 8, segment_bytes=65536).close()
    assert (tmp_path / "srv" / "corgi" / "one" / "wal").is_dir()
    assert names.unsynced == set()


async def test_snapshots_are_synced_with_their_folder(tmp_path: Path, names: Names) -> None:
    """Otherwise a power loss removes all snapshots, after the log segments that they replace were freed."""
    files = SnapshotFiles(tmp_path / "node", asyncio.get_running_loop())
    try:
        assert files.names() == []
        assert names.unsynced == set()
        await committed(files)
        assert names.unsynced == set()
        assert files.names() == [NAME]
    finally:
        files.close()


async def test_renames_of_a_killed_process_are_synced_before_use(tmp_path: Path, names: Names) -> None:
    """A rename by a killed process is not durable yet.

    1. A segment or snapshot gets its final name.
    2. The process is killed before it syncs the directory.
    3. The next process finds the file, and writes votes to it or frees the segments that it replaces.
    4. The power fails.
    """
    async with running(tmp_path) as world:
        world.append(1)
        await world.until_released(1)
    files = SnapshotFiles(tmp_path, asyncio.get_running_loop())
    files.names()
    await committed(files)
    files.close()
    names.unsynced |= {tmp_path / "wal", tmp_path / "snapshots"}
    files = SnapshotFiles(tmp_path, asyncio.get_running_loop())
    assert files.names() == [NAME]
    files.close()
    assert names.unsynced == {tmp_path / "wal"}
    async with running(tmp_path) as world:
        assert names.unsynced == set()


def test_segment_deletion_is_durable(tmp_path: Path, names: Names) -> None:
    segment_path(tmp_path, 1).touch()
    delete_segments(tmp_path, [1])
    assert names.unsynced == set()


def test_a_small_file_is_replaced_whole(tmp_path: Path, names: Names) -> None:
    replace_file(tmp_path / "node.json", b"{}")
    replace_file(tmp_path / "node.json", b"[]")
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"node.json": b"[]"}
    assert names.unsynced == set()
